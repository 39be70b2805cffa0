"""Training from secure sums alone. It gives the model of `fitting`, and no image's value leaves.

Shapes: N images, C classes, M members, Q pairs of a member and a shrinkage, P mixtures of those.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from thinwire._base.progress import Progress, silent
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.sums import Reachable, Sums, TooFewSitesError, Total
from thinwire.federated.privacy.terms import Terms
from thinwire.skin import calibration, detector, heads, histograms
from thinwire.skin.clinic import Clinic, census
from thinwire.skin.fields import declared, subject_of
from thinwire.skin.fitting import (
    FAMILIAR,
    Blend,
    Fit,
    check_validation,
    teams_of,
    with_tiny_offsets,
)
from thinwire.skin.folds import NUM_FOLDS, TEST
from thinwire.skin.settings import Member


class Summands:
    """A clinic's side. Each method is a step of `fields`, and gives the clinic's exact values."""

    def __init__(self, clinic: Clinic):
        self.clinic = clinic
        self._held: tuple[Tensor, Tensor, Tensor] | None = None
        self._measured: tuple[Any, dict[str, Tensor]] = None, {}

    def answer(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """The values for a request of `Totals`, whose step the gate has checked."""
        if "folds" in request:
            reply = self.clinic.validate(**request["folds"])
            rows = heads.scorable(reply["logits"][0][0], reply["labels"])
            logits_QNC = torch.cat(reply["logits"])[:, rows]
            self._held = logits_QNC, reply["labels"][rows], reply["distances"]
        step, arguments = request["step"], dict(request["arguments"])
        unit = arguments.pop("unit", None)
        kept, self._measured = self._measured, (None, {})
        values = kept[1] if kept[0] == (step, repr(arguments)) else getattr(self, step)(**arguments)
        if unit:
            values = {name: x / unit for name, x in values.items()}
        return values | {"subject": subject_of(step)}

    @property
    def held(self) -> tuple[Tensor, Tensor, Tensor]:
        """The held-out images' logits (Q × N × C), classes and distances, which stay here."""
        if self._held is None:
            raise RefusalError(Kind.BEHIND)
        return self._held

    def census(self) -> dict[str, Tensor]:
        """Training images by class; then those that are marked, and those without a patient."""
        own = census(self.clinic.cases)
        counts = [own["train"].get(name, 0) for name in self.clinic.classes]
        unnamed = sum(
            not case.record.has_patient for case in self.clinic.cases if case.fold != TEST
        )
        return {"counts": torch.tensor([*counts, own["annotated"], unnamed])}

    def test_census(self) -> dict[str, Tensor]:
        """Test images by class."""
        own = census(self.clinic.cases)["test"]
        return {"counts": torch.tensor([own.get(name, 0) for name in self.clinic.classes])}

    def largest(self, of: str, **arguments: Any) -> dict[str, Tensor]:
        """The largest value of a later step, which keeps the values for it."""
        values = {"detector": self.detector, "moments": self.moments}[of](**arguments)
        self._measured = (of, repr(arguments)), values
        return {"sum": torch.stack([x.abs().max() for x in values.values()]).max()[None]}

    def detector(self, width: int) -> dict[str, Tensor]:
        """See `Clinic.detector_sums`. A clinic without boxes sends zeros of the same shape."""
        return {"sums": self.clinic.detector_sums() + torch.zeros(width, width + 1).double()}

    def moments(self, member: int) -> dict[str, Tensor]:
        """See `heads.fold_products`."""
        c = self.clinic
        found = heads.fold_products(c.encoded[1][member], c.labels, c.folds, len(c.classes))
        return dict(zip(("counts", "sums", "products"), found, strict=True))

    def held_out(self) -> dict[str, Tensor]:
        """Histograms of the held-out images' classes and distances."""
        _, labels, distances = self.held
        counts = labels.bincount(minlength=len(self.clinic.classes))
        return {"labels": counts, "distances": histograms.distance_histogram(distances)}

    def spreads(self, mixtures: Tensor) -> dict[str, Tensor]:
        """See `calibration.spread_sum`."""
        return {"sums": torch.stack([calibration.spread_sum(self._mixed(x)) for x in mixtures])}

    def losses(
        self,
        mixtures: Tensor,
        counts: Tensor,
        size: float,
        spreads: Tensor,
        points: Tensor,
        weights: Tensor | None = None,
    ) -> dict[str, Tensor]:
        """See `calibration.loss_sums`."""
        _, labels, _ = self.held
        sums = [
            calibration.loss_sums(
                self._mixed(x), labels, counts, size, float(spread), point, weights
            )
            for x, spread, point in zip(mixtures, spreads, points, strict=True)
        ]
        return {"sums": torch.stack(sums)}

    def validate(self, blends: Sequence[Any], picked: Tensor, counts: Tensor) -> dict[str, Tensor]:
        """See `histograms.class_histograms`. `picked` numbers each member's logits among all."""
        logits, labels, _ = self.held
        return histograms.class_histograms(_blends(blends), logits[picked], labels, counts)

    def test(
        self, blends: Sequence[Any], counts: Tensor, limit: float, **model: Any
    ) -> dict[str, Tensor]:
        """The histograms and further counts of the test images. The last blend is the ensemble."""
        reply, own = self.clinic.test(**model), _blends(blends)
        found = histograms.class_histograms(own, reply["logits"], reply["labels"], counts)
        return found | histograms.further_counts(own[-1], reply, counts, limit)

    def variances(
        self, blends: Sequence[Any], counts: Tensor, totals: Sequence[Tensor], **model: Any
    ) -> dict[str, Tensor]:
        """See `histograms.squared_influences`."""
        reply = self.clinic.test(**model)
        return {"sums": histograms.squared_influences(_blends(blends), reply, counts, *totals)}

    def _mixed(self, mixture_Q: Tensor) -> Tensor:
        used = mixture_Q != 0
        return torch.tensordot(mixture_Q[used], self.held[0][used], 1)


