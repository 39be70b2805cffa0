"""YOLO: a text file for each image, with a class number and a box or polygon on each line."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from thinwire._base.files import read_text
from thinwire._base.system.names import slashed
from thinwire.errors import InputError
from thinwire.vision.images import Box, Record
from thinwire.vision.readers.documents import read_yaml
from thinwire.vision.readers.folder import SPLITS, Entry, Folder

_LINE = re.compile(r"^[^\S\n]*[\d.]+([ \t,;]+[\d.eE+-]+){4}", re.M)
_KEYS = ("names", "nc", "path", "download", "roboflow", *SPLITS)
_BOXES = ("detection",)


def read_yolo(folder: Folder) -> list[Entry]:
    """Read the labels under labels/ or beside the images. An image without any is background."""
    texts = {file[:-4].lower(): file for file in folder.files(".txt")}
    files = {}
    for path in folder.images if texts else []:
        base = os.path.splitext(path)[0].lower()
        files[path] = texts.get("/labels/".join(base.rsplit("/images/", 1))) or texts.get(base)
    labels = {}
    for path, file in files.items():
        if file:
            with folder.reading(file, path, _BOXES):
                labels[file] = read_text(file)
    if not any(map(_LINE.search, labels.values())):
        return []
    labelled = {os.path.dirname(path) for path, file in files.items() if file}
    parsed = cache(lambda file: _parsed(folder, file))
    below: dict[Path, list[Path]] = defaultdict(list)
    for file in map(
        Path, folder.files(".yaml", ".yml", ".names", "/classes.txt", "/_darknet.labels")
    ):
        for place in (file.parent / "*", *file.parents):
            below[place].append(file)
    settings = cache(lambda place: _settings(folder, Path(place), below, parsed))
    entries = []
    for path, file in files.items():
        if os.path.dirname(path) not in labelled or (file and file not in labels):
            continue
        known = settings(os.path.dirname(file or path))
        split = folder.split_of(path)
        if stated := known["splits"]:
            if path in stated:
                split = stated[path]
            elif split is None or split in known["stated"]:
                folder.excluded.add(path)
                folder.used.add(file or path)
                continue
        boxes, flaws = [], len(folder.flaws)
        for number, line in enumerate(labels.get(file, "").splitlines(), start=1):
            if line.strip() and not line.lstrip().startswith("#"):
                with folder.reading(f"{file}:{number}", path, _BOXES, skipped=False):
                    boxes.append(_box(line, known))
        if not boxes and len(folder.flaws) > flaws:
            folder.flaws[-1] = folder.flaws[-1]._replace(skipped=True)
            continue
        if not known["names"]:
            folder.category_ids.update({box.label: int(box.label) for box in boxes})
        record = Record(path, split=split, boxes=tuple(boxes))
        folder.used.add(file or path)
        entries.append(Entry(record, file or path, (1, 1)))
    used = set(files.values())
    for file in texts.values():
        if file not in used and "/labels/" in file and not file.endswith("/classes.txt"):
            folder.flaw(file, problem := "no image has this name", skipped=True)
            remedy = "Put each image at the same place below images/ as its file below labels/"
            folder.fail(file, _BOXES, f"{file}: {problem}", remedy)
            folder.failed[file] = {file}
    return entries


def _settings(
    folder: Folder,
    place: Path,
    below: Mapping[Path, list[Path]],
    parsed: Callable[[Path], dict[str, Any] | None],
) -> dict[str, Any]:
    """What the nearest data.yaml or list of names says.

    `below` has the files under each folder, and at FOLDER/* those that lie directly in it.
    """
    found: dict[str, Any] = {"names": {}, "splits": {}}

    def nearest() -> Iterator[Path]:
        for top in (place, *place.parents):
            # Once the names are known, only a file above this place can add to them: its splits.
            files = below.get(top / "*", []) if found["names"] else below.get(top, [])
            yield from (file for file in files if not found["names"] or file.parent == top)
        if (above := folder.root.parent / "data.yaml").is_file():
            yield above

    for file in [Path(folder.only)] if folder.only else nearest():
        # LabelImg's classes.txt lies nearer than the data.yaml that has the splits.
        if not found["names"] or (file.suffix.lower() in (".yaml", ".yml") and not found["splits"]):
            own = parsed(file)
            if (
                own is None
                and file.stem.lower().startswith("data")
                and folder.rules.notices_unread_labels
            ):
                why = next(
                    f.problem for f in folder.flaws if f.file == folder.relative(slashed(file))
                )
                raise InputError(f"{file}: {why}. It has the classes and the split, so correct it")
            own = own or {}
            if not found["names"] and own.get("names"):
                for number, name in own["names"].items():
                    folder.category_ids.setdefault(name, number)
                found = own | (found if found["splits"] else {}) | {"names": own["names"]}
                folder.used.add(slashed(file))
            elif own.get("splits") and not found["splits"] and place.is_relative_to(file.parent):
                found = found | {key: own[key] for key in ("splits", "stated")}
                folder.used.add(slashed(file))
    return found


def _parsed(folder: Folder, file: Path) -> dict[str, Any] | None:
    """A file's keys, with `names` by number, `splits` by image and the splits that are `stated`."""
    with folder.reading(slashed(file)):
        if file.suffix.lower() in (".yaml", ".yml"):
            found = read_yaml(file)
        else:
            found = {"names": list(filter(str.strip, read_text(file, table=True).splitlines()))}
        names = found.get("names")
        if isinstance(names, str) and (listed := file.parent / names).is_file():
            names = list(filter(str.strip, read_text(listed, table=True).splitlines()))
            folder.used.add(slashed(listed))
        if not isinstance(names, list | dict):
            if "names" in found:
                raise ValueError("names must be a list, or numbers with a name each")
            names = []
        pairs = names.items() if isinstance(names, dict) else enumerate(names)
        names = {int(number): name.strip() or str(number) for number, name in pairs}
        if names:
            folder.pass_over(file.name, found.keys() - _KEYS)
        splits = _splits(folder, file, found) if folder.rules.reads_splits_of_label_files else {}
        return found | {"names": names, "splits": splits, "stated": set(splits.values())}
    return None


def _splits(folder: Folder, file: Path, found: dict[str, Any]) -> dict[str, str]:
    """The split of each image in the folders and lists that `train`, `val` and `test` name."""
    members: dict[str, list[str]] = {"train": [], "val": [], "test": []}
    for key in filter(SPLITS.__contains__, found):
        places = found[key] if isinstance(found[key], list) else [found[key] or ""]
        for place in dict.fromkeys(p for p in places if isinstance(p, str)):
            if place in ("", "null", "~"):
                continue
            images = _images_at(folder, file, str(found.get("path") or ""), place)
            members[SPLITS[key]] += images
            # A data.yaml above the chosen folder also names places outside of it.
            if not images and file.is_relative_to(folder.root):
                folder.notes.append(
                    f"{folder.relative(slashed(file))}: {key}: {place} has no images."
                )
    if not members["train"]:
        return {}
    for split in ("val", "test"):
        if set(members[split]) >= set(members["train"]):
            folder.notes.append(f"{file.name}: {split} names the training images and is not used.")
            members[split] = []
    return {image: split for split, images in members.items() for image in images}


def _images_at(folder: Folder, file: Path, base: str, place: str) -> list[str]:
    """Paths are often those of another machine, or begin with Roboflow's stray "../"."""
    parts = place.replace("\\", "/").split("/")
    tails = ("/".join(parts[start:]) for start in range(min(len(parts), 50)))
    for tail in filter(None, tails):
        for top in (file.parent / base, file.parent, folder.root):
            path = slashed(os.path.normpath(top / tail))
            if path.lower().endswith(".txt") and os.path.isfile(path):
                return folder.images_in_list(path)
            if os.path.isdir(path):
                inside = folder.images_under(path)
                # The tail "images" of a missing valid/images must not claim every image.
                if inside and (tail.lower().strip("/") != "images" or tail == place.lstrip("./")):
                    return inside
    return []


def _box(line: str, settings: dict[str, Any]) -> Box:
    cells = re.split(r",?\s+|;", line.strip())
    try:
        cells = cells if cells[1:] else line.split(",")
        number, *values = (float(cell.replace(",", ".")) for cell in cells)
    except ValueError:
        number, values = 0.0, []
    if len(values) in (4, 5) or (values[4:] and "kpt_shape" in settings):
        x, y, width, height = values[:4]
        corners = x - width / 2, y - height / 2, x + width / 2, y + height / 2
    elif len(values) >= 6 and len(values) % 2 == 0:
        corners = min(values[::2]), min(values[1::2]), max(values[::2]), max(values[1::2])
    else:
        raise ValueError(f"expected `class x y width height` or a polygon, not {line[:40]!r}")
    if max(corners) > 2:
        raise ValueError("coordinates must be fractions of the image, not pixels")
    names = settings["names"]
    if number < 0 or number % 1 or (names and number not in names):
        raise ValueError(f"class {number:g} is not among the {len(names)} names")
    return Box(*corners, names.get(number, str(int(number))))
