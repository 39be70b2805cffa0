"""The server's side of training. It sees only what clinics answer, and never asks for test data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from thinwire._base.progress import Progress, silent
from thinwire.errors import InputError
from thinwire.skin import detector, heads
from thinwire.skin.calibration import (
    calibrate,
    calibrate_by_lbfgs,
    class_weights,
    loss_sums,
    solve_tiny,
)
from thinwire.skin.clinic import Clinic
from thinwire.skin.folds import NUM_FOLDS
from thinwire.skin.settings import Member
from thinwire.vision._answers import divisors_of

Ask = Callable[..., Iterable[Any]]
"""Calls the named method of every `Clinic` with keyword arguments, and gives their replies."""

FAMILIAR = 0.99  # of held-out training images get no warning
_MAX_CLASSES = 1000


class TooFewError(InputError):
    """The images don't suffice to validate a classifier."""


class Blend(NamedTuple):
    """A calibrated combination of the members' logits."""

    weights: Tensor
    offsets: Tensor

    def probabilities(self, logits: Tensor, counts: Tensor) -> Tensor:
        """From members × images × classes, for classes as common as `counts` says."""
        mixed = torch.tensordot(self.weights, logits, 1) + self.offsets
        return (mixed.double() + counts.log()).softmax(1)


def divisors(counts: Tensor) -> Tensor:
    """What the balanced rule divides each class's probability by."""
    return counts.new_tensor(divisors_of(counts.tolist()))


@dataclass(frozen=True)
class Fit:
    """Heads and novelty check, with the validation `logits` and `labels` that chose them.

    `blends` has each member by name, "whole" and "crop" if both views exist, and "ensemble".
    `logits` and `labels` are empty where they stayed at the clinics, and `gaussian` where a
    privacy budget left the novelty check out.
    """

    heads: Sequence[heads.Head]
    blends: dict[str, Blend]
    counts: Tensor
    gaussian: Tensor
    limit: float
    logits: Tensor
    labels: Tensor

    @property
    def has_hidden_layers(self) -> bool:
        """Whether the heads are more than linear."""
        return any(isinstance(head, heads.MixedHead) for head in self.heads)


def ask_locally(clinic: Clinic) -> Ask:
    """Central training."""
    return lambda step, **arguments: [getattr(clinic, step)(**arguments)]


