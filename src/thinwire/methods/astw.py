"""Federated averaging with rare uploads of deep layers, and weights that fade with age."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import ClassVar

import torch

from thinwire.errors import InputError
from thinwire.gossip.steps import spend_passes
from thinwire.methods.averaging import Mean
from thinwire.methods.base import Method, Paper, Traits, Tuned
from thinwire.methods.fedavg import FedAvg, data_sizes, run_rounds
from thinwire.methods.ranges import check_at_least
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class ASTW(Method):
    """FedAvg that uploads the deep layers in some rounds only, and averages old uploads too.

    Rank 0 is the server and a worker, and keeps every worker's last upload. Downloads are whole.
    The rounds with deep layers open each loop, where the paper has them close it, so that a short
    run trains those layers too. Batch-norm statistics are the mean of the round's workers.

    Update rule, for the shallow and the deep layers separately: `x ← Σ_k w_k · x_k / Σ_k w_k`
    with `w_k = n_k · a^−(t − t_k)`, x_k being worker k's upload of round t_k and n_k its weight
    in `fedavg`.

    Args:
        every: local steps in a round, at least 1.
        fraction: of the workers that are chosen for a round, in (0, 1]; at least one is.
        fade: a, at least 1.
        loop: rounds after which the pattern repeats.
        deep: rounds of a loop that upload all layers, 1 to `loop`.
        shallow: share of the model's parameter tensors, counted from the first, that every round
            uploads; in (0, 1].

    Example:
        >>> ASTW(every=10, loop=15, deep=5).period
        150
    """

    every: int = 8
    fraction: float = 1.0
    fade: float = math.e / 2
    loop: int = 15
    deep: int = 5
    shallow: float = 0.5

    paper: ClassVar[Paper | None] = Paper(
        authors="Chen, Sun and Jin",
        title="Communication-Efficient Federated Deep Learning with Layerwise Asynchronous Model "
        "Update and Temporally Weighted Aggregation",
        venue="IEEE Transactions on Neural Networks and Learning Systems",
        year=2020,
        url="https://arxiv.org/abs/1903.07424",
    )
    traits: ClassVar[Traits] = replace(
        FedAvg.traits, traffic="as fedavg; deep layers go up in `deep` of `loop` rounds"
    )
    proposed: ClassVar[bool] = FedAvg.proposed
    weighs_by_data: ClassVar[bool] = True

    tuned: ClassVar[Tuned] = {"digits": {"": {"method.every": 2}}}

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every * self.loop

    def __post_init__(self) -> None:
        check_at_least(1, every=self.every, fade=self.fade, deep=self.deep)
        check_at_least(self.deep, loop=self.loop)
        for key, value in (("fraction", self.fraction), ("shallow", self.shallow)):
            if not 0 < value <= 1:
                raise InputError(f"{key} = {value}: it must be above 0 and at most 1")

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        run_rounds(w, self.every, self.fraction, _Layerwise(w, self))


class _Layerwise:
    """Rank 0 keeps each last upload, with the rounds of its shallow and deep part; −1 is never."""

    def __init__(self, w: Worker, method: ASTW):
        self._w, self._method = w, method
        self._cut = w.layers[math.ceil(method.shallow * len(w.layers)) - 1].stop
        kept = range(0 if w.rank else w.size)
        self._models = [w.remember_model(f"upload_{i}") for i in kept]
        self._rounds = [
            w.remember(f"rounds_{i}", torch.tensor([[-1], [-1]], device="cpu"), "alike")
            for i in kept
        ]

    def apply(self, gradient_P: torch.Tensor) -> None:
        self._w.apply(gradient_P)

    def select(self, number: int) -> torch.Tensor:
        deep = number % self._method.loop < self._method.deep
        return self._w.params if deep else self._w.params[: self._cut]

    def merge(self, number: int, uploads: Iterable[tuple[int, torch.Tensor]]) -> None:
        w, sizes = self._w, data_sizes(self._w)
        for rank, x in uploads:
            self._models[rank][: len(x)].copy_(x)
            self._rounds[rank][: 2 if len(x) == len(w.params) else 1] = number
        parts = slice(self._cut), slice(self._cut, None)
        for part, rounds in zip(parts, torch.cat(self._rounds, 1).tolist(), strict=True):
            mean, newest = Mean(), max(rounds)
            for model, size, sent in zip(self._models, sizes, rounds, strict=True):
                if sent >= 0:
                    mean.add([model[part]], size * self._method.fade ** (sent - newest))
            if mean.weight:  # none where a run resumes without the ranks that had uploaded
                w.params[part] = mean.result()[0]
        spend_passes(w, 3 * w.size)
