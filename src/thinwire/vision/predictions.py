"""A model's prediction for one image, and its picture beside the ground truth."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from PIL import Image, ImageDraw
from torch import Tensor

from thinwire.vision.decode import load_image, load_mask
from thinwire.vision.draw import annotate
from thinwire.vision.images import Box, Record

MIN_CONFIDENCE = 0.5
"""Of the boxes that are drawn."""

_CAPTION, _GAP = 20, 4


@dataclass(frozen=True)
class Prediction:
    """CPU tensors in the upright image's pixels. The fields of other tasks are None.

    Attributes:
        probabilities: one for each class.
        mask: H×W class indices.
        boxes: rows of x0, y0, x1, y1, the most confident first.
        labels: each box's class index.
        scores: each box's confidence.
        category_ids: each box's class as the label files number it, if the model was saved so.
    """

    probabilities: Tensor | None = None
    mask: Tensor | None = None
    boxes: Tensor | None = None
    labels: Tensor | None = None
    scores: Tensor | None = None
    category_ids: Tensor | None = None


def truth_and_prediction(
    record: Record,
    found: Prediction,
    classes: Sequence[str],
    size: tuple[int, int],
    frame: tuple[int, int],
) -> list[Image.Image]:
    """The image at `size`, with its labels and with a prediction in the pixels of `frame`."""
    image = load_image(record, size)
    if found.mask is not None:
        masks = load_mask(record, size), found.mask.numpy()
        return [annotate(image, mask=mask, classes=classes) for mask in masks]
    if found.boxes is None or found.labels is None or found.scores is None:
        return [image, image]
    sure = found.scores >= MIN_CONFIDENCE
    corners = (found.boxes[sure] / torch.tensor(frame * 2)).tolist()
    labels = [classes[int(index)] for index in found.labels[sure]]
    boxes = [Box(*box, label=label) for box, label in zip(corners, labels, strict=True)]
    return [annotate(image, boxes=b, classes=classes) for b in (record.boxes or (), boxes)]


def draw_prediction(
    record: Record, found: Prediction, classes: Sequence[str], size: tuple[int, int]
) -> Image.Image:
    """Two captioned panels of `size`: the truth, and a prediction that was decoded to that size."""
    panels = truth_and_prediction(record, found, classes, size, size)
    captions = ["truth", "predicted"]
    if found.probabilities is not None and record.label is None and record.findings is not None:
        named = [c for c, p in zip(classes, found.probabilities, strict=True) if p >= 0.5]
        captions = [f"truth: {', '.join(record.findings)}", f"predicted: {', '.join(named)}"]
    elif found.probabilities is not None:
        best = int(found.probabilities.argmax())
        guess = f"{classes[best]} ({found.probabilities[best]:.0%})"
        captions = [f"truth: {record.label}", f"predicted: {guess}"]
    elif found.boxes is not None:
        captions[1] = f"predicted, confidence at least {MIN_CONFIDENCE}"
    step = max(size) + _GAP
    sheet = Image.new("RGB", (2 * step - _GAP, size[1] + _CAPTION), "white")
    for place, (panel, caption) in enumerate(zip(panels, captions, strict=True)):
        strip = Image.new("RGB", (max(size), _CAPTION), "white")
        ImageDraw.Draw(strip).text((2, 2), caption, "black", font_size=13)
        sheet.paste(strip, (place * step, 0))
        sheet.paste(panel, (place * step, _CAPTION))
    return sheet
