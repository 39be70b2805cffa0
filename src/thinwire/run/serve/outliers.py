"""Tells an update that is far outside the others from an honest large one.

The size of an update is its Euclidean norm. It is held against the largest recent size, not against
a mean or median: a model that has nearly converged has tiny gradients, and now and then an honest
one that is a million times as large. The limit rises with an update's steps and learning rate, so
warm-up and fast workers pass. Before the first update there are no others, and the limit comes from
the size of the weights, or from the gradients of a script's trial steps.

A glitch happens once, or to one worker. So a size beyond the limit is taken after all when it comes
for the third time in a row and most workers send it too.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

import torch

from thinwire._base.flat import is_finite
from thinwire._base.torch_internals import norms_of

FAR = 100.0
"""How many times the largest recent size an update may have."""

MAX_DROPS = 10
"""Updates in a row that a worker may lose before it is sent away, unless others may yet agree."""

_MEMORY = 0.99  # what each update leaves of the largest size
_REPEATS = 3
_MAX_GROWTH = 1e6  # beyond the first limit: a divergence grows gradually, but does not stop
_SETTLED = 20  # updates in which the largest size has grown less than tenfold
_PIECE = 1 << 20

Kind: TypeAlias = Literal["gradient", "change of weights", "change of buffers"]


def norm(x: torch.Tensor) -> float:
    """The Euclidean norm of a vector, without overflow; NaN if an element is NaN or infinite.

    >>> f"{norm(torch.full((4,), 1e30)):.0e}", norm(torch.tensor([math.inf]))
    ('2e+30', nan)
    """
    if x.dtype in (torch.float32, torch.float64):
        squares = float(x.dot(x))
    else:
        squares = sum(float(torch.linalg.vector_norm(p.float())) ** 2 for p in x.split(_PIECE))
    if math.isfinite(squares):
        return math.sqrt(squares)
    if not is_finite(x):
        return math.nan
    largest = float(x.abs().max())
    return largest * norm(x / largest)


@dataclass(frozen=True)
class Update:
    """The size of an update, the optimizer steps behind it, and their learning rate."""

    size: float
    steps: float = 1.0
    lr: float = 0.0


@dataclass(frozen=True)
class Outlier:
    """Why an update is dropped, and whether more of that worker's are hopeless."""

    reason: str
    final: bool


@dataclass
class _Streak:
    """A worker's dropped updates since its last good one, and the good ones of others meanwhile."""

    sizes: list[float] = field(default_factory=list)
    passed: int = 0


