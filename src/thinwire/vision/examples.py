"""A model's answers on a few test images, as the pictures of a report."""

from __future__ import annotations

import io
from collections import Counter
from typing import Any

import numpy as np
from PIL import Image

from thinwire.vision.ahead import input_image
from thinwire.vision.decode import image_size, load_image
from thinwire.vision.draw import class_colour
from thinwire.vision.images import ImageSet, Record
from thinwire.vision.predictions import MIN_CONFIDENCE, truth_and_prediction
from thinwire.vision.task import VisionTask

_NUM_SHOWN = 12
_SIDE = 320


def draw_examples(task: VisionTask, test: ImageSet) -> dict[str, Any]:
    """The "examples", each with its "pictures" as JPEG, and what their captions need."""
    records = [record for record in test if not record.outside]
    if task.settings.task == "findings" or not records:  # an AUC has no right and wrong answers
        return {"examples": []}
    if task.settings.task == "classification":
        return {"examples": _classified(task, records)}
    return _drawn(task, records)


def _jpeg(image: Image.Image) -> bytes:
    image.save(stream := io.BytesIO(), "JPEG", quality=85)
    return stream.getvalue()


def _size(record: Record) -> tuple[int, int]:
    width, height = image_size(record)
    scale = _SIDE / max(width, height)
    return max(1, round(width * scale)), max(1, round(height * scale))


def _classified(task: VisionTask, records: list[Record]) -> list[dict[str, Any]]:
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
    for i in [*good[: _NUM_SHOWN - len(bad)], *bad]:
        examples.append(
            {
                "pictures": [_jpeg(load_image(records[i], _size(records[i])))],
                "truth": records[i].label,
                "answer": calls[i],
                "probability": float(confidence[i]),
            }
        )
    return examples


def _drawn(task: VisionTask, records: list[Record]) -> dict[str, Any]:
    classes, examples = task.settings.classes, []
    places = np.linspace(0, len(records) - 1, min(len(records), _NUM_SHOWN // 2), dtype=int)
    for record in (records[i] for i in places):
        (found,) = task.predict([seen := input_image(task.network.spec, record)])
        panels = truth_and_prediction(record, found, classes, _size(record), seen.size)
        examples.append({"pictures": list(map(_jpeg, panels))})
    boxes = task.settings.task == "detection"
    shown = classes if boxes else classes[1:]  # the background is not tinted
    colours = {name: class_colour(i) for i, name in enumerate(shown)}
    return {"examples": examples, "colours": colours, "confidence": boxes and MIN_CONFIDENCE}
