"""Labels checked against their images."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from thinwire.vision.decode import MAX_PIXELS, ImageError, examine, merged_values
from thinwire.vision.images import IGNORE, TASKS, Box, Mask, Record
from thinwire.vision.readers.folder import Entry, Folder

MAX_BOXES = 100_000
"""On one image."""

MAX_OUTLINE = 10_000_000
"""Pixels along all polygons of one image. Drawing takes memory in proportion."""

MAX_DRAWN = 20_000_000_000
"""An image's shapes times its pixels, since each shape is drawn at full size."""

Size = tuple[float, float]


def checked(folder: Folder, entry: Entry, *, decode: bool) -> Record | None:
    """The record with boxes as fractions and its mask's values; None if it must be skipped."""
    record, source, stated = entry
    if not (decode or record.boxes or record.mask):
        return record
    try:
        size, orientation, levels = examine(record, decode=decode)
    except ImageError as error:
        folder.flaw(record.path, error.problem, skipped=True)
        return None
    record = replace(record, levels=levels) if levels else record
    if not (record.boxes or record.mask):
        return record
    if len(record.boxes or ()) > MAX_BOXES:
        folder.flaw(source, f"more than the limit of {MAX_BOXES:,} boxes an image", skipped=True)
        return None
    frame, turn = size, 1
    if stated == (1, 1):
        frame = stated
    elif stated not in (size, (0, 0)):
        if fitting := _turn(stated, size, orientation):
            frame, turn = stated, fitting
        if turn == 1:
            remedy = "labels are scaled to it" if fitting else "the image's size is used"
            folder.flaw(source, f"says {_text(stated)} but the image is {_text(size)}; {remedy}")
    if record.boxes:
        boxes = (_box(folder, source, box, frame, turn) for box in record.boxes)
        record = replace(record, boxes=tuple(filter(None, boxes)))
    mask = record.mask
    if mask and mask.path:
        try:
            mask = _mask(mask, size, orientation)
        except ImageError as error:
            folder.flaw(error.file, error.problem, skipped=True)
            mask = None
    elif mask and (problem := _too_costly(mask, frame, size)):
        folder.flaw(source, f"{problem}; they give no mask")
        mask = None
    elif mask and stated in (frame, (0, 0)):
        index = dict.fromkeys([0, *(value for value, _ in mask.shapes)], 0)
        mask = replace(mask, size=frame, orientation=turn, index=index)
    else:
        mask = None
    record = replace(record, mask=mask)
    return record if any(map(record.serves, TASKS)) else None


def _too_costly(mask: Mask, frame: Size, size: Size) -> str:
    """Why a few bytes of shapes would take very long to draw; "" if they don't."""
    # A label file may also claim a huge size for a tiny image.
    most = min(MAX_DRAWN, MAX_BOXES * math.prod(size)) // math.prod(frame)
    if len(mask.shapes) > most:
        return f"more than the limit of {most:,.0f} shapes at {_text(frame)} pixels"
    polygons = (p.reshape(-1, 2) for _, s in mask.shapes if isinstance(s, list) for p in s)
    if sum(float(abs(p[1:] - p[:-1]).sum()) for p in polygons) > MAX_OUTLINE:
        return f"its polygons are longer than the limit of {MAX_OUTLINE:,} pixels"
    return ""


def _turn(labelled: Size, size: Size, orientation: int) -> int | None:
    """The EXIF turn that makes labels fit the upright image; None if their shape is another."""
    if not (min(labelled) > 0 and labelled[0] * labelled[1] <= MAX_PIXELS):
        return None
    if math.isclose(labelled[0] * size[1], labelled[1] * size[0], rel_tol=0.02):
        return 1
    return orientation if orientation >= 5 and _turn((labelled[1], labelled[0]), size, 1) else None


def _box(folder: Folder, source: str, box: Box, frame: Size, turn: int) -> Box | None:
    corners = [value / side for value, side in zip(box[:4], frame * 2, strict=True)]
    x0, y0, x1, y1 = (min(max(value, 0.0), 1.0) for value in corners)
    if not (x0 < x1 and y0 < y1):
        folder.flaw(source, f"a box of {box.label!r} has no area inside the image and is dropped")
        return None
    if min(corners) < -0.05 or max(corners) > 1.05:
        folder.flaw(source, f"a box of {box.label!r} reaches outside the image and is clipped")
    if turn >= 5:
        x0, y0, x1, y1 = y0, x0, y1, x1
    if turn in (6, 7):
        x0, x1 = 1 - x1, 1 - x0
    if turn in (7, 8):
        y0, y1 = 1 - y1, 1 - y0
    return Box(x0, y0, x1, y1, box.label, box.crowd, box.area and box.area / math.prod(frame))


def _mask(mask: Mask, size: Size, orientation: int) -> Mask:
    path, pixels = str(mask.path), merged_values(mask)
    own = pixels.shape[1], pixels.shape[0]
    if not (turn := _turn(own, size, orientation)):
        raise ImageError(path, f"the mask is {_text(own)} but its image is {_text(size)}")
    flat = pixels.ravel()
    values = np.unique(np.append(flat[1:][flat[1:] != flat[:-1]], flat[0]))  # one for each run
    if len(values) > IGNORE:
        raise ImageError(path, f"not a mask: it has {len(values):,} different values")
    return replace(mask, orientation=turn, index=dict.fromkeys(values.tolist(), 0))


def _text(size: Size) -> str:
    return f"{size[0]:g}x{size[1]:g}"
