"""What all readers share: one listing of the folder, look-up by name, and the flaws found."""

from __future__ import annotations

import filecmp
import os
import re
import unicodedata
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, lru_cache
from itertools import takewhile
from operator import eq
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

from thinwire._base.files import read_text
from thinwire._base.system.names import slashed
from thinwire.errors import InputError
from thinwire.vision._rules import Rules
from thinwire.vision.images import Flaw, Record, in_order
from thinwire.vision.readers.columns import BLANK, Chosen, Kind, column_name, kind_of, roles_of

MAX_COLUMNS = 10_000
"""Of a table, which may have a column of 0 and 1 for each class."""

SPLITS = {
    **dict.fromkeys(("train", "training", "trainval"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev", "eval"), "val"),
    **dict.fromkeys(("test", "testing", "holdout"), "test"),
}
SITE = re.compile(r"(site|client|clinic|hospital|center|centre)(?![a-z]{2})", re.I)

HEALTHY = re.compile(r"good|ok|normal|healthy|negatives?|(no|non|without)[ _-]\w+", re.I)
"""The name of a folder whose images show nothing to find."""

# DICOM is listed so that such files are reported, not passed over.
_IMAGE = re.compile(r"\.(jpe?g|jfif|png|bmp|gif|tiff?|webp|avif|jp2|p[bgp]m|hei[cf]|dcm)$", re.I)
_HEIC = (".heic", ".heif")
_PLAIN = re.compile(r"(jpeg)?images?|imgs?|data", re.I)
_SPLIT_WORD = "|".join(sorted(SPLITS, key=len, reverse=True))
_SPLIT_RUN = re.compile(
    rf"(?<![a-z])({_SPLIT_WORD})([ _+&-]*(and[ _-]*)?({_SPLIT_WORD}))+(?![a-z])", re.I
)
_PREVIEW = re.compile(
    r"_superpixels\.png$|/SegmentationObject(PNG)?/"
    r"|/(Annotations|SegmentationClass|SegmentationObject)Visualization/",
    re.I,
)


class Entry(NamedTuple):
    """A record before its checks: boxes are in pixels, unless `size` is (1, 1).

    `source` is its label file, and `size` the image's according to that file.
    """

    record: Record
    source: str = ""
    size: tuple[float, float] = (0, 0)


class MaskKind(NamedTuple):
    """The folders and the words that a mask's path has, and its image's lacks."""

    folder: str
    ending: str


class MaskFile(NamedTuple):
    """A file of an image's mask. `value` is the class that it draws, or 0 for its own values."""

    path: str
    kind: MaskKind
    value: int


class Failure(NamedTuple):
    """Why a label could not be read, as "file: problem", and what the user can do."""

    cause: str
    remedy: str


class UnmatchedError(InputError):
    """A label names no image, or several."""


class Index:
    """Finds files by names that may lack folder or ending, or come from another system.

    Args:
        paths: the files.
        keys: gives what `nearest` finds a file by, in place of its stem.
        uploads: also try names as `uploaded_as` gives them.
        decimals: also try 1001 for 1001.0, as pandas writes a column of numbers that has a gap.
    """

    def __init__(
        self,
        paths: Iterable[str],
        keys: Callable[[str], Iterable[str]] = lambda path: [stem(path)],
        uploads: bool = False,
        decimals: bool = False,
    ):
        self._paths: dict[str, list[str]] = defaultdict(list)
        self._uploads = uploads
        self._decimals = decimals
        for path in paths:
            for key in keys(path):
                self._paths[key].append(path)
        self._alike: dict[tuple[str, ...], bool] = {}
        self._within: dict[tuple[str, str], list[str]] = defaultdict(list)
        for key, same in self._paths.items():
            for path in same if len(same) > 8 else ():
                for part in set(_parts(path)[:-1]):
                    self._within[key, part].append(path)

    def matches(self, name: str, near: str) -> list[str]:
        """The files that fit a name best; of equals, those nearest to the file `near`."""
        key = stem(name)
        if self._uploads and key not in self._paths:
            key = uploaded_as(stem(unquote(name)))
        if self._decimals and key not in self._paths:
            key = re.sub(r"^(\d+)[.,]0+$", r"\1", key)
        return self.nearest(key, near, name)

    def nearest(self, key: str, near: str, name: str = "", among: int | None = None) -> list[str]:
        """`matches` for the files with a key; none if they are more than `among`."""
        found = self._paths.get(key, [])
        if among is not None and len(found) > among:
            return []
        if len(found) < 2:
            return found
        wanted, beside = _parts(name)[::-1], _parts(near)
        # Thousands of patients may each have a 1.png: compare only those in a folder that is named.
        narrowed = (self._within.get((key, part)) for part in wanted[1:] + beside[:-1])
        found = min(filter(None, narrowed), key=len, default=found)
        split = split_in("/".join(beside[-3:]))

        def fit(path: str) -> tuple[int, ...]:
            parts = _parts(path)
            return (
                sum(takewhile(bool, map(eq, wanted[1:], parts[-2::-1]))),
                sum(takewhile(bool, map(eq, beside[:-1], parts[:-1]))),
                sum(part in beside for part in parts[:-1]),
                split_in("/".join(parts[-3:-1])) == split,
                wanted[0] == parts[-1],
            )

        fits = [fit(path) for path in found]
        best = max(fits)
        return [path for path, each in zip(found, fits, strict=True) if each == best]

    def find(self, name: str, near: str) -> str:
        """The file that the label file `near` calls `name`. Raises `InputError` if not one fits."""
        direct = os.path.normpath(os.path.join(os.path.dirname(near), name.replace("\\", "/")))
        if _IMAGE.search(direct) and os.path.isfile(direct):
            return slashed(direct)
        found = self.matches(name, near)
        if not found:
            raise UnmatchedError(f"image {name!r} not found")
        if found[1:] and not self.alike(found):
            raise UnmatchedError(f"{name!r} could be {found[0]} or {found[1]}")
        return found[0]

    def alike(self, paths: Sequence[str]) -> bool:
        """Whether these files have the same bytes."""
        if (key := tuple(paths)) not in self._alike:
            self._alike[key] = all(filecmp.cmp(paths[0], other, False) for other in paths[1:])
        return self._alike[key]


class Folder:
    """The files under `root`, and what the readers have made of them.

    Args:
        root: the data's folder.
        only: a label file to read in place of others of its kind.
        chosen: the columns that the user has named.
        rules: see `RULES`.
        walk: list the files. A manifest names its own.

    Attributes:
        ids: the patients and lesions that label files name for each image.
        literal_ids: those that a manifest marks as being no placeholders.
        lesions_of_patients: the pairs of a lesion and a patient that stand in one row of a table.
        tables_of_lesions: the tables that have such pairs.
        masks: the pictures that are masks. `find_masks` sets them before `images` is used.
        mask_files: those of each image.
        unpaired: the masks without an image, each with the reason.
        doubts: pictures that may be masks, each with the reason.
        drawings: pictures among photos that hold few values, and are named after no other.
        failures: by task, and by the image or name that a label was for.
        failed: the label files that have such failures, each with the names that fit no image.
        labels: the images that each table or COCO file labels.
        finding_columns: the classes that have a column of their own.
        findings_table: see `ImageSet`.
        used: the files, other than pictures, that have contributed to a record.
        unclear: label files that weren't understood, each with the reason.
        open_columns: for each table without classes, the columns that could hold them.
        hints: for some of these tables, a further sentence on how to read them.
        columns: the names of all columns and keys that describe images, as an ordered set.
        column_roles: see `ImageSet`.
        passed_over: the tables whose labels are placeholders, each with the reason to think so.
        unused_keys: by the kind of file or object that has them.
        excluded: images that the data's own split leaves out.
        labelme: the content of LabelMe's files, so that no JSON file is parsed twice.
    """

    def __init__(self, root: Path, only: str | None, chosen: Chosen, rules: int, walk: bool = True):
        self.root, self.only, self.chosen = root, only, chosen
        self.rules = Rules(rules)
        self.ids: dict[str, list[tuple[Kind, str]]] = defaultdict(list)
        self.literal_ids: set[str] = set()
        self.lesions_of_patients: set[tuple[str, str]] = set()
        self.tables_of_lesions: set[str] = set()
        self.masks: list[str] = []
        self.mask_files: dict[str, list[MaskFile]] = defaultdict(list)
        self.unpaired: dict[str, str] = {}
        self.doubts: dict[str, str] = {}
        self.drawings: set[str] = set()
        self.failures: dict[str, dict[str, list[Failure]]] = defaultdict(lambda: defaultdict(list))
        self.failed: dict[str, set[str]] = {}
        self.labels: dict[str, set[str]] = defaultdict(set)
        self.finding_columns: list[str] = []
        self.findings_table = ""
        self.flaws: list[Flaw] = []
        self.notes: list[str] = []
        self.used: set[str] = set()
        self.unclear: dict[str, str] = {}
        self.open_columns: dict[str, list[str]] = {}
        self.hints: dict[str, str] = {}
        self.columns: dict[str, None] = {}
        self.column_roles: dict[str, str] = {}
        self.passed_over: dict[str, str] = {}
        self.unused_keys: dict[str, set[str]] = defaultdict(set)
        self.excluded: set[str] = set()
        self.labelme: dict[str, dict[str, Any]] = {}
        self.category_ids: dict[str, int] = {}
        self.mask_names: dict[int, str] = {}
        self.pictures: list[str] = []
        self.others: list[str] = []
        self.previews: list[str] = []
        for path in _walk(str(root), self.flaws) if walk else ():
            if _PREVIEW.search(path):
                self.previews.append(path)
            elif self.rules.reads_labelme_jsonl_and_heic or not path.lower().endswith(_HEIC):
                (self.pictures if _IMAGE.search(path) else self.others).append(path)

    @cached_property
    def images(self) -> list[str]:
        """The pictures that are not masks."""
        masks = set(self.masks)
        return [path for path in self.pictures if path not in masks]

    @cached_property
    def index(self) -> Index:
        """Of `images`."""
        return Index(
            self.images,
            uploads=self.rules.matches_uploaded_names,
            decimals=self.rules.matches_decimal_names,
        )

    def images_under(self, place: str) -> list[str]:
        """The images in a folder and its subfolders."""
        ordered = self._sorted_images
        return ordered[bisect_left(ordered, f"{place}/") : bisect_left(ordered, f"{place}0")]

    @cached_property
    def _sorted_images(self) -> list[str]:
        return sorted(self.images)

    def files(self, *endings: str) -> list[str]:
        """The files other than pictures whose lower-case path ends like this."""
        return [path for path in self.others if path.lower().endswith(endings)]

    def relative(self, path: str) -> str:
        """A path as messages show it."""
        return path.replace(f"{slashed(self.root)}/", "")

    def flaw(self, file: str, problem: str, *, skipped: bool = False) -> None:
        """Report a problem."""
        self.flaws.append(Flaw(self.relative(file), self.relative(problem), skipped))

    def fail(self, image: str, tasks: Iterable[str], cause: str, remedy: str) -> None:
        """Remember that a label of an image was not read, for `losses`."""
        for task in tasks:
            self.failures[task][image].append(Failure(self.relative(cause), remedy))

    @contextmanager
    def reading(
        self, file: str, image: str = "", tasks: Collection[str] = (), *, skipped: bool = True
    ) -> Iterator[None]:
        """Report what goes wrong in parsing a file, row or object, and continue with the next.

        `image` is the path or name of the image that it labels, and `tasks` what for.
        """
        try:
            yield
        except (
            KeyError,
            ValueError,
            TypeError,
            AttributeError,
            SyntaxError,
            OverflowError,
            OSError,
        ) as error:
            problem = str(error).removeprefix(f"{file}: ")
            problem = f"{error} is missing" if isinstance(error, KeyError) else problem
            self.flaw(file, problem, skipped=skipped)
            if not tasks:
                return
            label_file = re.sub(r"(:\d+|, annotation .*)$", "", file)
            unmatched = self.failed.setdefault(label_file, set())
            if isinstance(error, UnmatchedError):
                unmatched.add(image)
                remedy = "Add the images, or give the one label file, or the column with --image"
            else:
                remedy = "Correct such labels"
                image = next(iter(self.index.matches(image, label_file)), image)
            self.fail(image, tasks, f"{file}: {problem}", remedy)

    def labelled(self, name: str, file: str, tasks: Collection[str]) -> str | None:
        """The image that a label file names; None, and a flaw, if not one fits."""
        with self.reading(file, name, tasks):
            return self.index.find(name, file)
        return None

    def split_in(self, name: str) -> str | None:
        """The function `split_in`, except that train_val is train and train_test is no split."""
        return split_in(
            _SPLIT_RUN.sub(_one_split, name) if self.rules.reads_splits_in_names_and_lists else name
        )

    def split_of(self, image: str, source: str = "") -> str | None:
        """An image's split: by a list like train.txt, its label file's name, or its folder."""
        return (
            self.listed.get(image)
            or self.split_in(os.path.basename(source))
            or self.split_in(os.path.dirname(self.relative(image)))
        )

    @cached_property
    def listed(self) -> dict[str, str]:
        """The split of each image that a list such as train.txt or autosplit_val.txt names."""
        names = ("trainval", "train", "test", "valid", "val")
        files = [file for name in names for file in self.files(f"/{name}.txt")]
        splits = {file: self.split_in(os.path.basename(file)) or "" for file in self.files(".txt")}
        if self.rules.reads_splits_in_names_and_lists or (
            self.rules.reads_splits_of_label_files and not files
        ):
            known = {"", *(splits[file] for file in files)}
            more = [file for file, split in splits.items() if split not in known]
            files += [file for file in more if not self.index.matches(file[:-4], file)]
            files.sort(key=lambda file: splits[file] != "train")
        lists = {}
        for file in files:
            with self.reading(file):
                lists[file] = self.images_in_list(file)
        if self.rules.reads_splits_in_names_and_lists:
            lists = self._first_fold(lists, splits)
        return {image: splits[file] for file, images in lists.items() for image in images}

    def _first_fold(
        self, lists: dict[str, list[str]], splits: Mapping[str, str]
    ) -> dict[str, list[str]]:
        """The lists; of several folds, which together would test every image, only the first."""
        first = {splits[file]: file for file in reversed(in_order(f for f in lists if lists[f]))}
        trained = set(lists.get(first.get("train", ""), ()))
        later = (
            file for file in lists if splits[file] != "train" and file != first.get(splits[file])
        )
        if not any(re.search(r"\d", self.relative(f)) and trained & {*lists[f]} for f in later):
            return lists
        names = ", ".join(map(self.relative, first.values()))
        self.notes.append(f"The lists give several splits. The first is used: {names}.")
        return {file: images for file, images in lists.items() if file in first.values()}

    def images_in_list(self, file: str) -> list[str]:
        """The images that a text file names, one a line."""
        lines = dict.fromkeys(line.strip() for line in read_text(file).splitlines())
        found = {line: self.index.matches(line, file) for line in lines if line}
        if any(found.values()):
            self.used.add(file)
        elif self.rules.reads_splits_in_names_and_lists:
            # What follows the names may be their labels, so the file doesn't count as understood.
            names = {line: re.split(r"[\s,;]", line)[0] for line in found}
            found = {line: self.index.matches(name, file) for line, name in names.items()}
            if any(found.values()):
                self.notes.append(f"{self.relative(file)}: only the images' names are read.")
        if any(found.values()) and (lost := [line for line in found if not found[line]]):
            self.flaw(file, f"{len(lost):,} lines name no image, such as {lost[0][:60]!r}")
        return [image for images in found.values() for image in images]

    def pass_over(self, where: str, keys: Iterable[str]) -> None:
        """Remember keys that aren't used, so that the output names them."""
        self.unused_keys[where].update(keys)

    def use_column(self, name: str, role: str) -> None:
        """Remember what a column or key is read as."""
        if role == "patient" and kind_of(role, name, self.chosen) == Kind.GROUP:
            role = "group"
        self.column_roles[column_name(name)] = role

    def with_keys(
        self, record: Record, where: str, item: Mapping[str, Any], known: Collection[str]
    ) -> Record:
        """The record with what further keys say of its image, as a table's columns would."""
        extra = {key: x for key, x in item.items() if key not in known and x not in (None, "", {})}
        if not extra or not self.rules.reads_further_keys_and_columns:
            return record
        cells = {k: str(x).strip() for k, x in extra.items() if not isinstance(x, list | dict)}
        self.columns.update(dict.fromkeys(cells))
        names = list(cells)
        keys = {role: names[i] for role, i in roles_of(names, self.chosen).items()}
        wanted = ("split", "patient", "lesion", "client", *["label"] * bool(self.chosen.label))
        own = {role: cells[keys[role]] for role in wanted if role in keys}
        own = {role: text for role, text in own.items() if text.lower() not in BLANK}
        if "split" in own and not split_in(own["split"]):
            del own["split"]
        self.pass_over(where, extra.keys() - {keys[role] for role in own})
        for role in own:
            self.use_column(keys[role], role)
        for role in filter(own.get, ("patient", "lesion")):
            self.ids[record.path].append((kind_of(role, keys[role], self.chosen), own[role]))
        return replace(
            record,
            label=own.get("label", record.label),
            split=split_in(own.get("split", "")) or record.split,
            group=own.get("patient") or own.get("lesion"),
            client=own.get("client"),
            columns={column_name(key): text for key, text in cells.items()},
        )


def is_picture(name: str) -> bool:
    """Whether a name has the ending of an image file."""
    return bool(_IMAGE.search(name))


def image_files(paths: Sequence[str | os.PathLike[str]]) -> list[str]:
    """The files that are named, and the images under the folders that are named."""
    found: list[str] = []
    for path in (os.fspath(each) for each in paths):
        found += filter(_IMAGE.search, _walk(path, [])) if os.path.isdir(path) else [path]
    return found


def stem(name: str) -> str:
    """A file's name in lower case, without folder and image ending."""
    name = name.replace("\\", "/").rpartition("/")[2]
    return _IMAGE.sub("", unicodedata.normalize("NFC", name).lower())


def uploaded_as(name: str) -> str:
    """A name without the hash that a labelling tool puts before an uploaded file's.

    >>> uploaded_as("0a1b2c3d-7")
    '7'
    """
    return re.sub(r"^[0-9a-f]{8}-", "", name)


def in_plain_folder(path: str) -> bool:
    """Whether a file's folder is called "images" or the like."""
    return bool(_PLAIN.fullmatch(os.path.basename(os.path.dirname(path))))


def _one_split(run: re.Match[str]) -> str:
    splits = {SPLITS[word] for word in re.findall(_SPLIT_WORD, run[0].lower())}
    return "" if {"train", "test"} <= splits else "train" if "train" in splits else run[0]


@lru_cache(maxsize=1024)
def split_in(name: str) -> str | None:
    """The split that the last such word in a name stands for.

    >>> split_in("instances_val2017.json"), split_in("ISIC-2017_Training_Data"), split_in("latest")
    ('val', 'train', None)
    """
    words = re.findall("[a-z]+", name.lower())
    return next((SPLITS[word] for word in reversed(words) if word in SPLITS), None)


def own_folders(relative: str, *, splits: bool = False) -> list[str]:
    """The folders of a path, without those called "images" and, by default, those of splits."""
    folders = unicodedata.normalize("NFC", relative).split("/")[:-1]
    return [f for f in folders if not _PLAIN.fullmatch(f) and (splits or f.lower() not in SPLITS)]


def _parts(path: str) -> list[str]:
    return unicodedata.normalize("NFC", path).lower().replace("\\", "/").split("/")


def _walk(folder: str, flaws: list[Flaw], above: tuple[str, ...] = ()) -> Iterator[str]:
    """Files in order, without hidden ones. Links are followed unless they form a loop.

    The readers compare paths as text, so all of theirs have "/", also on Windows.
    """
    if (real := os.path.realpath(folder)) in above:
        return
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError as error:
        flaws.append(Flaw(slashed(folder), str(error.strerror), True))
        return
    for entry in entries:
        if entry.name.startswith(".") or entry.name in ("__MACOSX", "@eaDir"):
            continue
        if entry.is_dir():
            yield from _walk(entry.path, flaws, (*above, real))
        elif entry.is_file() or entry.is_symlink():
            yield slashed(entry.path)
