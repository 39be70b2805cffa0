"""Measures each commit as its method means it, and holds it against the commits before it."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeAlias

import torch

from thinwire.methods import ADSP, EASGD
from thinwire.run.serve.center import ShardCenter
from thinwire.run.serve.job import AbstractSetup
from thinwire.run.serve.outliers import Outlier, Update, UsualSize, norm
from thinwire.run.serve.protocol import NOT_FINITE, Commit, ProtocolError
from thinwire.run.serve.rounds import Rounds

Measured: TypeAlias = tuple[Update, Update]
"""What a commit does to the parameters, and to the buffers."""


class Screening:
    """Says which commits a shard must drop. Only `measure` may be called without its lock."""

    def __init__(self, setup: AbstractSetup, center: ShardCenter):
        self._setup, self._center, method = setup, center, setup.method
        self._codec = method.codecs()[0] if isinstance(method, Rounds) else None
        moves = method.local == "steps" if isinstance(method, ADSP) else method.local_steps
        kind = "change of weights" if moves else "gradient"
        self._usual = (
            UsualSize(kind, norm(center.params), len(center.params)),
            UsualSize("change of buffers", 0.0, len(center.buffers)),
        )

    @property
    def growing(self) -> bool:
        """Whether the model may be diverging."""
        return self._usual[0].growing

    def expect(self, gradients: Collection[float]) -> None:
        """Take the sizes of the gradients that the connected workers met in their trial steps."""
        self._usual[0].expected = min(gradients)

    def measure(self, commit: Commit, tensors: Sequence[torch.Tensor]) -> Measured:
        """The sizes of a well-formed commit. Raises a ProtocolError if it holds NaN or infinity."""
        (buffers, *parts), center, plan = tensors, self._center, self._setup.plan
        method = self._setup.method
        if self._codec is not None and isinstance(method, Rounds) and method.is_compressed(parts):
            parts = [self._codec.decode(parts, len(center.params))]
        elif isinstance(method, EASGD):  # it sends its whole model
            parts = [parts[0] - center.params]
        size = math.hypot(*(norm(x) for x in parts if x.is_floating_point()))
        moved = norm(buffers - center.buffers) if len(buffers) else 0.0
        if math.isnan(size + moved):
            raise ProtocolError(NOT_FINITE)
        steps = max(1.0, commit.samples / plan.global_batch)
        lr = plan.optimizer.lr if commit.lr is None else commit.lr
        return Update(size, steps, lr), Update(moved, steps)

    def check(self, worker: int, measured: Measured, workers: Collection[int]) -> Outlier | None:
        """None for a commit that may be applied; see `UsualSize.check`."""
        pairs = zip(self._usual, measured, strict=True)
        return next(filter(None, [usual.check(worker, x, workers) for usual, x in pairs]), None)

    def record(self, worker: int, measured: Measured) -> None:
        """Note a commit that has been applied."""
        for usual, update in zip(self._usual, measured, strict=True):
            usual.record(worker, update)

    def forget(self, worker: int) -> None:
        """A worker has left."""
        for usual in self._usual:
            usual.forget(worker)

    def state_dict(self) -> list[dict[str, Any]]:
        """What a restart needs."""
        return [usual.state_dict() for usual in self._usual]

    def load_state_dict(self, state: Sequence[Mapping[str, Any]]) -> None:
        """Continue from a saved state; an older folder has an empty one."""
        for usual, saved in zip(self._usual, state, strict=False):
            usual.load_state_dict(saved)