class UsualSize:
    """The sizes that updates of one kind have had.

    Args:
        kind: of the updates.
        weights: the norm of the parameters that they change.
        numel: the elements of an update.

    Attributes:
        largest: the largest recent size.
        expected: the size of a gradient, if workers have measured it before their first update.

    >>> usual = UsualSize("gradient", weights=1.0, numel=9)
    >>> usual.record(0, Update(5.0))
    >>> usual.check(0, Update(400.0), workers=[0]) is None
    True
    >>> usual.check(0, Update(1e25), workers=[0]).reason
    'its gradient has size 1e+25, where others had at most 5'
    """

    def __init__(self, kind: Kind, weights: float, numel: int):
        self._kind, self._weights, self._numel = kind, max(1.0, weights), numel
        self.largest = self._largest_step = 0.0
        self._ceiling, self.expected = math.inf, 0.0
        self._levels: list[float] = []
        self._streaks: dict[int, _Streak] = {}

    @property
    def growing(self) -> bool:
        """Whether the updates have lately grown tenfold, as they do when a model diverges."""
        return bool(self._levels) and self._levels[-1] > 10 * self._levels[0]

    def check(self, worker: int, update: Update, workers: Collection[int]) -> Outlier | None:
        """None for an update that may be applied; `workers` are all that send updates now."""
        limit = self._limit(update)
        if self._ceiling < update.size <= limit:
            return Outlier(f"its {self._kind} has grown gradually to size {update.size:.3g}", True)
        if update.size <= limit:
            return None
        streak = self._streaks.setdefault(worker, _Streak())
        streak.sizes.append(update.size)
        credible = update.size <= min(self._ceiling, limit * (FAR if self._levels else 1e9))
        alike = [
            each
            for each in workers
            if each in self._streaks and FAR * self._streaks[each].sizes[-1] >= update.size
        ]
        last = streak.sizes[-_REPEATS:]
        repeated = len(last) == _REPEATS and FAR * min(last) >= update.size
        if credible and repeated and 2 * len(alike) > len(workers):
            return None
        if self._levels:
            against = f"where others had at most {self.largest:.3g}"
        else:
            against = f"where a first one may have {limit:.3g}"
        # Another worker's first update may have been computed before the streak began.
        hopeless = not credible or streak.passed >= len(workers)
        final = hopeless and len(streak.sizes) >= MAX_DROPS
        against += f" ({MAX_DROPS} such updates in a row)" * final
        return Outlier(f"its {self._kind} has size {update.size:.3g}, {against}", final)

    def record(self, worker: int, update: Update) -> None:
        """Note an update that has been applied."""
        if update.size > self._limit(update):  # most workers have confirmed it
            self._streaks.clear()
        self._streaks.pop(worker, None)
        for streak in self._streaks.values():
            streak.passed += 1
        if not update.size:  # as at the start of a warm-up: it says nothing of the usual size
            return
        if not self._levels:
            first = self._first_limit(update)
            self._ceiling = _MAX_GROWTH * max(first, update.size)
            self._levels = [min(first, update.size)]
        self.largest = max(update.size, _MEMORY * self.largest)
        if length := self._length(update):
            self._largest_step = max(update.size / length, _MEMORY * self._largest_step)
        self._levels = [*self._levels[-_SETTLED:], self.largest]

    def forget(self, worker: int) -> None:
        """A worker has left."""
        self._streaks.pop(worker, None)

    def state_dict(self) -> dict[str, Any]:
        """What a restart needs."""
        return {"step": self._largest_step, "ceiling": self._ceiling, "levels": self._levels}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self._largest_step, self._ceiling = state["step"], state["ceiling"]
        self._levels = list(state["levels"])
        self.largest = self._levels[-1] if self._levels else 0.0

    def _length(self, update: Update) -> float:
        """What the size of an honest update is proportional to."""
        return update.steps * (update.lr if self._kind == "change of weights" else 1.0)

    def _limit(self, update: Update) -> float:
        length = self._length(update)
        if not self._levels:
            return max(self._first_limit(update), 10 * self.expected * length)
        # One gradient of norm 1, to which many scripts clip, is never unusual.
        least = length / update.steps
        if self._kind == "change of buffers":
            least = math.sqrt(self._numel)
        return FAR * max(self.largest, self._largest_step * length, least)

    def _first_limit(self, update: Update) -> float:
        if self._kind == "change of buffers":  # variances of inputs that nobody has normalized
            return 1e4 * math.sqrt(self._numel)
        if self._kind == "gradient":
            return max(1e3 * self._weights, 3 * math.sqrt(self._numel)) * update.steps
        adam = update.lr * update.steps * math.sqrt(self._numel)  # moves each weight by the rate
        return 10 * max(self._weights, adam)


def gradient_norm(params: Sequence[torch.Tensor]) -> float:
    """The norm of all the parameters' gradients; NaN if an element is NaN or infinite."""
    grads = [p.grad for p in params if p.grad is not None]
    grads = [x.coalesce().values() if x.is_sparse else x for x in grads]
    if not grads:
        return 0.0
    norms = norms_of(grads)
    total = float(torch.stack([x.to(grads[0].device, torch.float32) for x in norms]).norm())
    return total if math.isfinite(total) else math.hypot(*(norm(x.reshape(-1)) for x in grads))
