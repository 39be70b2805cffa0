"""COCO: JSON files of images, categories and annotations."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np

from thinwire._base.files import read_text
from thinwire.vision.images import Box, Mask, Record
from thinwire.vision.readers.documents import MAX_LABEL_FILE, parse_json
from thinwire.vision.readers.folder import Entry, Folder
from thinwire.vision.readers.labelme import is_labelme

# The keys that are read, and those that can hold no label, group or split.
_TOP = ("images", "annotations", "categories", "info", "licenses", "type")
_IMAGE = ("id", "file_name", "width", "height", "license", "date_captured")
_URLS = ("coco_url", "flickr_url")
_ANNOTATION = ("id", "image_id", "category_id", "bbox", "area", "iscrowd", "segmentation")


def read_coco(folder: Folder) -> list[Entry]:
    """Read every COCO file. Files may number their categories differently: names decide."""
    files = [folder.only] if folder.only else folder.files(".json")
    instances = [file for file in files if os.path.basename(file).startswith("instances")]
    entries: list[Entry] = []
    for file in instances or files:
        with folder.reading(file):
            data = parse_json(read_text(file, limit=MAX_LABEL_FILE), _compact)
            if isinstance(data, dict) and "images" in data and "annotations" in data:
                entries += (own := list(_entries(folder, file, data)))
                if own:
                    folder.used.add(file)
                    folder.labels[file] = {entry.record.path for entry in own}
                else:
                    folder.unclear[file] = "none of its images is found"
            elif is_labelme(data):
                folder.labelme[file] = data | {"imageData": None}
    return entries


def _compact(item: dict[str, Any]) -> dict[str, Any]:
    """Polygons as arrays, which take an eighth of the memory of lists."""
    if isinstance(polygons := item.get("segmentation"), list):
        try:
            polygons = polygons if polygons and isinstance(polygons[0], list) else [polygons]
            arrays = [np.array(p, np.float32).reshape(-1, 2).ravel() for p in polygons]
            item["segmentation"] = [p for p in arrays if len(p) >= 6 and abs(p).max() < 1e6]
        except (ValueError, TypeError):
            item["segmentation"] = None
    return item


def _entries(folder: Folder, file: str, data: dict[str, Any]) -> Iterator[Entry]:
    names = {int(each["id"]): str(each["name"]).strip() for each in data["categories"]}
    for number in sorted(names):
        folder.category_ids.setdefault(names[number], number)
    values = {name: i + 1 for i, name in enumerate(folder.category_ids)}
    folder.pass_over("COCO's files", data.keys() - _TOP)
    keys = {key for each in data["annotations"] for key in each if key not in _ANNOTATION}
    folder.pass_over("COCO's annotations", keys)
    annotations = defaultdict(list)
    for each in data["annotations"]:
        annotations[str(each.get("image_id"))].append(each)
    masked = any(each.get("segmentation") for each in data["annotations"])
    if masked and len(values) >= 255:
        folder.notes.append("Polygons are not read as masks: the limit is 254 classes.")
        masked = False
    if masked:
        folder.mask_names = {value: name for name, value in values.items()}
    tasks = ["detection", *["segmentation"] * masked]
    for image in data["images"]:
        name = image.get("file_name") if isinstance(image, dict) else None
        with folder.reading(file, str(name or image), tasks):
            own = annotations.pop(str(image["id"]), [])
            path = folder.index.find(image["file_name"], file)
            size = int(image.get("width") or 0), int(image.get("height") or 0)
            boxes, shapes = [], []
            for each in own:
                source = f"{file}, annotation {each.get('id')}"
                with folder.reading(source, path, tasks, skipped=False):
                    boxes.append(box := _box(each, names))
                    if shape := _shape(each, size):
                        shapes.append((box, shape))
            # Crowds first, then large objects, so that small ones stay visible.
            shapes.sort(key=lambda pair: (not pair[0].crowd, -(pair[0].area or 0)))
            drawn = tuple((-1 if box.crowd else values[box.label], shape) for box, shape in shapes)
            mask = Mask(shapes=drawn) if masked and len(drawn) == len(boxes) else None
            if masked and shapes and not mask:
                cause = f"{file}: {name} has objects with an outline and others without"
                folder.fail(path, ["segmentation"], cause, "Outline all of them")
            record = Record(path, split=folder.split_of(path, file), boxes=tuple(boxes), mask=mask)
            is_unread = own and not boxes
            if is_unread and folder.rules.notices_unread_labels:  # it is no background image
                record = replace(record, boxes=None)
            record = folder.with_keys(record, "COCO's images", image, _IMAGE + _URLS)
            yield Entry(record, f"{file}, {image['file_name']}", size)
    for number, lost in annotations.items():
        problem = f"{len(lost)} annotations of image {number}, which is not listed"
        folder.flaw(file, problem)
        folder.fail(f"{file} {number}", tasks, f"{file}: {problem}", "List such images")


def _box(annotation: dict[str, Any], names: dict[int, str]) -> Box:
    if (number := int(annotation["category_id"])) not in names:
        raise ValueError(f"category {number} is not listed")
    if not annotation.get("bbox") and annotation.get("segmentation"):
        points = np.concatenate(annotation["segmentation"]).reshape(-1, 2)
        annotation["bbox"] = [*points.min(0), *np.ptp(points, axis=0)]
    if len(annotation["bbox"]) != 4:
        raise ValueError("bbox must be [x, y, width, height]")
    x, y, width, height = map(float, annotation["bbox"])
    crowd, area = int(annotation.get("iscrowd") or 0), float(annotation.get("area") or 0)
    return Box(x, y, x + width, y + height, names[number], bool(crowd), area or None)


def _shape(annotation: dict[str, Any], size: tuple[int, int]) -> Any:
    shape = annotation.get("segmentation")
    if isinstance(shape, dict):
        counts = shape["counts"]
        whole = isinstance(counts, str) or (sum(counts) == size[0] * size[1] and min(counts) >= 0)
        if tuple(shape["size"]) != size[::-1] or not whole:
            raise ValueError("its run lengths don't have the size of the image")
        return shape
    return shape if isinstance(shape, list) else None