def _blends(pairs: Sequence[Any]) -> list[Blend]:
    return [Blend(*pair) for pair in pairs]


class Totals:
    """The server's side: sums over all clinics, or an error that names those that are missing.

    Args:
        sites: the clinics.
        names: those to ask.
        terms: of the run.
        wait: seconds for each round trip.
        fewest: clinics that a sum needs; by default all.
        file: see `Sums`.

    Attributes:
        names: the clinics that are asked for the next sum.
        common: goes with every request.
        count: the sums so far.
    """

    def __init__(
        self,
        sites: Reachable,
        names: Sequence[str],
        terms: Terms,
        wait: float,
        fewest: int = 0,
        file: Path | None = None,
    ):
        self._sums = Sums(sites, terms, declared(terms), fewest or len(names), file)
        self.names, self._wait, self._folds = list(names), wait, {}
        self.common: dict[str, Any] = {}
        self.count = 0

    def __call__(self, step: str, **arguments: Any) -> dict[str, Tensor]:
        """The total of a step. With `folds`, the clinics first score their held-out images."""
        return self.take(step, **arguments).values

    def take(self, step: str, **arguments: Any) -> Total:
        """That total, with the clinics that are in it."""
        if new := "folds" in arguments:
            self._folds = {"folds": arguments.pop("folds")}
        request = {"step": step, "arguments": arguments, **self.common}
        self.count += 1

        def with_folds(name: str, sites: Sequence[str], attempt: int) -> dict[str, Any]:
            # A restart makes a clinic forget those scores, and the sum is then attempted again.
            return request | self._folds if new or attempt else request

        return self._sums.total(f"sum {self.count}", with_folds, self.names, self._wait)

    def precisely(self, step: str, **arguments: Any) -> dict[str, Tensor]:
        """A total that is as exact as float64, although backbones' features differ in scale."""
        largest = float(self("largest", of=step, **arguments)["sum"])
        unit = 2.0 ** math.ceil(math.log2(largest + 1))
        return {name: x * unit for name, x in self(step, unit=unit, **arguments).items()}


def count_images(total: Totals, classes: Sequence[str]) -> dict[str, Any]:
    """The `census` of all clinics, with the number of images that name no patient.

    "withheld" lists the clinics that keep their test counts; with any, "test" is empty.
    """
    *train, annotated, unnamed = total("census")["counts"].long().tolist()
    try:
        test, withheld = total("test_census")["counts"].long().tolist(), []
    except TooFewSitesError as error:
        if not {*error.left_out.values()} <= {Kind.WITHHELD, Kind.CLEAR}:
            raise
        test, withheld = [0] * len(classes), sorted(error.left_out)
        total.count -= 1
    by_class = {
        split: {name: n for name, n in zip(classes, own, strict=True) if n}
        for split, own in (("train", train), ("test", test))
    }
    return by_class | {"annotated": annotated, "no_patient": unnamed, "withheld": withheld}


