"""A site's `Tally` as arrays of one shape at all sites, which a secure sum can add."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from thinwire.federated.privacy.gate import Field
from thinwire.federated.privacy.masks import FixedPoint
from thinwire.vision.metrics import Tally

FIELDS = {
    "counts": Field(
        "the number of test images, and of true, predicted and correct answers by class",
        summed=FixedPoint(64, 1),
    ),
    "detections": Field(
        "with boxes or findings, histograms of the answers' confidences and outcomes",
        summed=FixedPoint(32, 1),
    ),
}

_BINS = 1000
_HIT, _IGNORED = 1, 2  # the outcomes in a tally's rows; 0 is a miss

_MAX_LOGIT, _LOGIT_BINS, _MAX_CELLS = 12, 2**16, 2**20
"""A finding's probabilities are counted by their logits, since those of a rare one are all small.
An AUC is then off by at most half of the share of its pairs that fall into one bin."""


def summable(tally: Tally) -> dict[str, np.ndarray]:
    """The `FIELDS`. Detections are counted by class and confidence: all, hits, and ignored ones."""
    rows, num_classes = tally.detections, tally.counts.shape[1]
    counts = np.append(tally.images, tally.counts)
    if tally.task == "findings":
        return {"counts": counts, "detections": _finding_cells(rows, num_classes)}
    outcomes = np.hstack([np.ones((len(rows), 1)), rows[:, 2:] == _HIT, rows[:, 2:] == _IGNORED])
    cells = np.zeros((num_classes * _BINS * (tally.task == "detection"), outcomes.shape[1]))
    bins = (rows[:, 1] * _BINS).astype(int).clip(0, _BINS - 1)
    np.add.at(cells, rows[:, 0].astype(int) * _BINS + bins, outcomes)
    return {"counts": counts, "detections": cells}


def _finding_cells(rows: np.ndarray, num_classes: int) -> np.ndarray:
    """The images by finding, by bin of its logit, and by whether the finding is present."""
    num_bins = min(_LOGIT_BINS, _MAX_CELLS // num_classes)
    classes, probabilities, present = rows.astype(np.float64).T
    logits = torch.from_numpy(probabilities).logit(1e-9).numpy()
    bins = ((logits / _MAX_LOGIT + 1) / 2 * num_bins).astype(int).clip(0, num_bins - 1)
    cells = np.zeros((num_classes, num_bins, 2))
    np.add.at(cells, (classes.astype(int), bins, present.astype(int)), 1)
    return cells


def _finding_rows(cells: np.ndarray) -> np.ndarray:
    classes, bins, present = places = cells.nonzero()
    logits = (2 * (bins + 0.5) / cells.shape[1] - 1) * _MAX_LOGIT
    rows = np.column_stack([classes, 1 / (1 + np.exp(-logits)), present])
    return rows.repeat(cells[places], 0)


def tally_of(task: str, total: Mapping[str, torch.Tensor]) -> Tally:
    """The tally of a sum of `summable`. Detections in one bin count as equally confident."""
    counts, cells = (total[name].long().numpy() for name in FIELDS)
    if task == "findings":
        return Tally(task, int(counts[0]), counts[1:].reshape(3, -1), _finding_rows(cells))
    cell = np.repeat(np.arange(len(cells)), cells[:, 0])
    place = (np.arange(len(cell)) - np.searchsorted(cell, cell))[:, None]
    hits, ignored = np.split(cells[cell, 1:], 2, 1)
    scored = (cells[cell, :1] - ignored).clip(min=1)
    # Hits are spread evenly among the misses of their bin, which favours neither.
    hit = np.round((place + 1) * hits / scored) > np.round(place * hits / scored)
    outcomes = np.where(place >= cells[cell, :1] - ignored, _IGNORED, hit * _HIT)
    rows = np.column_stack([cell // _BINS, (cell % _BINS + 0.5) / _BINS, outcomes])
    return Tally(task, int(counts[0]), counts[1:].reshape(3, -1), rows.astype(np.float32))
