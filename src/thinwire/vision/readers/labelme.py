"""LabelMe: a JSON file for each image, with shapes and flags."""

from __future__ import annotations

import math
import os
from dataclasses import replace
from typing import Any

import numpy as np

from thinwire.errors import InputError
from thinwire.vision.images import IGNORE, Box, Mask, Record, in_order
from thinwire.vision.readers.folder import Entry, Folder
from thinwire.vision.readers.names import usual_names

_KEYS = ("version", "flags", "shapes", "imagePath", "imageData", "imageHeight", "imageWidth")
_SHAPE_KEYS = ("label", "points", "shape_type")
_OUTLINES = ("polygon", "circle", "oriented_rectangle", "rotation")
_TASKS = ("detection", "segmentation")
_IGNORED, _BACKGROUND = "__ignore__", "_background_"
"""The two labels that LabelMe's own converters don't treat as classes."""


def is_labelme(data: Any) -> bool:
    """Whether a JSON file's value is LabelMe's."""
    return isinstance(data, dict) and isinstance(data.get("shapes"), list) and "imagePath" in data


def read_labelme(folder: Folder) -> list[Entry]:
    """Every shape with an area gives a box. Outlines give masks too, and a flag gives a class."""
    shapes = (shape for data in folder.labelme.values() for shape in data["shapes"])
    renamed = usual_names(folder, "label", (_label(s) for s in shapes if isinstance(s, dict)))
    found, outlined = [], False
    for file, data in folder.labelme.items():
        with folder.reading(file, os.path.basename(file)[:-5], _TASKS):
            found.append(_entry(folder, file, data, renamed))
            outlined |= any(_kind(s) in _OUTLINES for s in data["shapes"])
            folder.used.add(file)
    names = in_order(box.label for entry, _ in found for box in entry.record.boxes or ())
    if outlined and len(names) >= IGNORE:
        folder.notes.append("Polygons are not read as masks: the limit is 254 classes.")
        outlined = False
    values = {name: i for i, name in enumerate(names, start=1)}
    if outlined:
        folder.mask_names = {value: name for name, value in values.items()}
    values |= {_IGNORED: -1, _BACKGROUND: 0}
    entries = []
    for entry, outlines in found:
        record = entry.record if names else replace(entry.record, boxes=None)
        if outlined and outlines is not None:
            drawn = tuple((values[label], [outline]) for label, outline in outlines)
            record = replace(record, mask=Mask(shapes=drawn))
        entries.append(entry._replace(record=record))
    return entries


def _entry(
    folder: Folder, file: str, data: dict[str, Any], renamed: dict[str, str]
) -> tuple[Entry, list[tuple[str, np.ndarray]] | None]:
    """The entry without its mask, and the outlines in drawing order; None if one is missing."""
    name = os.path.basename(file)[:-5]  # the name inside is stale once files have been renamed
    path = folder.index.find(name if folder.index.matches(name, file) else data["imagePath"], file)
    boxes, outlines = [], []
    for shape in data["shapes"]:
        folder.pass_over("LabelMe's shapes", (k for k in shape if shape[k] not in (None, "", {})))
        with folder.reading(file, path, _TASKS, skipped=False):
            label, points = _label(shape), _outline(shape)
            label = renamed.get(label, label)
            if not label:
                raise InputError("a shape has no label")
            if label not in (_IGNORED, _BACKGROUND):
                (x0, y0), (x1, y1) = points.min(0).tolist(), points.max(0).tolist()
                boxes.append(Box(x0, y0, x1, y1, label))
            if _kind(shape) != "mask":
                outlines.append((label, points.ravel()))
    folder.unused_keys["LabelMe's shapes"].difference_update(_SHAPE_KEYS)
    flags = [flag for flag, on in (data.get("flags") or {}).items() if on and flag != _IGNORED]
    if flags[1:]:
        problem = f"several flags are set, so none is its class: {', '.join(flags)}"
        folder.flaw(file, problem)
        remedy = "For findings, export the flags as a table with a column for each"
        folder.fail(path, ["classification"], f"{file}: {problem}", remedy)
    record = Record(
        path,
        label=flags[0] if len(flags) == 1 else None,
        split=folder.split_of(path),
        # An image whose shapes were all lost is no background image.
        boxes=tuple(boxes) if boxes or len(outlines) == len(data["shapes"]) else None,
    )
    record = folder.with_keys(record, "LabelMe's files", data, _KEYS)
    size = int(data.get("imageWidth") or 0), int(data.get("imageHeight") or 0)
    return Entry(record, file, size), outlines if len(outlines) == len(data["shapes"]) else None


def _label(shape: dict[str, Any]) -> str:
    return "" if shape.get("label") is None else str(shape["label"]).strip()


def _kind(shape: dict[str, Any]) -> str:
    return str(shape.get("shape_type") or "polygon").strip().lower()


def _outline(shape: dict[str, Any]) -> np.ndarray:
    kind, points = _kind(shape), np.array(shape["points"], np.float32)
    if kind not in (*_OUTLINES, "rectangle", "mask"):
        raise InputError(f"a {kind} of {shape['label']!r} has no area and is dropped")
    least = 2 if kind in ("circle", "rectangle", "mask") else 3
    if points.shape[1:] != (2,) or len(points) < least or not (abs(points) < 1e6).all():
        raise InputError(f"a {kind} needs at least {least} points of x and y in pixels")
    if kind == "circle":
        angles = np.linspace(0, 2 * math.pi, 64, endpoint=False)
        ring = np.column_stack([np.cos(angles), np.sin(angles)])
        return (points[0] + math.dist(points[0], points[1]) * ring).astype(np.float32)
    if kind in _OUTLINES:
        return points
    (x0, y0), (x1, y1) = points.min(0), points.max(0)
    return np.array([(x0, y0), (x1, y0), (x1, y1), (x0, y1)])
