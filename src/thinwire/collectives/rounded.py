"""An all-reduce whose packets hold rounded values, while its sums are formed in full precision.

A sum goes round the ring twice. On its way *up* each worker adds its values and rounds the result
for the next. The complete sum is rounded once more, and these very bits go *down* to all workers.
Two workers swap their rounded values instead, which takes one hop and no more bytes.

With error feedback every worker keeps what its own roundings have left out, in either direction.
One vector is enough for that, and the result plus all new memories is all values plus all old ones.

As in `pieces`, the vector never exists as a whole, and rounding overlaps with the transfer.
Where hosts have several workers, each host is summed in full precision, and counts as one worker.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

import torch

from thinwire.collectives import traffic
from thinwire.collectives._moves import rank_in_run, take
from thinwire.collectives._schedule import dealt
from thinwire.collectives.pieces import for_host, place_among_hosts
from thinwire.errors import InputError
from thinwire.wire.base import Comm, Tag, Work
from thinwire.wire.hosts import levels_of, ranks_by_host
from thinwire.wire.packet import Packet

Buffers: TypeAlias = tuple[torch.Tensor, ...]
_Make: TypeAlias = Callable[[slice], torch.Tensor]
_Use: TypeAlias = Callable[[slice, torch.Tensor], object]

_PIECE = 1 << 18
"""Elements. The passes of a rounding over so many stay in the processor's cache."""

_ALIGNED = 2048
"""Pieces are multiples of this, so that blocks of values with one scale need no padding."""

_WINDOW = 32
"""Pieces in flight on each link: 16 MiB of bfloat16 fill 1 Gbit/s at a round trip of 130 ms."""

_META_PIECES = 16
"""Of a chunk without data, at most. More would only make a plan slower."""


class Rounding(Protocol):
    """A form of values on the wire; see `thinwire.compress.rounding`."""

    @property
    def itemsize(self) -> int:
        """Bytes of a value."""
        ...

    def encode(self, x: torch.Tensor) -> Buffers:
        """New buffers for a vector in host memory; the first has an element for each value."""
        ...

    def decode(self, buffers: Buffers) -> torch.Tensor:
        """What they stand for, as a new vector."""
        ...

    def nbytes(self, numel: int) -> int:
        """Of a packet of so many values, with its header."""
        ...

    def encode_work(self, numel: int) -> Work:
        """What `encode` costs on the virtual cluster."""
        ...

    def decode_work(self, numel: int) -> Work:
        """What `decode` and one addition cost there."""
        ...


def all_reduce_rounded(
    comm: Comm,
    like: torch.Tensor,
    make: _Make,
    use: _Use,
    up: Rounding,
    down: Rounding,
    memory: torch.Tensor | None = None,
    tag: Tag = "rounded",
) -> None:
    """Sum over two or more workers, with the same bits on all. Blocks.

    Args:
        comm: this worker's endpoint.
        like: has the length of the vector.
        make: returns this worker's values of a piece, in host memory and in float32 or wider. They
            are only read, and not after `use` of that piece.
        use: is given each piece and its sum once, after `make`; must not write to the sum.
        up: of values and partial sums.
        down: of complete sums.
        memory: the error memory, as long as the vector; written in place.
        tag: of the packets, equal on all ranks.
    """
    link: _Link | _Inside
    if (levels := levels_of(comm)) is None:
        link = _Link(comm, make, memory, tag)
    elif levels.between:
        make, use = for_host(levels.inside, make, use, tag)
        link = _Link(levels.between, make, memory, tag)
    else:
        make, use = for_host(levels.inside, _with_memory(make, memory), use, tag)
        link = _Inside(*place_among_hosts(comm), make)
    if _swaps(link.size, up, down):
        _swap(link, _parts(len(like), 1, like.is_meta)[0], use, up)
    else:
        _ring(link, _parts(len(like), link.size, like.is_meta), use, up, down)


def _with_memory(make: _Make, memory: torch.Tensor | None) -> _Make:
    """For a worker that rounds nothing. It may have a memory from a run with other hosts."""
    if memory is None:
        return make

    def emptying(part: slice) -> torch.Tensor:
        x = make(part) + memory[part]
        memory[part].zero_()
        return x

    return emptying


def sent_rounded(
    size: int, numel: int, up: Rounding, down: Rounding, hosts: tuple[int, ...] | None = None
) -> list[int]:
    """Bytes that each rank sends in `all_reduce_rounded` of float32, headers included."""
    if size == 1:
        return [0]
    if groups := ranks_by_host(hosts):
        chunks = _parts(numel, 1 if _swaps(len(groups), up, down) else len(groups))

        def inside(ranks: int) -> list[int]:
            lengths = (part.stop - part.start for chunk in chunks for part in chunk)
            return traffic.added(traffic.all_reduce_tree(ranks, n) for n in lengths)

        return list(traffic.two_levels(groups, inside, sent_rounded(len(groups), numel, up, down)))

    def nbytes(form: Rounding, chunks: int) -> list[int]:
        return [sum(form.nbytes(p.stop - p.start) for p in c) for c in _parts(numel, chunks)]

    if _swaps(size, up, down):
        return nbytes(up, 1) * 2
    ups, downs = nbytes(up, size), nbytes(down, size)
    whole = sum(ups) + sum(downs)
    return [whole - ups[rank] - downs[(rank + 1) % size] for rank in range(size)]


