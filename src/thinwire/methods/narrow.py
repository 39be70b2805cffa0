"""Rounds in 16 or 8 bits: the workers' changes since the last common model, with error feedback.

Weights are never rounded. A change is far smaller than they are, and so is its rounding error.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import torch

from thinwire import collectives
from thinwire._base.flat import Layer
from thinwire.collectives.rounded import all_reduce_rounded, sent_rounded
from thinwire.compress.rounding import Narrow, Rounded
from thinwire.methods.outer import GlobalModel, outside, within
from thinwire.wire.among import Among
from thinwire.wire.packet import Packet, header_nbytes
from thinwire.worker import Worker

UNSENT = "unsent"
"""The error memory's name in a worker's state."""


class NarrowChanges:
    """Exchanges the changes of two or more workers; made before their first batch.

    Args:
        w: the worker.
        theta: from `w.remember_model(name, on_host=True)`.
        up: the form of what a worker sends.
        down: of the sum that it receives.
    """

    def __init__(self, w: Worker, theta: torch.Tensor, up: Narrow, down: Narrow):
        self._w, self._theta, self._forms = w, theta, (Rounded(up), Rounded(down))
        self._memory = w.remember_zeros(UNSENT, theta, ranks="sum")

    def exchange(
        self,
        share: float,
        step: Callable[[torch.Tensor, slice, torch.Tensor], object],
        sites: Sequence[int] | None = None,
    ) -> None:
        """End a round: step θ along the rounded sum of `share · (θ − x)`, and copy it to x. Blocks.

        Args:
            share: this worker's part of the round's samples.
            step: see `GlobalModel.update`.
            sites: of each worker. Then only what travels between the sites is rounded.
        """
        w, theta = self._w, self._theta
        model = GlobalModel(w, theta)
        idle = _idle_everywhere(w, model.idle)

        def use(part: slice, delta: torch.Tensor) -> None:
            for span in outside(part, idle()):
                step(delta[within(part, span)].to(theta.dtype), span, w.params[span])

        with w.phase("merge"):
            if sites is None:
                make = functools.partial(model.delta, share)
                all_reduce_rounded(w.comm, theta, make, use, *self._forms, self._memory)
            else:
                whole = slice(0, len(theta))
                use(whole, self._sum_by_sites(model.delta(share, whole), sites))

    def _sum_by_sites(self, delta: torch.Tensor, sites: Sequence[int]) -> torch.Tensor:
        """As `all_reduce_by_sites`. Any worker may have a memory from a run with other sites."""
        comm, memory = self._w.comm, self._memory
        site = Among(comm, [rank for rank, at in enumerate(sites) if at == sites[comm.rank]])
        firsts = [sites.index(each) for each in dict.fromkeys(sites)]
        collectives.reduce(site, delta.add_(memory), tag="to the first")
        memory.zero_()
        if site.rank == 0 and len(firsts) > 1:
            between, keep = Among(comm, firsts), delta.__setitem__
            all_reduce_rounded(between, delta, delta.__getitem__, keep, *self._forms, memory)
        return collectives.broadcast(site, delta, tag="from the first")


def _idle_everywhere(w: Worker, idle: Sequence[Layer]) -> Callable[[], list[Layer]]:
    """Tell the others which layers are idle here. Returns what waits for those idle on all.

    The sign of a zero, by which `GlobalModel` finds them, doesn't survive rounding. The message
    leaves before the values, so nobody waits longer for it.
    """
    others = [rank for rank in range(w.size) if rank != w.rank]
    starts = torch.tensor([layer.start for layer in idle], dtype=torch.int64, device="cpu")
    for rank in others:
        w.comm.post(rank, Packet((starts,), "control"), "idle")

    @functools.cache
    def wait() -> list[Layer]:
        told = [set(w.receive(rank, "idle")[1].tolist()) for rank in others]
        return [layer for layer in idle if all(layer.start in theirs for theirs in told)]

    return wait


def sent_in_rounds(
    numel: int,
    size: int,
    rounds: int,
    up: Narrow,
    down: Narrow,
    hosts: tuple[int, ...] | None = None,
) -> list[int]:
    """Bytes that each worker sends in so many exchanges, where no layer is idle."""
    each = sent_rounded(size, numel, Rounded(up), Rounded(down), hosts)
    return [rounds * (nbytes + (size - 1) * header_nbytes(1)) for nbytes in each]


def forget(w: Worker, *names: str) -> None:
    """Drop what a run with more workers has remembered."""
    for name in names:
        vars(w.state).pop(name, None)
        w.over_ranks.pop(name, None)