def fit_detector(total: Totals, channels: Sequence[int]) -> Tensor:
    """`channels` are those of the detector's backbone."""
    width = detector.num_inputs(channels)
    return detector.solve(total.precisely("detector", width=width)["sums"])


def fit_heads(
    total: Totals, members: Sequence[Member], progress: Progress = silent
) -> tuple[Fit, Tensor]:
    """A `Fit` without validation logits, and the number of each member's logits among all Q."""
    moments, candidates = [], []
    for i in range(len(members)):
        moments.append(heads.Moments.of(*total.precisely("moments", member=i).values()))
        by_fold = [moments[i].heads(fold, shrink_means=True) for fold in range(NUM_FOLDS)]
        candidates.append(torch.stack(by_fold))
        progress("Fitting the heads", i + 1, len(members))
    gaussians = torch.stack([moments[0].gaussian(fold) for fold in range(NUM_FOLDS)])
    held = total("held_out", folds={"candidates": candidates, "gaussians": gaussians})
    check_validation(int(held["labels"].count_nonzero()))
    counts = moments[0].counts_FC.sum(0)
    say = calibration.class_weights(counts, held["labels"])
    size = float((say * held["labels"]).sum())

    def calibrate(mixtures_PQ: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        def sums_at(spreads: Tensor, points: Tensor) -> Tensor:
            at = {"counts": say * counts, "size": size, "spreads": spreads, "points": points}
            return total("losses", mixtures=mixtures_PQ, weights=say, **at)["sums"]

        spreads = total("spreads", mixtures=mixtures_PQ)["sums"]
        return calibration.solve(sums_at, spreads, size, len(counts))

    options = len(heads.SHRINKAGES)
    every_QQ, each_MM = torch.eye(len(members) * options), torch.eye(len(members))
    scales, offsets, losses = calibrate(every_QQ)
    best = losses.view(-1, options).argmin(1)
    picked = options * torch.arange(len(members)) + best
    blends = {
        str(member): Blend(float(scales[q]) * each_MM[i], offsets[q])
        for (i, member), q in zip(enumerate(members), picked, strict=True)
    }
    progress("Calibrating", 1, 2)
    teams = teams_of(members, blends)
    scales, offsets, _ = calibrate(torch.stack(list(teams.values())) @ every_QQ[picked])
    for name, scale, own in zip(teams, scales.tolist(), offsets, strict=True):
        blends[name] = Blend(scale * teams[name], own)
    num_held = int(held["labels"].sum())

    def sums_of_all(weights_PM: Tensor, points: Tensor) -> Tensor:
        at = {"counts": counts, "weights": torch.ones_like(counts), "size": float(num_held)}
        at["spreads"] = torch.ones(len(points))
        return total("losses", mixtures=weights_PM @ every_QQ[picked], points=points, **at)["sums"]

    blends = with_tiny_offsets(blends, 1 - say, num_held, sums_of_all)
    progress("Calibrating", 2, 2)
    final = [
        own.heads(None, shrink_means=True)[i].clone()
        for own, i in zip(moments, best.tolist(), strict=True)
    ]
    limit = histograms.distance_quantile(held["distances"], FAMILIAR)
    nothing = torch.zeros(0)
    return Fit(final, blends, counts, moments[0].gaussian(None), limit, nothing, nothing), picked


def evaluate(total: Totals, fit: Fit, picked: Tensor) -> dict[str, Any]:
    """The report's figures, from three sums."""
    blends = list(fit.blends.values())
    model = {"final": fit.heads, "gaussian": fit.gaussian, "counts": fit.counts}
    validation = total("validate", blends=blends, picked=picked, counts=fit.counts)
    test = total("test", blends=blends, limit=fit.limit, **model)

    def variances_of(numbers: list[int]) -> Tensor:
        totals = [test[key][numbers].int() for key in ("histograms", "hits")]
        own = [blends[i] for i in numbers]
        return total("variances", blends=own, totals=totals, **model)["sums"]

    return histograms.evaluate(fit, validation, test, variances_of)
