"""The steps of training that touch images. Central training is a federation of one clinic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from thinwire._base.progress import Progress, silent
from thinwire.skin import detector, heads
from thinwire.skin.encoders import Batch, Encoders, open_image
from thinwire.skin.folds import TEST, Case
from thinwire.vision.ahead import InOrder
from thinwire.vision.features import image_key

_BATCH = 16


def trains_detector(case: Case) -> bool:
    """The val split is kept back, since test sets often come without masks."""
    return case.fold != TEST and case.record.split != "val" and detector.annotated(case.record)


def census(cases: Sequence[Case]) -> dict[str, Any]:
    """Images by class for training and test, and how many can train the detector."""
    return {
        "train": dict(Counter(case.record.label for case in cases if case.fold != TEST)),
        "test": dict(Counter(case.record.label for case in cases if case.fold == TEST)),
        "annotated": sum(map(trains_detector, cases)),
    }


@dataclass(frozen=True)
class Clinic:
    """One site's images. `weights` are the detector's, once it is fitted."""

    cases: Sequence[Case]
    classes: Sequence[str]
    encoders: Encoders
    weights: Tensor | None = None
    progress: Progress = silent

    def _batches(self, stage: str, cases: Sequence[Case]) -> Iterator[tuple[slice, Batch]]:
        paths = [case.record.path for case in cases]
        images = InOrder(lambda i: open_image(cases[i].record), paths, _BATCH)
        for start in range(0, len(cases), _BATCH):
            rows = slice(start, start + _BATCH)
            own = [case.record for case in cases[rows]]
            keys = [image_key(record) for record in own]
            yield rows, Batch(len(own), lambda i, start=start: images.take(start + i), keys)
            self.progress(stage, start + len(own), len(cases))

    @cached_property
    def encoded(self) -> tuple[list[list[detector.Corners]], list[Tensor]]:
        """Every image's boxes, and every member's features."""
        widths = [2 * sum(backbone.channels) for backbone in self.encoders.backbones]
        boxes, features = [], [torch.empty(len(self.cases), width) for width in widths]
        for rows, batch in self._batches("Computing features", self.cases):
            found, vectors = self.encoders.encode(batch, self.weights)
            boxes += found
            for table, part in zip(features, vectors, strict=True):
                table[rows] = part
        return boxes, features

    @cached_property
    def labels(self) -> Tensor:
        """Every image's class number."""
        numbers = {name: i for i, name in enumerate(self.classes)}
        return torch.tensor([numbers[str(case.record.label)] for case in self.cases])

    @cached_property
    def folds(self) -> Tensor:
        """Every image's fold."""
        return torch.tensor([case.fold for case in self.cases])

    def boxes(self) -> list[list[detector.Corners]]:
        """Every image's boxes, without running the members."""
        batches = self._batches("Finding lesions", self.cases)
        only = Encoders([], [], self.encoders.for_detector, self.encoders.device)
        return [found for _, batch in batches for found in only.encode(batch, self.weights)[0]]

    def detector_sums(self) -> Tensor:
        """This clinic's part of the detector's regression; 0 without boxes or masks."""
        cases, total = list(filter(trains_detector, self.cases)), torch.zeros(1)
        for rows, batch in self._batches("Fitting the lesion detector", cases):
            total = total + detector.sums(self.encoders.detector_features(batch)[1:], cases[rows])
        return total

    def head_sums(self) -> list[list[Tensor]]:
        """Each member's `fold_sums`."""
        count = len(self.classes)
        return [heads.fold_sums(x, self.labels, self.folds, count) for x in self.encoded[1]]

    def validate(self, candidates: Sequence[Tensor], gaussians: Tensor) -> dict[str, Any]:
        """Score each fold with the heads and the Gaussian that were fitted without it."""
        features, held = self.encoded[1], [self.folds == f for f in range(len(gaussians))]
        return {
            "labels": torch.cat([self.labels[rows] for rows in held]),
            "logits": [
                torch.cat([heads.logits(x[rows], own[f]) for f, rows in enumerate(held)], 1)
                for x, own in zip(features, candidates, strict=True)
            ],
            "distances": torch.cat(
                [heads.distances(features[0][rows], gaussians[f]) for f, rows in enumerate(held)]
            ),
        }

    def test(self, final: Sequence[heads.Head], gaussian: Tensor) -> dict[str, Any]:
        """Score the test images, and the boxes of the images that the detector hasn't seen."""
        (boxes, features), rows = self.encoded, self.folds == TEST
        overlaps: dict[str, list[float]] = {"val": [], "test": []}
        for case, found in zip(self.cases, boxes, strict=True):
            unseen = self.weights is not None and not trains_detector(case)
            if unseen and (truth := detector.true_boxes(case.record)):
                split = "test" if case.fold == TEST else "val"
                overlaps[split].append(detector.box_iou(found, truth))
        groups = torch.tensor([case.group for case in self.cases])[rows]
        logits = [heads.logits(x[rows], head) for x, head in zip(features, final, strict=True)]
        return {
            "labels": self.labels[rows],
            "groups": groups.unique(return_inverse=True)[1],
            "logits": torch.stack(logits),
            "distances": heads.distances(features[0][rows], gaussian),
            "overlaps": overlaps,
            "no_box": sum(not found for found in boxes),
        }
