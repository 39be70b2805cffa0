"""Collecting what is no single dense tensor: several buffers from each worker, of any sizes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import TypeAlias

import torch

from thinwire.collectives._moves import broadcast_packet, rank_in_run, take
from thinwire.collectives._schedule import blocks_by_round, held_by, packets_of
from thinwire.errors import InputError
from thinwire.wire.base import Comm, Tag
from thinwire.wire.hosts import levels_of, ranks_by_host
from thinwire.wire.packet import Packet

_Block: TypeAlias = tuple[torch.Tensor, ...]
"""The buffers of one worker."""


def all_gather_buffers(
    comm: Comm,
    buffers: Sequence[torch.Tensor],
    kind: str = "gradient",
    tag: Tag = "all_gather_buffers",
    meanwhile: Callable[[], object] | None = None,
) -> list[tuple[torch.Tensor, ...]]:
    """Every worker's buffers at all of them, by rank; they may differ in size between workers.

    Recursive doubling in Bruck's form: ceil(log2 P) rounds at any number of workers; at powers of
    two as many messages of the same sizes as with partners at distances 1, 2, 4 …
    Where hosts have several workers, the first of each does that for all of them, so that a
    worker's buffers enter each other host once.

    Args:
        comm: this worker's endpoint.
        buffers: 1..255 contiguous 1-D tensors, as many on all ranks; they go out as they are, so
            nobody may write into them any more.
        kind: of the packets, a name in `thinwire.wire.packet.KINDS`.
        tag: of the packets, equal on all ranks.
        meanwhile: called once, while the first packets are on their way.

    Returns:
        Tuples of tensors, which must not be written.
    """
    width = len(buffers)
    if not 1 <= width <= 255:
        raise InputError(f"{width} buffers; a packet has room for 1..255")
    own, levels = tuple(buffers), levels_of(comm)
    if levels is None:
        return _doubling(comm, [own], [1] * comm.size, kind, tag, meanwhile)
    inside, between = levels
    groups, blocks = ranks_by_host(comm.hosts), []
    if between:
        others = [_take_blocks(inside, rank, 1, width, tag)[0] for rank in range(1, inside.size)]
        counts = [len(ranks) for ranks in groups]
        blocks = _doubling(between, [own, *others], counts, kind, tag, meanwhile)
    else:
        inside.post(0, Packet(own, kind), tag)
        if meanwhile is not None:
            meanwhile()
    packets = (
        _packets(blocks, width, kind) if between else [None] * len(packets_of(comm.size, width))
    )
    came = [x for each in packets for x in broadcast_packet(inside, each, 0, tag).buffers]
    by_rank = dict(zip(chain.from_iterable(groups), _blocks(came, width), strict=True))
    return [by_rank[rank] for rank in range(comm.size)]


def _doubling(
    comm: Comm,
    own: Sequence[_Block],
    counts: Sequence[int],
    kind: str,
    tag: Tag,
    meanwhile: Callable[[], object] | None,
) -> list[_Block]:
    """The blocks of all ranks in their order; each brings as many as `counts` says."""
    rank, size, width = comm.rank, comm.size, len(own[0])
    held, have = list(own), 1  # of ranks rank, rank+1, …
    if meanwhile is not None and size == 1:
        meanwhile()
    for ranks in blocks_by_round(size):
        for packet in _packets(held[: held_by(counts, rank, ranks)], width, kind):
            comm.post((rank - have) % size, packet, tag)
        if meanwhile is not None and have == 1:
            meanwhile()
        source = (rank + have) % size
        held += _take_blocks(comm, source, held_by(counts, source, ranks), width, tag)
        have += ranks
    first = sum(counts[rank:])
    return held[first:] + held[:first]


def _packets(blocks: Sequence[_Block], width: int, kind: str) -> list[Packet]:
    rest = iter(blocks)
    counts = packets_of(len(blocks), width)
    return [Packet(tuple(chain.from_iterable(islice(rest, count))), kind) for count in counts]


def _take_blocks(comm: Comm, source: int, blocks: int, width: int, tag: Tag) -> list[_Block]:
    found: list[_Block] = []
    for count in packets_of(blocks, width):
        came = take(comm, source, tag).buffers
        if len(came) != count * width:
            raise InputError(
                f"rank {rank_in_run(comm, comm.rank)}: rank {rank_in_run(comm, source)} sent "
                f"{len(came)} buffers where {count * width} were expected (tag {tag!r}, step "
                f"{comm.step}); all ranks must call the collective with equally many buffers"
            )
        found += _blocks(came, width)
    return found


def _blocks(buffers: Sequence[torch.Tensor], width: int) -> list[_Block]:
    return [tuple(buffers[i : i + width]) for i in range(0, len(buffers), width)]
