"""The sum and the broadcast of a run that may go on without a rank. Elsewhere they are plain."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from thinwire.collectives._moves import rank_in_run
from thinwire.collectives.dense import all_reduce, broadcast
from thinwire.wire._lost import refuse
from thinwire.wire._survivors import among_survivors
from thinwire.wire.among import Among
from thinwire.wire.base import Comm, Tag
from thinwire.wire.staging import on_accelerator, to_host


class SurvivingSum:
    """Sums in place, where each lost rank counts with the survivors' mean.

    A sum that breaks off has overwritten a part of its tensor. So one in main memory is copied
    first, into memory that is kept, since fresh pages would cost more than the copy.
    """

    def __init__(self) -> None:
        self._backup: torch.Tensor | None = None

    def __call__(self, comm: Comm, x: torch.Tensor) -> torch.Tensor:
        """Sum `x` and return it. All ranks call. Blocks."""
        if not comm.may_lose:
            return all_reduce(comm, x)
        backup = None

        def sum_among(living: Comm) -> torch.Tensor:
            nonlocal backup
            total = x
            if backup is not None:
                x.copy_(backup)
            elif living.size > 1 and on_accelerator(x):
                (total,) = to_host(x)
            elif living.size > 1:
                backup = self._copy(x)
            all_reduce(living, total)
            return total if living.size == comm.size else total.mul_(comm.size / living.size)

        total = among_survivors(comm, sum_among)
        return x if total is x else x.copy_(total)

    def _copy(self, x: torch.Tensor) -> torch.Tensor:
        if self._backup is None or (self._backup.shape, self._backup.dtype) != (x.shape, x.dtype):
            self._backup = torch.empty_like(x)
        return self._backup.copy_(x)


def broadcast_to_survivors(
    comm: Comm, x: torch.Tensor, root: int, tag: Tag, ranks: Sequence[int] | None = None
) -> None:
    """Copy the root's tensor into `x`, on these ranks or on all. All ranks call. Blocks.

    Raises:
        PeerDiedError: the root is lost.
    """

    def broadcast_among(living: Comm) -> None:
        in_run = [r if living is comm else rank_in_run(living, r) for r in range(living.size)]
        if root not in in_run:
            refuse("a broadcast", root)
        if ranks is None:
            broadcast(living, x, in_run.index(root), tag)
        elif comm.rank in (root, *ranks):
            members = [in_run.index(rank) for rank in (root, *ranks) if rank in in_run]
            broadcast(Among(living, members), x, tag=tag)

    among_survivors(comm, broadcast_among)
