"""An all-reduce of a vector that never exists as a whole.

Each piece is computed just before it is sent, and used as soon as its sum is known. That work
overlaps with the transfer of other pieces, and the memory needed doesn't grow with the vector.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from typing import TypeAlias, cast

import torch

from thinwire._base.flat import PIECE
from thinwire.collectives._all_reduce import reduce_up
from thinwire.collectives._moves import broadcast_packet
from thinwire.collectives._schedule import SEGMENTS, dealt
from thinwire.collectives._vector import packet, receive
from thinwire.wire.base import Comm, Tag
from thinwire.wire.hosts import levels_of, ranks_by_host

_Make: TypeAlias = Callable[[slice], torch.Tensor]
_Use: TypeAlias = Callable[[slice, torch.Tensor], object]

PIECES_ABOVE = SEGMENTS * PIECE
"""Elements per worker above which the segments of `all_reduce` are larger than pieces."""

_WINDOW = 4
"""Pieces in flight on each link: 16 MiB of float32 fill 1 Gbit/s at a round trip of 250 ms."""


def all_reduce_in_pieces(
    comm: Comm,
    like: torch.Tensor,
    make: _Make,
    use: _Use,
    tag: Tag = "pieces",
) -> None:
    """Sum over two or more workers, in the order of the ring, so with the same bits.

    Where hosts have several workers, each piece is summed inside its host first, and the ring is
    one of hosts, as in `all_reduce`.

    Args:
        comm: this worker's endpoint.
        like: has the length and dtype of the vector.
        make: returns this worker's values of a piece, as a new tensor in host memory.
        use: is given each piece and its sum once, after `make`; must not write to the sum.
        tag: of the packets, equal on all ranks.
    """
    levels = levels_of(comm)
    if levels is None:
        _ring(comm, comm.rank, comm.size, like, make, use, tag)
        return
    host, hosts = place_among_hosts(comm)
    _ring(levels.between, host, hosts, like, *for_host(levels.inside, make, use, tag), tag)


def place_among_hosts(comm: Comm) -> tuple[int, int]:
    """With two levels: the rank of this worker's host between the hosts, and their number."""
    groups = ranks_by_host(comm.hosts)
    return next(i for i, ranks in enumerate(groups) if comm.rank in ranks), len(groups)


def for_host(inside: Comm, make: _Make, use: _Use, tag: Tag) -> tuple[_Make, _Use]:
    """`make` and `use` for a whole host, whose workers must all call them in one order.

    At the first worker, the one returns the host's sum, and the other passes the total on. At the
    others, what the one returns and the total given to the other mean nothing.
    """

    def make_of_host(part: slice) -> torch.Tensor:
        own = make(part)
        total = reduce_up(inside, own, 0, tag) if len(own) else None
        return own if total is None else cast(torch.Tensor, total)

    def use_on_host(part: slice, total: torch.Tensor) -> None:
        if part.start < part.stop:
            (total,) = broadcast_packet(inside, packet(total), 0, tag).buffers
        use(part, total)

    return make_of_host, use_on_host


def _ring(
    comm: Comm | None,
    rank: int,
    size: int,
    like: torch.Tensor,
    make: _Make,
    use: _Use,
    tag: Tag,
) -> None:
    """The turns of one place in the ring. Their order doesn't depend on timing, so a host's other
    workers can take the same turns without a `comm`. They only `make` and `use`, the latter without
    the sum, and are never more than the window ahead."""
    count = -(-len(like) // (size * PIECE))
    lengths = (n for chunk in dealt(len(like), size) for n in dealt(chunk, count))
    parts = [slice(*ends) for ends in itertools.pairwise(itertools.accumulate(lengths, initial=0))]
    due: deque[tuple[int, int]] = deque()

    def part_at(lap: int, hop: int) -> slice:
        return parts[(rank - hop) % size * count + lap]

    def post(lap: int, hop: int, x: torch.Tensor) -> None:
        if comm is not None:
            comm.post((rank + 1) % size, packet(x), tag)
        due.append((lap, hop + 1))

    for lap in range(min(_WINDOW, count)):
        post(lap, 1, make(part_at(lap, 1)))
    while due:
        lap, hop = due.popleft()
        part, total = part_at(lap, hop), like[:0]
        if comm is not None:
            total = receive(comm, (rank - 1) % size, tag, like, part.stop - part.start)
        if hop <= size:
            total = make(part) if comm is None else make(part).add_(total)
        if hop < 2 * size - 1:
            post(lap, hop, total)
        elif lap + _WINDOW < count:
            post(lap + _WINDOW, 1, make(part_at(lap + _WINDOW, 1)))
        if hop >= size:
            use(part, total)