def pooled(censuses: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """The census of several clinics together."""
    total: dict[str, Any] = {"train": Counter(), "test": Counter(), "annotated": 0}
    for own in censuses:
        total["train"].update(own["train"])
        total["test"].update(own["test"])
        total["annotated"] += own["annotated"]
    return total


def classes_of(census: dict[str, Any]) -> list[str]:
    """The class names, after checking that there is something to learn."""
    classes = sorted({*census["train"], *census["test"]})
    if len(classes) > _MAX_CLASSES:
        raise InputError(f"{len(classes):,} classes, over the limit of {_MAX_CLASSES:,}")
    if sum(count > 1 for count in census["train"].values()) < 2:
        found = ", ".join(f"{name}: {n}" for name, n in Counter(census["train"]).most_common(5))
        raise InputError(f"training needs two classes with two or more images each; found {found}")
    if not census["test"]:
        raise InputError("too few patients or distinct images to hold out a test set; add more")
    return classes


def fit_detector(ask: Ask) -> Tensor:
    """One round."""
    return detector.solve(sum(ask("detector_sums"), torch.zeros(1)))


def check_validation(num_classes: int) -> None:
    """Raise `TooFewError` unless the held-out images that can be scored show two classes."""
    if num_classes < 2:
        raise TooFewError(
            "too few independent images to validate a model: two classes need images from several "
            "patients or lesions that are not near-duplicates of each other"
        )


def teams_of(
    members: Sequence[Member], blends: Mapping[str, Blend], frozen: int = 0
) -> dict[str, Tensor]:
    """The mean weights of the calibrated members: of each view if there are two, and of all.

    The first `frozen` members together weigh as much as the others, which are fine-tuned.
    """

    def mean(team: Sequence[Member]) -> Tensor:
        kinds = [[m for m in part if m in team] for part in (members[:frozen], members[frozen:])]
        weights = [torch.stack([blends[str(m)].weights for m in kind]) for kind in kinds if kind]
        return torch.stack([each.mean(0) for each in weights]).mean(0)

    views = {view: [m for m in members if m.view == view] for view in ("whole", "crop")}
    return {
        name: mean(team)
        for name, team in {**(views if views["crop"] else {}), "ensemble": members}.items()
    }


def with_tiny_offsets(
    blends: dict[str, Blend], tiny: Tensor, size: int, sums_at: Callable[[Tensor, Tensor], Tensor]
) -> dict[str, Blend]:
    """The blends, calibrated also for the tiny classes.

    `tiny` is 1 minus the `class_weights`.
    `sums_at(weights, points)` gives each blend's `loss_sums` on all `size` held-out images.
    """
    if not tiny.any():
        return blends
    weights, offsets = (torch.stack(part) for part in zip(*blends.values(), strict=True))
    offsets = solve_tiny(partial(sums_at, weights), offsets, tiny, size)
    return {name: Blend(weights[i].clone(), offsets[i].clone()) for i, name in enumerate(blends)}


Calibration = tuple[float, Tensor, float]
"""The scale, the offsets, and the log loss with both."""


class Calibrator:
    """Calibrates the logits of held-out images with these labels, which are all in one place."""

    def __init__(
        self, labels: Tensor, counts: Tensor, solver: Callable[..., Calibration] = calibrate
    ):
        self._labels, self._counts, self._solver = labels, counts, solver
        self._say = class_weights(counts, labels.bincount(minlength=len(counts)))

    def __call__(self, logits: Tensor) -> Calibration:
        rows = self._say[self._labels] > 0
        return self._solver(logits[rows], self._labels[rows], self._say * self._counts, self._say)

    def blends(
        self,
        members: Sequence[Member],
        logits: Tensor,
        calibrations: Sequence[Calibration],
        frozen: int = 0,
    ) -> dict[str, Blend]:
        """`Fit.blends`, from each member's logits and calibration. `frozen` is as in `teams_of`."""
        labels, counts = self._labels, self._counts
        blends = {
            str(members[i]): Blend(scale * torch.eye(len(members))[i], offsets)
            for i, (scale, offsets, _) in enumerate(calibrations)
        }
        for name, weights in teams_of(members, blends, frozen).items():
            scale, offsets, _ = self(torch.tensordot(weights, logits, 1))
            blends[name] = Blend(scale * weights, offsets)

        def sums_at(weights: Tensor, points: Tensor) -> Tensor:
            pairs = zip(torch.tensordot(weights, logits, 1), points, strict=True)
            sums = [loss_sums(x, labels, counts, len(labels), 1, at) for x, at in pairs]
            return torch.stack(sums)

        return with_tiny_offsets(blends, 1 - self._say, len(labels), sums_at)


def fit_heads(
    ask: Ask,
    members: Sequence[Member],
    progress: Progress = silent,
    *,
    fine_tuned: bool = False,
    frozen: int = 0,
    shrink_means: bool = True,
) -> Fit:
    """Two rounds: sums, then validation. Fine-tuned backbones have seen all folds but fold 0.

    With `fine_tuned`, the first `frozen` members are not, and their heads learn from fold 0 too.
    A training that an earlier version began ends without `shrink_means`, as it would have.
    """
    moments = [heads.Moments() for _ in members]
    for reply in ask("head_sums"):
        for total, own in zip(moments, reply, strict=True):
            total.add(*own)
    folds, last = (range(1), 0) if fine_tuned else (range(NUM_FOLDS), None)
    candidates = []
    for total in moments:
        candidates.append(torch.stack([total.heads(fold, shrink_means) for fold in folds]))
        progress("Fitting the heads", len(candidates), len(members))
    gaussians = torch.stack([moments[0].gaussian(fold) for fold in folds])
    replies = list(ask("validate", candidates=candidates, gaussians=gaussians))
    labels, distances = (torch.cat([r[key] for r in replies]) for key in ("labels", "distances"))
    rows = heads.scorable(torch.cat([reply["logits"][0][0] for reply in replies]), labels)
    labels, counts = labels[rows], moments[0].counts_FC.sum(0)
    check_validation(len(labels.unique()))
    calibrator = Calibrator(labels, counts, calibrate_by_lbfgs if fine_tuned else calibrate)
    final, chosen, calibrations = [], [], []
    for i in range(len(members)):
        options = torch.cat([reply["logits"][i] for reply in replies], 1)[:, rows]
        tried = [calibrator(option) for option in options]
        best = int(torch.tensor([loss for _, _, loss in tried]).argmin())
        calibrations.append(tried[best])
        final.append(moments[i].heads(None if i < frozen else last, shrink_means)[best].clone())
        chosen.append(options[best].clone())
        progress("Calibrating", i + 1, len(members))
    logits = torch.stack(chosen)
    blends = calibrator.blends(members, logits, calibrations, frozen)
    limit = float(distances.quantile(FAMILIAR, interpolation="higher"))
    return Fit(
        final, blends, counts, moments[0].gaussian(None if frozen else last), limit, logits, labels
    )
