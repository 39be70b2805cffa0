"""Gradient coding: data-parallel workers whose gradients add up although some never answer.

The batch is cut into n parts and each worker computes the gradients of s + 1 of them, so it works
s + 1 times as much and any s workers may be lost. Nothing is asked of the model or the optimizer.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import torch

from thinwire.coded.code import NotEnoughAnswersError
from thinwire.errors import InputError
from thinwire.seeds import seed_for

_SEARCHED = 32


@dataclass(frozen=True, eq=False, repr=False)
class GradientCode:
    """Who computes which parts of a batch, and how the sum of all is found from some answers.

    Args:
        weights: (n, n): worker i sends the sum over the parts j of `weights[i, j]` times the
            gradient of part j.
        s: workers that may be lost, any.
        exact: False where lost parts are replaced by the mean of the others.

    >>> code = cyclic_gradients(5, 2)
    >>> code.parts(4)
    [0, 1, 4]
    >>> gradients = torch.arange(10.0, dtype=torch.float64).view(5, 2)
    >>> answers = {i: code.combine(i, gradients[code.parts(i)]) for i in (0, 2, 3)}
    >>> torch.allclose(code.decode(answers), gradients.sum(0))
    True
    """

    weights: np.ndarray
    s: int
    exact: bool = True

    @property
    def n(self) -> int:
        """Workers, and parts of a batch."""
        return len(self.weights)

    def parts(self, worker: int) -> list[int]:
        """What a worker computes, rising."""
        return np.flatnonzero(self.weights[worker]).tolist()

    def combine(
        self, worker: int, gradients: Sequence[torch.Tensor] | torch.Tensor
    ) -> torch.Tensor:
        """What a worker sends: one vector.

        Args:
            worker: 0..n-1.
            gradients: of its `parts`, in their order, each a sum over samples.
        """
        parts = self.parts(worker)
        if len(gradients) != len(parts):
            raise InputError(f"worker {worker}: {len(gradients)} gradients for the parts {parts}")
        total = gradients[0] * float(self.weights[worker, parts[0]])
        for part, gradient in zip(parts[1:], gradients[1:], strict=True):
            total.add_(gradient, alpha=float(self.weights[worker, part]))
        return total

    def decode(self, answers: Mapping[int, torch.Tensor]) -> torch.Tensor:
        """The sum of the gradients of all parts.

        Args:
            answers: of any n - s workers or more, by worker.

        Raises:
            NotEnoughAnswersError: of too few.
        """
        there = tuple(sorted(answers))
        if not self.enough(there):
            missing = tuple(i for i in range(self.n) if i not in answers)
            raise NotEnoughAnswersError(
                f"need {self.n - self.s} gradients, have {len(there)} (workers {list(there)}); "
                f"workers {list(missing)} did not answer",
                there,
                missing,
            )
        total = None
        for worker, factor in zip(there, self.factors(there).tolist(), strict=True):
            if factor:
                part = answers[worker]
                total = part * factor if total is None else total.add_(part, alpha=factor)
        assert total is not None
        return total

    def enough(self, workers: Collection[int]) -> bool:
        """Whether the answers of these suffice: n - s of them, or one of each group."""
        if len(workers) >= self.n - self.s:
            return True
        return self._repeated and bool(self.weights[list(workers)].any(axis=0).all())

    @cached_property
    def _repeated(self) -> bool:
        """Whether groups of workers send the same plain sum."""
        return self.exact and bool((np.unique(self.weights, axis=0).sum(axis=0) == 1).all())

    def factors(self, there: tuple[int, ...]) -> np.ndarray:
        """By what the answer of each of these workers is multiplied."""
        rows = self.weights[list(there)]
        if not self.exact:
            return np.full(len(there), self.n / len(there))
        if self._repeated:  # the first of each group
            return np.isin(np.arange(len(there)), rows.argmax(axis=0)).astype(float)
        return np.linalg.lstsq(rows.T, np.ones(self.n), rcond=None)[0]


def _check(n: int, s: int) -> None:
    if not 0 <= s < n:
        raise InputError(f"s = {s} of n = {n} workers; allowed: 0..{n - 1}")


def repeated_gradients(n: int, s: int) -> GradientCode:
    """Fractional repetition: s + 1 workers compute the same sum, and one of them suffices. The
    result has the same bits whoever answers.

    Args:
        n: workers. Where s + 1 doesn't divide it, some groups are larger and compute more parts.
        s: workers that may be lost, any.
    """
    _check(n, s)
    group = np.arange(n) * (n // (s + 1)) // n
    return GradientCode((group[:, None] == group).astype(float), s)


@lru_cache(maxsize=16)
def cyclic_gradients(n: int, s: int) -> GradientCode:
    """Cyclic repetition: worker i computes the parts i to i + s, around the end, for any n and s.
    Weights are random, the best of some seeds by how much errors may grow.

    Args:
        n: workers.
        s: workers that may be lost, any.
    """
    _check(n, s)
    if not s:
        return GradientCode(np.eye(n), 0)
    tried = [_cyclic(n, s, seed) for seed in range(_SEARCHED)]
    return GradientCode(min(tried, key=lambda weights: _growth(weights, s)), s)


def _cyclic(n: int, s: int, seed: int) -> np.ndarray:
    """Rows that all lie in one space of n - s dimensions with the vector of ones."""
    normal = np.random.default_rng(seed_for(seed, "cyclic gradients", n, s)).standard_normal((s, n))
    normal[:, -1] = -normal[:, :-1].sum(axis=1)
    weights = np.zeros((n, n))
    for i in range(n):
        others = np.arange(i + 1, i + s + 1) % n
        weights[i, i] = 1.0
        weights[i, others] = np.linalg.solve(normal[:, others], -normal[:, i])
    return weights


def _growth(weights: np.ndarray, s: int) -> float:
    """The largest factor where s neighbours are lost, for each place of the first."""
    n = len(weights)
    worst = 0.0
    for begin in range(n):
        there = np.arange(begin, begin + n - s) % n
        factors = np.linalg.lstsq(weights[there].T, np.ones(n), rcond=None)[0]
        worst = max(worst, float(np.abs(factors[:, None] * weights[there]).max()))
    return worst


def ignored_gradients(n: int, s: int) -> GradientCode:
    """No code: each part once, and lost ones are taken to be like the others. Not exact.

    Args:
        n: workers.
        s: workers that may be lost, any.
    """
    _check(n, s)
    return GradientCode(np.eye(n), s, exact=False)
