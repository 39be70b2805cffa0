"""What a set of images holds: its counts by class, split and client, and a picture of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from thinwire.errors import InputError
from thinwire.vision import usage
from thinwire.vision.draw import sample_sheet, split_chart, stacked
from thinwire.vision.holdout import compare_classes, hold_out
from thinwire.vision.images import ImageSet
from thinwire.vision.splits import classes_shown, skew_note, skews, split_clients

UNITS = {
    "classification": "images",
    "detection": "boxes",
    "segmentation": "masks",
    "findings": "images",
}


def summarize(
    images: ImageSet,
    task: str,
    split: str | None,
    clients: int | None,
    seed: int,
    progress: Callable[[int, int], object] | None = None,
) -> dict[str, Any]:
    """The JSON of `thinwire fed data`. Clients are counted if asked for or named by the data."""
    labelled = images.for_task(task)
    train, test = hold_out(images, task=task, seed=seed, progress=progress)
    notes, parts, skew = list(train.notes), {}, (None, None)
    try:
        notes += compare_classes(train, test, task)
    except InputError as error:
        notes.append(f"Training will be refused: {error}.")
    if split or clients or len({record.client for record in train} - {None}) > 1:
        found = split_clients(train, split or "auto", clients, seed=seed, task=task)
        parts = {name: _counted(train.subset(part), task) for name, part in found.items()}
        skew = skews(train, task, found.values())
        notes.append(skew_note(split or "auto", *skew))
    splits = {name or "unsplit": labelled.split(name) for name in ("train", "val", "test", None)}
    used, refusal = [*train, *test], usage.refusal(images, task)
    why = [f"Training will be refused: {refusal}."] if refusal else usage.causes(images, task)
    return {
        "layout": images.layout,
        "task": task,
        "tasks": images.tasks,
        "images": len(images),
        "classes": len(images.classes_of(task)),
        "class_names": images.classes_of(task),
        "boxes": sum(len(record.boxes or ()) for record in images),
        "masks": sum(record.mask is not None for record in images),
        "backgrounds": sum(record.boxes == () for record in images),
        "groups": len({record.group for record in images} - {None}),
        "splits": {name: _counted(part, task) for name, part in splits.items() if part},
        "clients": parts,
        "skew": skew[0],
        "iid_skew": skew[1],
        "skipped": sum(flaw.skipped for flaw in images.flaws),
        "flaws": [flaw._asdict() for flaw in images.flaws],
        "notes": notes,
        "used": len(used),
        "left_out": usage.left_out(images, task, used),
        "refused": bool(refusal),
        "account": [usage.account(images, task, used), *why],
    }


def _counted(images: ImageSet, task: str) -> dict[str, Any]:
    names = images.classes_of(task)
    counts = Counter(names[index] for shown in classes_shown(images, task) for index in shown)
    return {"images": len(images), "by_class": counts}


def draw_summary(images: ImageSet, summary: dict[str, Any], path: Path) -> None:
    """Write a picture of some labelled images above the summary's counts."""
    parts, names = summary["clients"] or summary["splits"], summary["class_names"]
    names = names[1:] if summary["task"] == "segmentation" else names
    counts = np.array([[part["by_class"][name] for name in names] for part in parts.values()])
    title = f"{UNITS[summary['task']].capitalize()} by class"
    stacked(sample_sheet(images), split_chart(counts, list(parts), names, title)).save(path)
