"""The lesion detector: a ridge regression from a backbone's feature maps to the lesion's mask.

It is linear, so clinics fit it exactly by adding two sums. It also overfits little, so the
classifiers train on crops as imperfect as those they will meet.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from scipy import ndimage
from torch import Tensor
from torch.nn import functional as F

from thinwire.skin.folds import Case
from thinwire.vision.decode import IGNORE, load_mask
from thinwire.vision.images import Record

Corners = tuple[float, float, float, float]
"""x0, y0, x1, y1 as fractions of the upright image."""

GRID = 16
_FINE = 64
_MASK = 256
_CELLS = 64  # sampled from each image; neighbouring cells add little
_MIN_PEAK = 0.2
_MAX_BOXES = 3


def annotated(record: Record) -> bool:
    """Whether a lesion is marked. A diagnosed image without a box isn't taken for healthy skin."""
    return record.mask is not None or bool(record.boxes)


def _mask(record: Record) -> np.ndarray:
    if record.mask is not None:
        values = load_mask(record, _MASK)
        return (values > 0) & (values != IGNORE)
    mask = np.zeros((_MASK, _MASK), bool)
    for box in true_boxes(record):
        x0, y0, x1, y1 = (round(value * _MASK) for value in box)
        mask[y0:y1, x0:x1] = True
    return mask


def _extents(regions: np.ndarray) -> list[Corners]:
    side = len(regions)
    return [
        (x.start / side, y.start / side, x.stop / side, y.stop / side)
        for y, x in ndimage.find_objects(regions)
    ]


def _regions(mask: np.ndarray) -> np.ndarray:
    regions = np.empty(mask.shape, np.int32)
    ndimage.label(mask, output=regions)
    return regions


def true_boxes(record: Record) -> list[Corners]:
    """The record's boxes, else those of its mask's regions."""
    if record.boxes or record.mask is None:
        return [box[:4] for box in record.boxes or ()]
    return _extents(_regions(_mask(record)))


def _cells(maps: Sequence[Tensor]) -> Tensor:
    """Images × cells × inputs: features, their local mean, distance from the centre, and 1."""
    stacked = torch.cat([F.interpolate(x, GRID, mode="bilinear") for x in maps], 1)
    stacked = stacked.contiguous(memory_format=torch.channels_last)
    around = F.avg_pool2d(stacked, 5, 1, 2, count_include_pad=False)
    axis = torch.linspace(-1, 1, GRID)
    radius = torch.hypot(axis[:, None], axis)
    place = torch.stack([radius**power for power in (2, 1, 0)]).expand(len(stacked), -1, -1, -1)
    return torch.cat([x.flatten(2).mT for x in (stacked, around, place)], 2)


def sums(maps: Sequence[Tensor], cases: Sequence[Case]) -> Tensor:
    """X'[X y] of the regression for these annotated images."""
    rows = []
    for cells, case in zip(_cells(maps), cases, strict=True):
        target = F.adaptive_avg_pool2d(torch.from_numpy(_mask(case.record))[None].float(), GRID)
        chosen = np.random.default_rng(case.seed).permutation(GRID**2)[:_CELLS]
        rows.append(torch.cat([cells, target.view(-1, 1)], 1)[chosen])
    both = torch.cat(rows).double()
    return both[:, :-1].T @ both


def num_inputs(channels: Sequence[int]) -> int:
    """The length of the weights, for a backbone whose stages have these channels."""
    return 2 * sum(min(count, 256) for count in channels[:3]) + 3


def solve(total: Tensor) -> Tensor:
    """The detector's weights from the total of `sums`."""
    gram = total[:, :-1]
    return torch.linalg.solve(gram + torch.diag(1e-3 * gram.diag() + 1e-9), total[:, -1]).float()


def _scores(maps: Sequence[Tensor], weights: Tensor) -> Tensor:
    """`_cells(maps) @ weights`, weighted first so that only two channels are resized."""
    parts = zip(maps, weights[:-3].view(2, -1).split([x.shape[1] for x in maps], 1), strict=True)
    both = [F.interpolate(F.conv2d(x, w[..., None, None]), GRID, mode="bilinear") for x, w in parts]
    own_and_around = torch.tensor([1.0, 0.0, 0.0, 1.0])
    return _cells([torch.stack(both).sum(0)]) @ torch.cat([own_and_around, weights[-3:]])


def detect(maps: Sequence[Tensor], weights: Tensor) -> list[list[Corners]]:
    """Each image's lesions, largest first. Regions under half of the largest are ignored."""
    coarse = _scores(maps, weights).view(-1, 1, GRID, GRID)
    found = []
    for score in F.interpolate(coarse, _FINE, mode="bilinear")[:, 0].numpy():
        peak = min(score.max(), 1.0)
        regions = _regions((score > peak / 2) & (peak >= _MIN_PEAK))
        mass, boxes = np.bincount(regions.ravel(), score.ravel())[1:], _extents(regions)
        found.append([boxes[i] for i in np.argsort(-mass)[:_MAX_BOXES] if mass[i] > mass.max() / 2])
    return found


def box_iou(found: Sequence[Corners], truth: Sequence[Corners]) -> float:
    """IoU of the first box found with the true box that it fits best; 0 without a box."""
    from torchvision import ops

    if not (found and truth):
        return 0.0
    return float(ops.box_iou(torch.tensor(found[:1]), torch.tensor(truth)).max())
