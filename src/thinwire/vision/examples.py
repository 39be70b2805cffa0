"""A model's answers on a few test images, as the pictures of a report."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np

from thinwire.vision.ahead import input_image
from thinwire.vision.decode import image_size, load_image
from thinwire.vision.draw import class_colour
from thinwire.vision.images import ImageSet, Record
from thinwire.vision.predictions import MIN_CONFIDENCE, truth_and_prediction
from thinwire.vision.task import VisionTask

_NUM_SHOWN = 12
_SIDE = 320


def write_examples(task: VisionTask, test: ImageSet, folder: Path) -> None:
    """Write numbered JPEG files, and examples.json with their captions."""
    folder.mkdir(exist_ok=True)
    for old in folder.glob("[0-9][0-9]*.jpg"):
        old.unlink()
    records = [record for record in test if not record.outside]
    if task.settings.task == "classification":
        found = {"examples": _classified(task, records, folder) if records else []}
    elif task.settings.task == "findings":  # an AUC has no right and wrong answers to show
        found = {"examples": []}
    else:
        found = _drawn(task, records, folder)
    (folder / "examples.json").write_text(json.dumps(found), "utf-8")


def _size(record: Record) -> tuple[int, int]:
    width, height = image_size(record)
    scale = _SIDE / max(width, height)
    return max(1, round(width * scale)), max(1, round(height * scale))


def _classified(task: VisionTask, records: list[Record], folder: Path) -> list[dict[str, Any]]:
    """The most confident right and wrong answers, taken from the classes in turn."""
    confidence, answers = task.probabilities(records).max(1)
    calls = [task.settings.classes[i] for i in answers.tolist()]
    right = [call == record.label for call, record in zip(calls, records, strict=True)]
    taken, turn = Counter[Any](), {}
    for i in confidence.argsort(descending=True, stable=True).tolist():
        turn[i] = taken[right[i], records[i].label]
        taken[right[i], records[i].label] += 1
    good, bad = ([i for i in sorted(turn, key=turn.__getitem__) if right[i] == k] for k in (1, 0))
    bad = bad[: max(_NUM_SHOWN // 2, _NUM_SHOWN - len(good))]
    examples = []
    for number, i in enumerate([*good[: _NUM_SHOWN - len(bad)], *bad]):
        load_image(records[i], _size(records[i])).save(folder / f"{number:02}.jpg", quality=85)
        examples.append(
            {
                "pictures": [f"{number:02}.jpg"],
                "truth": records[i].label,
                "answer": calls[i],
                "probability": float(confidence[i]),
            }
        )
    return examples


def _drawn(task: VisionTask, records: list[Record], folder: Path) -> dict[str, Any]:
    classes, examples = task.settings.classes, []
    places = np.linspace(0, len(records) - 1, min(len(records), _NUM_SHOWN // 2), dtype=int)
    for number, record in enumerate(records[i] for i in places):
        (found,) = task.predict([seen := input_image(task.network.spec, record)])
        panels = truth_and_prediction(record, found, classes, _size(record), seen.size)
        names = [f"{number:02}-{side}.jpg" for side in ("truth", "model")]
        for name, panel in zip(names, panels, strict=True):
            panel.save(folder / name, quality=85)
        examples.append({"pictures": names})
    boxes = task.settings.task == "detection"
    shown = classes if boxes else classes[1:]  # the background is not tinted
    colours = {name: class_colour(i) for i, name in enumerate(shown)}
    return {"examples": examples, "colours": colours, "confidence": boxes and MIN_CONFIDENCE}
