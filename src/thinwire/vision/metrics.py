"""Accuracy, mIoU, mAP and AUC from counts that add up exactly over batches and clients.

COCO's tools need all boxes in one place. Here a client matches its own boxes, and only each
detection's class, confidence and outcome leave it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from thinwire.errors import InputError

METRICS = {
    "classification": "accuracy",
    "segmentation": "mIoU",
    "detection": "mAP",
    "findings": "mean AUC",
}

_THRESHOLDS = np.linspace(0.5, 0.95, 10)
_RECALLS = np.linspace(0, 1, 101)
_MAX_DETECTIONS = 100
_COLUMNS = 2 + len(_THRESHOLDS)
_FINDING_COLUMNS = 3
_MISS, _HIT, _IGNORED = 0, 1, 2


@dataclass(frozen=True)
class Scores:
    """Scores in 0..1. A class with nothing to score has None and counts in no mean.

    Attributes:
        metric: the main key of `overall`.
        overall: accuracy and balanced accuracy; mIoU, Dice and pixel accuracy; mAP, AP50 and
            AP75; or the mean AUC. Empty if there is no ground truth.
        by_class: recall, IoU, AP or AUC.
        images: how many were scored.
    """

    metric: str
    overall: dict[str, float]
    by_class: dict[str, float | None]
    images: int

    @property
    def value(self) -> float | None:
        """The main score."""
        return self.overall.get(self.metric)


@dataclass(frozen=True, eq=False)
class Tally:
    """What scores are computed from. `a + b` is the tally of both sets of images.

    Attributes:
        task: a key of `METRICS`.
        images: how many were counted.
        counts: 3×C: true, predicted and correct items of each class.
        detections: one row each: class, confidence, and the outcome at ten IoU thresholds. For
            findings, a row for each image and finding: class, probability, and 1 if it is present.
    """

    task: str
    images: int
    counts: np.ndarray
    detections: np.ndarray = field(default_factory=lambda: np.zeros((0, _COLUMNS), np.float32))

    def merge(self, *others: Tally) -> Tally:
        """The sum of this tally and the others."""
        if any((t.task, t.counts.shape) != (self.task, self.counts.shape) for t in others):
            raise InputError("scores of different tasks or classes can't be merged")
        return Tally(
            self.task,
            sum((t.images for t in others), self.images),
            sum((t.counts for t in others), self.counts),
            np.concatenate([t.detections for t in (self, *others)]),
        )

    __add__ = merge

    def arrays(self) -> dict[str, np.ndarray]:
        """The tally as numeric arrays, for sending."""
        header = np.array([list(METRICS).index(self.task), self.images])
        rows = self.detections
        if self.task == "findings":  # in the images' order, they would show who has which together
            rows = rows[np.lexsort(rows.T[::-1])]
        return {"header": header, "counts": self.counts, "detections": rows}

    @staticmethod
    def from_arrays(arrays: Mapping[str, np.ndarray]) -> Tally:
        """The inverse of `arrays`; raises InputError for anything else."""
        names = "header", "counts", "detections"
        header, counts, detections = parts = [np.asarray(arrays.get(name, ())) for name in names]
        findings = header.shape == (2,) and header[0] == list(METRICS).index("findings")
        width = _FINDING_COLUMNS if findings else _COLUMNS
        if (
            (header.shape, counts.shape[:-1], detections.shape[1:]) != ((2,), (3,), (width,))
            or not all(x.dtype.kind in "iuf" and (np.isfinite(x) & (x >= 0)).all() for x in parts)
            or header[0] >= len(METRICS)
            or (counts[2] > counts[:2]).any()
        ):
            raise InputError("the received scores are malformed")
        return Tally(list(METRICS)[int(header[0])], int(header[1]), counts, detections)

    def scores(self, classes: Sequence[str]) -> Scores:
        """The scores, overall and for each of `classes`."""
        true, predicted, correct = self.counts
        if not (smaller_sides(self) if self.task == "findings" else true).any():
            return Scores(METRICS[self.task], {}, dict.fromkeys(classes), self.images)
        accuracy = correct.sum() / true.sum()
        with np.errstate(invalid="ignore"):
            if self.task == "classification":
                each = correct / true
                overall = {"accuracy": accuracy, "balanced accuracy": each}
            elif self.task == "segmentation":
                each = correct / (true + predicted - correct)
                overall = {"mIoU": each, "Dice": 2 * each / (1 + each), "pixel accuracy": accuracy}
            elif self.task == "findings":
                rows = self.detections
                each = np.array(
                    [area_under_roc(*rows[rows[:, 0] == c, 1:].T) for c in range(len(true))]
                )
                overall = {METRICS[self.task]: each}
            else:
                rows = self.detections
                ap = np.array([_precision(rows[rows[:, 0] == c], n) for c, n in enumerate(true)])
                each = ap.mean(1)
                overall = {"mAP": each, "AP50": ap[:, 0], "AP75": ap[:, 5]}
        return Scores(
            METRICS[self.task],
            {name: float(np.nanmean(values)) for name, values in overall.items()},
            {c: None if np.isnan(x) else float(x) for c, x in zip(classes, each, strict=True)},
            self.images,
        )


def tally_labels(task: str, truth: np.ndarray, predicted: np.ndarray, num_classes: int) -> Tally:
    """Count a batch of class indices or masks. Entries with a negative truth are ignored."""
    images, scored = len(truth), truth >= 0
    truth, predicted = truth[scored], predicted[scored]
    rows = truth, predicted, truth[truth == predicted]
    return Tally(task, images, np.stack([np.bincount(x, minlength=num_classes) for x in rows]))


def tally_findings(truth: np.ndarray, probabilities: np.ndarray) -> Tally:
    """Count images by findings. The truth is 1 or 0, and negative where it is uncertain."""
    known, present = truth >= 0, truth > 0
    named = known & (probabilities >= 0.5)
    rows = np.column_stack([known.nonzero()[1], probabilities[known], present[known]])
    counts = np.stack([x.sum(0) for x in (present, named, present & named)])
    return Tally("findings", len(truth), counts, rows.astype(np.float32))


def smaller_sides(tally: Tally) -> np.ndarray:
    """For each finding, the number of images with it or of those without it, whichever is less."""
    present = tally.counts[0]
    known = np.bincount(tally.detections[:, 0].astype(int), minlength=len(present))
    return np.minimum(present, known[: len(present)] - present).clip(0)


def area_under_roc(probabilities: np.ndarray, present: np.ndarray) -> float:
    """The area under the ROC curve: the share of pairs in the right order, with ties as halves."""
    positive, negative = probabilities[present > 0], np.sort(probabilities[present == 0])
    if not (pairs := len(positive) * len(negative)):
        return np.nan
    below, up_to = (np.searchsorted(negative, positive, side).sum() for side in ("left", "right"))
    return (below + up_to) / (2 * pairs)


def tally_boxes(truth: np.ndarray, found: np.ndarray, num_classes: int) -> Tally:
    """Match one image's detections by COCO's rules.

    Args:
        truth: rows of x0, y0, x1, y1, class, and 1 for a crowd.
        found: rows of x0, y0, x1, y1, class, confidence.
        num_classes: classes are 0 to `num_classes` - 1.
    """
    found = found[np.argsort(-found[:, 5], kind="stable")]
    rows = [np.zeros((0, _COLUMNS))]
    for label in np.unique(found[:, 4]):
        best = found[found[:, 4] == label][:_MAX_DETECTIONS]
        rows.append(np.hstack([best[:, 4:], _match(truth[truth[:, 4] == label], best)]))
    counts = np.zeros((3, num_classes), np.int64)
    counts[0] = np.bincount(truth[truth[:, 5] == 0, 4].astype(int), minlength=num_classes)
    return Tally("detection", 1, counts, np.concatenate(rows, dtype=np.float32))


def _match(truth: np.ndarray, found: np.ndarray) -> np.ndarray:
    """Each detection, best first, takes the free box that it overlaps most."""
    truth = truth[::-1]  # COCO gives a tie to the later box
    a, b, crowd = found[:, None, :4], truth[None, :, :4], truth[:, 5] > 0
    sides = np.minimum(a[..., 2:], b[..., 2:]) - np.maximum(a[..., :2], b[..., :2])
    shared = sides.clip(0).prod(-1)
    area_a, area_b = ((x[..., 2:] - x[..., :2]).prod(-1) for x in (a, b))
    iou = shared / np.where(crowd, area_a, area_a + area_b - shared).clip(1e-12)
    in_crowd = iou[:, crowd].max(1, initial=0)[:, None] >= _THRESHOLDS
    outcomes = np.where(in_crowd, _IGNORED, _MISS)
    free = np.tile(~crowd, (len(_THRESHOLDS), 1))
    for i in np.flatnonzero(iou.max(1, initial=0) >= _THRESHOLDS[0]):
        overlap = iou[i] * free
        hit = overlap.max(1) >= _THRESHOLDS
        outcomes[i, hit] = _HIT
        free[hit, overlap.argmax(1)[hit]] = False
    return outcomes


def _precision(detections: np.ndarray, num_true: int) -> list[float]:
    """One class's average precision over 101 recalls, at each IoU threshold."""
    if not num_true:
        return [np.nan] * len(_THRESHOLDS)
    averages = []
    for outcomes in detections[np.argsort(-detections[:, 1], kind="stable"), 2:].T:
        hits = np.cumsum(outcomes[outcomes != _IGNORED] == _HIT)
        precision = np.append(hits / np.arange(1, len(hits) + 1), 0)
        envelope = np.maximum.accumulate(precision[::-1])[::-1]
        averages.append(envelope[np.searchsorted(hits / num_true, _RECALLS)].mean())
    return averages