def _swaps(size: int, up: Rounding, down: Rounding) -> bool:
    return size == 2 and up.itemsize <= down.itemsize


def _parts(numel: int, chunks: int, meta: bool = False) -> list[list[slice]]:
    """Equally many pieces of each chunk; the last ones may be empty."""
    count = max(1, -(-numel // (chunks * _PIECE)))
    count = min(count, _META_PIECES) if meta else count
    step = -(-numel // (chunks * count * _ALIGNED)) * _ALIGNED
    ends = itertools.pairwise(itertools.accumulate(dealt(numel, chunks), initial=0))
    return [
        [slice(min(low + i * step, high), min(low + (i + 1) * step, high)) for i in range(count)]
        for low, high in ends
    ]


class _Link:
    """A worker between its two neighbours on the ring."""

    def __init__(self, comm: Comm, make: _Make, memory: torch.Tensor | None, tag: Tag):
        self.comm, self._make, self._memory, self._tag = comm, make, memory, tag
        self.rank, self.size = comm.rank, comm.size

    def send(self, form: Rounding, part: slice, came: torch.Tensor | None = None) -> Buffers:
        """Round and post this worker's values of a piece, added to the sum that came."""
        x = self._make(part)
        if self._memory is not None:
            x = self._memory[part].add_(x)
            x = x if came is None else x.add_(came)
            self.comm.spend(Work(memory_bytes=3.0 * x.nbytes))
        elif came is not None:
            x = came.add_(x)
        buffers = form.encode(x)
        self.comm.spend(form.encode_work(len(x)))
        self.post(buffers)
        if self._memory is not None:
            x.sub_(self.decode(form, buffers))
        return buffers

    def post(self, buffers: Buffers) -> None:
        self.comm.post((self.comm.rank + 1) % self.comm.size, Packet(buffers, "dense"), self._tag)

    def receive(self, part: slice) -> Buffers:
        comm, numel = self.comm, part.stop - part.start
        source = (comm.rank - 1) % comm.size
        buffers = take(comm, source, self._tag).buffers
        if not buffers or len(buffers[0]) != numel:
            raise InputError(
                f"rank {rank_in_run(comm, comm.rank)}: rank {rank_in_run(comm, source)} sent "
                f"{len(buffers[0]) if buffers else 0} values where {numel} were expected (tag "
                f"{self._tag!r}, step {comm.step}); all ranks must call the collective with equal "
                "tensors"
            )
        return buffers

    def decode(self, form: Rounding, buffers: Buffers) -> torch.Tensor:
        self.comm.spend(form.decode_work(len(buffers[0])))
        return form.decode(buffers)


class _Inside:
    """In place of a `_Link`, for a worker that isn't the first of its host. It takes the same turns
    as the first, but only to hand in its values."""

    def __init__(self, rank: int, size: int, make: _Make):
        self.rank, self.size, self._make = rank, size, make

    def send(self, form: Rounding, part: slice, came: torch.Tensor | None = None) -> Buffers:
        self._make(part)
        return ()

    def post(self, buffers: Buffers) -> None:
        pass

    def receive(self, part: slice) -> Buffers:
        return ()

    def decode(self, form: Rounding, buffers: Buffers) -> torch.Tensor:
        return torch.empty(0, device="cpu")


def _swap(link: _Link | _Inside, parts: Sequence[slice], use: _Use, up: Rounding) -> None:
    sent = deque(link.send(up, part) for part in parts[:_WINDOW])
    for ahead, part in enumerate(parts, _WINDOW):
        came = link.receive(part)
        if ahead < len(parts):
            sent.append(link.send(up, parts[ahead]))
        use(part, link.decode(up, sent.popleft()).add_(link.decode(up, came)))  # a + b is b + a


def _ring(
    link: _Link | _Inside,
    chunks: Sequence[Sequence[slice]],
    use: _Use,
    up: Rounding,
    down: Rounding,
) -> None:
    rank, size, count = link.rank, link.size, len(chunks[0])
    due: deque[tuple[int, int]] = deque()

    def begin(lap: int) -> None:
        link.send(up, chunks[rank - 1][lap])
        due.append((lap, 2))

    for lap in range(min(_WINDOW, count)):
        begin(lap)
    while due:
        lap, hop = due.popleft()
        part = chunks[(rank - hop) % size][lap]
        buffers = link.receive(part)
        if hop <= size:
            buffers = link.send(up if hop < size else down, part, link.decode(up, buffers))
        elif hop < 2 * size - 1:
            link.post(buffers)
        if hop < 2 * size - 1:
            due.append((lap, hop + 1))
        elif lap + _WINDOW < count:
            begin(lap + _WINDOW)
        if hop >= size:
            use(part, link.decode(down, buffers))
