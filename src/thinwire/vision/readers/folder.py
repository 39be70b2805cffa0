"""What all readers share: one listing of the folder, look-up by name, and the flaws found."""

from __future__ import annotations

import filecmp
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, lru_cache
from itertools import takewhile
from operator import eq
from pathlib import Path
from typing import NamedTuple

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.vision.images import Flaw, Record

MAX_LABEL_FILE = 1 << 30
"""Bytes; twice the annotations of COCO's training set."""

SPLITS = {
    **dict.fromkeys(("train", "training", "trainval"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev", "eval"), "val"),
    **dict.fromkeys(("test", "testing", "holdout"), "test"),
}
SITE = re.compile(r"(site|client|clinic|hospital|center|centre)(?![a-z]{2})", re.I)

# HEIC and DICOM are listed so that they are reported, not passed over.
_IMAGE = re.compile(r"\.(jpe?g|jfif|png|bmp|gif|tiff?|webp|avif|jp2|p[bgp]m|hei[cf]|dcm)$", re.I)
_PLAIN = re.compile(r"(jpeg)?images?|imgs?|data", re.I)
_MASK_FOLDER = re.compile(
    r"mask|segmentation|ground.?truth|trimap|^(labels?|annotations?|ann(_dir)?|gt|segs?)$", re.I
)
_MASK_ENDING = re.compile(r"[_. -](mask|segmentation|seg|gt|label)$")
_UNUSED = re.compile(r"_superpixels\.png$|/SegmentationObject/", re.I)


class Entry(NamedTuple):
    """A record before its checks: boxes are in pixels, unless `size` is (1, 1).

    `source` is its label file, and `size` the image's according to that file.
    """

    record: Record
    source: str = ""
    size: tuple[float, float] = (0, 0)


class Index:
    """Finds files by names that may lack folder or ending, or come from another system."""

    def __init__(self, paths: Iterable[str]):
        self._paths: dict[str, list[str]] = defaultdict(list)
        for path in paths:
            self._paths[stem(path)].append(path)
        self._within: dict[tuple[str, str], list[str]] = defaultdict(list)
        for key, same in self._paths.items():
            for path in same if len(same) > 8 else ():
                for part in set(_parts(path)[:-1]):
                    self._within[key, part].append(path)

    def matches(self, name: str, near: str) -> list[str]:
        """The files that fit a name best; of equals, those nearest to the file `near`."""
        found = self._paths.get(stem(name), [])
        if len(found) < 2:
            return found
        wanted, beside = _parts(name)[::-1], _parts(near)
        # Thousands of patients may each have a 1.png: compare only those in a folder that is named.
        narrowed = (self._within.get((stem(name), part)) for part in wanted[1:] + beside[:-1])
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
            return direct
        found = self.matches(name, near)
        if not found:
            raise InputError(f"image {name!r} not found")
        if not all(filecmp.cmp(found[0], other, shallow=False) for other in found[1:]):
            raise InputError(f"{name!r} could be {found[0]} or {found[1]}")
        return found[0]


class Folder:
    """The files under `root`. `only` is a label file to read in place of others of its kind."""

    def __init__(self, root: Path, only: str | None = None):
        self.root, self.only = root, only
        self.flaws: list[Flaw] = []
        self.notes: list[str] = []
        self.unlabelled: list[str] = []
        self.category_ids: dict[str, int] = {}
        self.mask_names: dict[int, str] = {}
        self.pictures: list[str] = []
        self.others: list[str] = []
        for path in _walk(str(root), self.flaws):
            if not _UNUSED.search(path):
                (self.pictures if _IMAGE.search(path) else self.others).append(path)

    @cached_property
    def masks(self) -> list[str]:
        """Pictures that are named like masks, if they pair with other pictures."""
        top = len(os.path.commonpath(self.pictures[:1] + self.pictures[-1:] or [self.root])) + 1
        masks, others = [], []
        for path in self.pictures:
            named = _holds_masks(os.path.dirname(path[top:])) or _MASK_ENDING.search(stem(path))
            (masks if named else others).append(path)
        stems = set(map(stem, others)) if masks else set()
        if 2 * len(stems) <= len(others) and len(set(map(os.path.dirname, masks))) == 1:
            # One class among several that all number their files alike is called "mask".
            masks = [path for path in masks if mask_stem(path) != stem(path)]
        paired = sum(mask_stem(path) in stems for path in masks)
        return masks if 2 * paired > min(len(masks), len(others)) else []

    @cached_property
    def images(self) -> list[str]:
        """The pictures that are not masks."""
        masks = set(self.masks)
        return [path for path in self.pictures if path not in masks]

    @cached_property
    def index(self) -> Index:
        """Of `images`."""
        return Index(self.images)

    def files(self, *endings: str) -> list[str]:
        """The files other than pictures whose lower-case path ends like this."""
        return [path for path in self.others if path.lower().endswith(endings)]

    def relative(self, path: str) -> str:
        """A path as messages show it."""
        return path.replace(f"{self.root}/", "")

    def flaw(self, file: str, problem: str, *, skipped: bool = False) -> None:
        """Report a problem."""
        self.flaws.append(Flaw(self.relative(file), self.relative(problem), skipped))

    @contextmanager
    def reading(self, file: str, *, skipped: bool = True) -> Iterator[None]:
        """Report what goes wrong in parsing a file, row or object, and continue with the next."""
        try:
            yield
        except KeyError as error:
            self.flaw(file, f"{error} is missing", skipped=skipped)
        except (
            ValueError,
            TypeError,
            AttributeError,
            SyntaxError,
            OverflowError,
            OSError,
        ) as error:
            self.flaw(file, str(error).removeprefix(f"{file}: "), skipped=skipped)

    def split_of(self, image: str, source: str = "") -> str | None:
        """An image's split: by a list like train.txt, its label file's name, or its folder."""
        return (
            self._listed.get(image)
            or split_in(os.path.basename(source))
            or split_in(os.path.dirname(self.relative(image)))
        )

    @cached_property
    def _listed(self) -> dict[str, str]:
        listed = {}
        for name in ("trainval", "train", "test", "valid", "val"):
            for file in self.files(f"/{name}.txt"):
                with self.reading(file):
                    for line in read_text(file).splitlines():
                        for image in self.index.matches(line.strip(), file):
                            listed[image] = SPLITS[name]
        return listed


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


def mask_stem(name: str) -> str:
    """The stem of the image that a mask belongs to."""
    return _MASK_ENDING.sub("", stem(name))


def column_name(text: str) -> str:
    """A header cell in lower case, with underscores between its words."""
    return re.sub(r"[\s-]+", "_", text.strip().lower())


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


@lru_cache(maxsize=1024)
def _holds_masks(folder: str) -> bool:
    return any(map(_MASK_FOLDER.search, folder.split("/")))


def _walk(folder: str, flaws: list[Flaw], above: tuple[str, ...] = ()) -> Iterator[str]:
    """Files in order, without hidden ones. Links are followed unless they form a loop."""
    if (real := os.path.realpath(folder)) in above:
        return
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError as error:
        flaws.append(Flaw(folder, str(error.strerror), True))
        return
    for entry in entries:
        if entry.name.startswith(".") or entry.name in ("__MACOSX", "@eaDir"):
            continue
        if entry.is_dir():
            yield from _walk(entry.path, flaws, (*above, real))
        elif entry.is_file() or entry.is_symlink():
            yield entry.path
