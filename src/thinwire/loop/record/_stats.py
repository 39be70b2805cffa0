"""What a loop has cost so far, in numbers."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from thinwire._base.flat import Flat
from thinwire.methods import Method
from thinwire.methods.base import predicted_bytes
from thinwire.wire.base import Comm


class Stats(NamedTuple):
    """What this rank has done since `distribute`.

    Attributes:
        steps: taken.
        skipped: not taken on any rank, as a gradient wasn't finite on some.
        elapsed: seconds.
        waited: seconds of them in which the rank waited for others.
        sent: bytes, headers included, as the wire has counted them; with the first transfer of
            weights that differed between the ranks.
        received: bytes.
        messages: sent.
        predicted: bytes that the method says it sends in so many steps, and that first
            transfer; None where it can't say.
        grad_norm: Euclidean norm of what the parameters' `grad` hold now: after `optimizer.step()`
            the exchanged gradient, as it was applied, until `zero_grad()`.
    """

    steps: int
    skipped: int
    elapsed: float
    waited: float
    sent: int
    received: int
    messages: int
    predicted: int | None
    grad_norm: float


class Counts:
    """What the wire has counted when the training begins, and so what the training costs.

    Args:
        method: says what it sends.
        flat: the parameters and gradients.
        comm: this rank's endpoint.
    """

    def __init__(self, method: Method, flat: Flat, comm: Comm):
        self.method = method
        self._flat = flat
        self._comm = comm
        self._before = self._transfer = (0.0,) * 5

    @contextlib.contextmanager
    def first_transfer(self) -> Iterator[None]:
        """What is sent within counts, although the training has not begun."""
        before = self._now()
        yield
        self._transfer = self._since(before)

    def begin(self) -> None:
        """Count from now on."""
        self._before = self._since(self._transfer)

    def _since(self, then: Sequence[float]) -> tuple[float, ...]:
        return tuple(now - before for now, before in zip(self._now(), then, strict=True))

    def _now(self) -> tuple[float, float, int, int, int]:
        meter = self._comm.meter
        return self._comm.now(), meter.waited, meter.sent, meter.received, meter.messages_sent

    def stats(self, steps: int, skipped: int) -> Stats:
        """Of a loop that has come so far."""
        elapsed, waited, sent, received, messages = self._since(self._before)
        first = int(self._transfer[2])
        told = predicted_bytes(self.method, self._flat.grad_P.numel(), self._comm, steps)
        # Not by torch's helper for it, which would have them exchanged.
        norms = [torch.linalg.vector_norm(x.float()).cpu() for x in own_grads(self._flat)]
        return Stats(
            steps=steps,
            skipped=skipped,
            elapsed=elapsed,
            waited=waited,
            sent=int(sent),
            received=int(received),
            messages=int(messages),
            predicted=None if told is None else first + (told[self._comm.rank] if steps else 0),
            grad_norm=float(torch.stack(norms).norm()) if norms else 0.0,
        )


def together(each: Sequence[Stats]) -> Stats:
    """Of several loops that ran side by side."""
    steps, skipped, elapsed, waited, sent, received, messages, told, norms = zip(*each, strict=True)
    return Stats(
        steps=max(steps),
        skipped=max(skipped),
        elapsed=max(elapsed),
        waited=sum(waited),
        sent=sum(sent),
        received=sum(received),
        messages=sum(messages),
        predicted=None if None in told else sum(told),
        grad_norm=math.hypot(*norms),
    )


def own_grads(flat: Flat) -> list[torch.Tensor]:
    """What the parameters' gradients hold; of sparse ones the entries."""
    grads = [p.grad for p in flat.params if p.grad is not None]
    return [g if g.layout is torch.strided else g.coalesce().values() for g in grads]
