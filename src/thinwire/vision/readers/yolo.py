"""YOLO: a text file for each image, with a class number and a box or polygon on each line."""

from __future__ import annotations

import os
import re
from functools import cache
from pathlib import Path
from typing import Any

from thinwire._base.files import read_text
from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.vision.images import Box, Record
from thinwire.vision.readers.folder import Entry, Folder

_LINE = re.compile(r"^\s*[\d.]+([ \t,;]+[\d.eE+-]+){4}", re.M)


def read_yolo(folder: Folder) -> list[Entry]:
    """Read the labels under labels/ or beside the images. An image without any is background."""
    texts = {file[:-4].lower(): file for file in folder.files(".txt")}
    files = {}
    for path in folder.images if texts else []:
        base = os.path.splitext(path)[0].lower()
        files[path] = texts.get("/labels/".join(base.rsplit("/images/", 1))) or texts.get(base)
    labels = {}
    for file in filter(None, files.values()):
        with folder.reading(file):
            labels[file] = read_text(file)
    if not any(map(_LINE.search, labels.values())):
        return []
    labelled = {os.path.dirname(path) for path, file in files.items() if file}
    settings = cache(lambda place: _settings(folder, Path(place)))
    entries = []
    for path, file in files.items():
        if os.path.dirname(path) not in labelled or (file and file not in labels):
            continue
        known = settings(os.path.dirname(file or path))
        boxes, flaws = [], len(folder.flaws)
        for number, line in enumerate(labels.get(file, "").splitlines(), start=1):
            if line.strip() and not line.lstrip().startswith("#"):
                with folder.reading(f"{file}:{number}", skipped=False):
                    boxes.append(_box(line, known))
        if not boxes and len(folder.flaws) > flaws:
            folder.flaws[-1] = folder.flaws[-1]._replace(skipped=True)
            continue
        if not known["names"]:
            folder.category_ids.update({box.label: int(box.label) for box in boxes})
        record = Record(path, split=folder.split_of(path), boxes=tuple(boxes))
        entries.append(Entry(record, file or path, (1, 1)))
    used = set(files.values())
    for file in texts.values():
        if file not in used and "/labels/" in file and not file.endswith("/classes.txt"):
            folder.flaw(file, "no image has this name", skipped=True)
    return entries


def read_yaml(file: Path) -> dict[str, Any]:
    """A YAML file's keys. All values are text, so a class may be called "no"."""
    with needs("pyyaml", "reading YOLO's data.yaml"):
        import yaml
    try:
        found = yaml.load(read_text(file, table=True), yaml.BaseLoader)
    except yaml.YAMLError as error:
        raise InputError(f"{file}: not valid YAML: {' '.join(str(error).split())}") from None
    return found if isinstance(found, dict) else {}


def _settings(folder: Folder, place: Path) -> dict[str, Any]:
    """The nearest data.yaml or list of names, with `names` by number."""
    files = map(Path, folder.files(".yaml", ".yml", ".names", "/classes.txt", "/_darknet.labels"))
    nearest = sorted(files, key=lambda file: -len(os.path.commonpath([file, place])))
    above = folder.root.parent / "data.yaml"
    for file in [Path(folder.only)] if folder.only else [*nearest, *[above] * above.is_file()]:
        with folder.reading(str(file)):
            if file.suffix.lower() in (".yaml", ".yml"):
                found = read_yaml(file)
            else:
                found = {"names": list(filter(str.strip, read_text(file, table=True).splitlines()))}
            if isinstance(names := found.get("names"), list | dict):
                pairs = names.items() if isinstance(names, dict) else enumerate(names)
                names = {int(number): name.strip() for number, name in pairs}
                for number, name in names.items():
                    folder.category_ids.setdefault(name, number)
                return found | {"names": names}
    return {"names": {}}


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
