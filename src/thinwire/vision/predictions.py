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

_MIN_CONFIDENCE = 0.5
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


def draw_prediction(
    record: Record, found: Prediction, classes: Sequence[str], size: tuple[int, int]
) -> Image.Image:
    """Two captioned panels of `size`: the truth, and a prediction that was decoded to that size."""
    image = load_image(record, size)
    panels, captions = [image, image], ["truth", "predicted"]
    if found.probabilities is not None:
        best = int(found.probabilities.argmax())
        guess = f"{classes[best]} ({found.probabilities[best]:.0%})"
        captions = [f"truth: {record.label}", f"predicted: {guess}"]
    elif found.mask is not None:
        masks = load_mask(record, size), found.mask.numpy()
        panels = [annotate(image, mask=mask, classes=classes) for mask in masks]
    elif found.boxes is not None and found.labels is not None and found.scores is not None:
        sure = found.scores >= _MIN_CONFIDENCE
        corners = (found.boxes[sure] / torch.tensor(size * 2)).tolist()
        labels = [classes[int(index)] for index in found.labels[sure]]
        boxes = [Box(*box, label=label) for box, label in zip(corners, labels, strict=True)]
        panels = [annotate(image, boxes=b, classes=classes) for b in (record.boxes or (), boxes)]
        captions[1] = f"predicted, confidence at least {_MIN_CONFIDENCE}"
    step = max(size) + _GAP
    sheet = Image.new("RGB", (2 * step - _GAP, size[1] + _CAPTION), "white")
    for place, (panel, caption) in enumerate(zip(panels, captions, strict=True)):
        strip = Image.new("RGB", (max(size), _CAPTION), "white")
        ImageDraw.Draw(strip).text((2, 2), caption, "black", font_size=13)
        sheet.paste(strip, (place * step, 0))
        sheet.paste(panel, (place * step, _CAPTION))
    return sheet
