"""Pascal VOC: an XML file for each image."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from xml.etree import ElementTree

from thinwire.vision.images import Box, Record
from thinwire.vision.readers.documents import read_xml
from thinwire.vision.readers.folder import Entry, Folder

# The tags that are read, and those that can hold no label, group or split.
_TOP = ("object", "size", "filename", "folder", "path", "source", "owner", "segmented")
_OBJECT = ("name", "bndbox", "difficult", "pose", "truncated", "occluded")
_BOXES = ("detection",)


def read_voc(folder: Folder) -> list[Entry]:
    """Read every XML file. Its own name finds the image, since the name inside is often stale."""
    entries = []
    for file in folder.files(".xml"):
        own = os.path.basename(file)[:-4]
        with folder.reading(file, own, _BOXES if folder.index.matches(own, file) else ()):
            root = read_xml(file)
            if root.tag != "annotation":
                continue
            name = (
                own if folder.index.matches(own, file) else root.findtext("filename", own).strip()
            )
            if not (path := folder.labelled(name, file, _BOXES)):
                continue
            boxes, size = [], (0, 0)
            for each in root.findall("object"):
                folder.pass_over("VOC's objects", (c.tag for c in each if c.tag not in _OBJECT))
                with folder.reading(file, path, _BOXES, skipped=False):
                    boxes.append(_box(each))
            with suppress(ValueError):
                size = _number(root, "size/width"), _number(root, "size/height")
            record = Record(path, split=folder.split_of(path), boxes=tuple(boxes))
            tags = {child.tag: [child] if len(child) else child.text for child in root}
            # Other tools also call their root "annotation". Their images are no background.
            lost = root.find("object") is not None or any(
                len(c) and c.tag not in _TOP for c in root
            )
            if lost and not boxes and folder.rules.notices_unread_labels:
                record = replace(record, boxes=None)
                folder.fail(path, _BOXES, f"{file}: none of its objects is read", "Correct it")
            else:
                folder.used.add(file)
            entries.append(Entry(folder.with_keys(record, "VOC's files", tags, _TOP), file, size))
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
