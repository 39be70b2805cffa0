"""Synchronous SGD: plain data parallelism."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire.collectives import traffic
from thinwire.collectives.rounded import sent_rounded
from thinwire.compress import memory_for
from thinwire.compress.rounding import Half, Rounded, sum_in_16_bits
from thinwire.errors import InputError, check_choices
from thinwire.methods.base import (
    LONGER,
    Look,
    Method,
    Paper,
    Traits,
    Tuned,
    Wishes,
    lockstep_traits,
    repr_without_defaults,
)
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class SSGD(Method):
    """Every step, the gradients of all workers are averaged by an all-reduce.

    Exact: the same as one process with the union of the batches. Traffic per worker and step:
    2·m·(P−1)/P values; with accumulation that much every `accumulate` steps. No staleness, no
    memory beyond the gradient (one more vector with accumulation). Waits for the slowest worker.

    Update rule: `x ← x − lr · Σ_r w_r · g_r(x)`, w_r the worker's share of the global batch.

    Args:
        accumulate: steps whose gradients are summed before they are exchanged, at least 1; the
            last exchange takes what is left.
        compress: "bf16" or "fp16" sends the gradients in 16 bits, which halves the traffic. Sums
            are formed in float32. "fp16" is scaled, so it can't overflow.

    Example:
        >>> SSGD(accumulate=8).accumulate
        8
    """

    accumulate: int = 1
    compress: Half = "none"

    paper: ClassVar[Paper | None] = Paper(
        authors="Chen, Pan, Monga, Bengio and Jozefowicz",
        title="Revisiting Distributed Synchronous SGD",
        venue="arXiv:1604.00981",
        year=2016,
        url="https://arxiv.org/abs/1604.00981",
    )
    traits: ClassVar[Traits] = lockstep_traits(
        traffic="8·m·(P−1)/P, every `accumulate` steps", staleness="0", elastic=True
    )

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}, "accumulate=8": {"lr": 0.1}}}

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        longer = Look(settings={"accumulate": LONGER * wishes.accumulate}, longer=True)
        return Look(settings={"accumulate": wishes.accumulate}), longer

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.accumulate

    @property
    def form(self) -> str:
        """See `Method`."""
        if self.compress != "none":
            return ""
        return "accumulate" if self.accumulate > 1 else "ddp"

    def __post_init__(self) -> None:
        if self.accumulate < 1:
            raise InputError(f"accumulate = {self.accumulate}: at least 1 is needed")
        check_choices(self)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "compress")

    @property
    def exact(self) -> bool:
        """See `Method`."""
        return self.accumulate == 1

    def sent_bytes(
        self, numel: int, size: int, steps: int, hosts: tuple[int, ...] | None = None
    ) -> Sequence[int]:
        """See `Method`."""
        rounds = -(-steps // self.accumulate)
        if self.compress != "none":
            form = Rounded(self.compress)
            return [rounds * n for n in sent_rounded(size, numel, form, form, hosts)]
        return [rounds * n for n in traffic.all_reduce(size, numel, hosts=hosts)]

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        if self.accumulate == 1:  # nothing to add up here, so no copies
            for batch in w.batches():
                w.apply(_mean_of_one(w, w.gradient(batch), batch.weight, self.compress))
            return
        total = w.remember("total", memory_for(w.params), ranks="sum")
        pending = w.steps % self.accumulate
        for batch in w.batches():
            gradient = w.gradient(batch)
            with w.phase("encode"):
                if pending:
                    total.add_(gradient, alpha=batch.weight)
                else:
                    torch.mul(gradient, batch.weight, out=total)
            pending += 1
            if pending == self.accumulate:
                w.apply(_mean(w, total, pending, self.compress))
                pending = 0
        if pending:
            w.apply(_mean(w, total, pending, self.compress))


def _mean_of_one(w: Worker, gradient: torch.Tensor, weight: float, compress: Half) -> torch.Tensor:
    """Over the workers, in the place of the gradient."""
    if w.size == 1:
        return gradient
    with w.phase("encode"):
        gradient.mul_(weight)
    return _sum(w, gradient, compress)


def _mean(w: Worker, total: torch.Tensor, steps: int, compress: Half) -> torch.Tensor:
    """Over the workers and over the steps in the total, which it replaces."""
    mean = _sum(w, total.to(w.params.dtype), compress)
    return mean if steps == 1 else mean.div_(steps)


def _sum(w: Worker, x: torch.Tensor, compress: Half) -> torch.Tensor:
    if compress == "none":
        return w.all_reduce_(x)
    with w.phase("merge"):
        return sum_in_16_bits(w.comm, x, compress)
