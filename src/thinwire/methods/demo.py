"""DeMo: each worker keeps its own momentum and sends its strongest frequencies."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from thinwire.compress import memory_for
from thinwire.compress.chunks import SIDE, Chunks, sum_entries
from thinwire.compress.coded import prepare_coding
from thinwire.compress.topk import check_density
from thinwire.errors import InputError
from thinwire.methods.base import Method, Paper, Traits, Tuned, lockstep_traits
from thinwire.methods.chunked import gather_largest
from thinwire.wire.base import Work
from thinwire.worker import Worker

_FLOPS = 3 * 2 * 2 * SIDE
"""For each parameter: three transforms, two matrix products each."""


@dataclass(frozen=True, kw_only=True)
class DeMo(Method):
    """Each step, workers exchange the largest cosine coefficients of their momentum, and step by
    the sign of what these stand for.

    Traffic per worker and step: about 5 bytes for one entry in 128, to P−1 others. It replaces the
    optimizer: give it plain SGD with a rate as small as Adam's, for every parameter moves by that.

    Update rule: `m_r ← β·m_r + lr·w_r·g_r`; `q_r = top-k of the DCT of each chunk of m_r`;
    `m_r ← m_r − iDCT(q_r)`; `x ← x − lr · sign(iDCT(q))`, each coefficient of q the mean over the
    workers that sent it.

    Departures: chunks are 64 × 64 and smaller at the edges, instead of divisors of the sides; a
    chunk keeps a share of its entries, not a number; indices are Rice-coded.

    Args:
        density: share of each chunk that is sent, above 0 and at most 1.
        decay: β, at least 0 and below 1.

    Example:
        >>> DeMo().density * 4096
        32.0
    """

    density: float = 1 / 128
    decay: float = 0.999

    paper: ClassVar[Paper | None] = Paper(
        authors="Peng, Quesnelle and Kingma",
        title="DeMo: Decoupled Momentum Optimization",
        venue="arXiv",
        year=2024,
        url="https://arxiv.org/abs/2411.19870",
    )
    traits: ClassVar[Traits] = lockstep_traits(
        traffic="5.1·k·(P−1)",
        staleness="0, but what is not sent waits",
        momentum="method",
        packets_only=True,
    )
    # It needs another optimizer and learning rate than the methods beside it.
    proposed: ClassVar[bool] = False
    tuned: ClassVar[Tuned] = {
        "digits": {"": {"lr": 0.003}},
        "text": {"": {"optimizer": "sgd", "lr": 0.003}},
    }

    def __post_init__(self) -> None:
        check_density(self.density)
        if not 0 <= self.decay < 1:
            raise InputError(f"decay = {self.decay}: at least 0 and below 1 is needed")

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        chunks = Chunks(w.layers, self.density, cosine=True)
        momentum = w.remember("momentum", memory_for(w.params), ranks="sum")
        prepare_coding("coded", sum(chunks.kept), momentum)
        for batch in w.batches():
            gradient = w.gradient(batch)
            momentum.mul_(self.decay).add_(gradient, alpha=w.lr * batch.weight)
            with w.phase("merge"):
                index, total, senders = sum_entries(*gather_largest(w, chunks, momentum, bits=32))
                direction = memory_for(momentum)
                chunks.add_to(direction, index, total / senders)
                w.comm.spend(Work(flops=_FLOPS * chunks.numel))
            w.apply(direction.sign_().to(gradient.dtype))
