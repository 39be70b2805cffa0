"""Pascal VOC: an XML file for each image."""

from __future__ import annotations

import os
from contextlib import suppress
from xml.etree import ElementTree

from thinwire._base.files import read_text
from thinwire.vision.images import Box, Record
from thinwire.vision.readers.folder import Entry, Folder


def read_voc(folder: Folder) -> list[Entry]:
    """Read every XML file. Its own name finds the image, since the name inside is often stale."""
    entries = []
    for file in folder.files(".xml"):
        with folder.reading(file):
            root = ElementTree.fromstring(read_text(file, table=True).strip())
            if root.tag != "annotation":
                continue
            name = os.path.basename(file)[:-4]
            if not folder.index.matches(name, file):
                name = root.findtext("filename", name).strip()
            path = folder.index.find(name, file)
            boxes, size = [], (0, 0)
            for each in root.findall("object"):
                with folder.reading(file, skipped=False):
                    boxes.append(_box(each))
            with suppress(ValueError):
                size = _number(root, "size/width"), _number(root, "size/height")
            record = Record(path, split=folder.split_of(path), boxes=tuple(boxes))
            entries.append(Entry(record, file, size))
    return entries


def _box(element: ElementTree.Element) -> Box:
    x0, y0, x1, y1 = (_number(element, f"bndbox/{tag}") for tag in ("xmin", "ymin", "xmax", "ymax"))
    if not (name := element.findtext("name", "").strip()):
        raise ValueError("an object has no name")
    difficult = element.findtext("difficult", "").strip() == "1"
    # Pixels count from 1, both ends included. Equal ends are a stray click, and keep no area.
    return Box(x0 - (x0 < x1), y0 - (y0 < y1), x1, y1, name, crowd=difficult)


def _number(element: ElementTree.Element, tag: str) -> float:
    text = element.findtext(tag, "")
    try:
        return float(text.replace(",", "."))
    except ValueError:
        raise ValueError(f"{tag} is {text!r}, not a number") from None
