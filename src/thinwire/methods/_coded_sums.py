"""A sum over the workers of vectors that stay coded on their way.

Two workers or hosts swap their vectors. Of more, each owns a part, adds it up, and codes that sum
again, so that a worker's bytes don't grow with their number. A host with several workers does the
same with theirs first.

A `Form` has the arithmetic. That of `continuous` adds what a second coding leaves out to the next
sum (`continuous/_coded_changes.py`). That of `streaming` and of a save drops it (`background.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias, TypeVar

import torch

from thinwire.wire.base import Comm
from thinwire.wire.hosts import levels_of
from thinwire.wire.packet import Packet

Coded = TypeVar("Coded")
Buffers: TypeAlias = tuple[torch.Tensor, ...]


class Form(Protocol[Coded]):
    """How a sum's vectors are coded."""

    def pack(self, x: Coded) -> Buffers:
        """Two buffers."""
        ...

    def unpack(self, buffers: Buffers) -> Coded: ...

    def cut(self, x: Coded, num_parts: int) -> list[Coded]: ...

    def join(self, parts: Sequence[Coded]) -> list[Coded]:
        """Whole vectors whose sum has these parts."""
        ...

    def add_up(
        self, comm: Comm, terms: Sequence[Coded], part: int, num_parts: int, cut_into: int = 1
    ) -> Coded:
        """The coded sum of one part. It will be cut into so many parts. Blocks."""
        ...


Exchange: TypeAlias = Callable[[Comm, Sequence[Buffers], str], dict[int, Buffers]]
"""Sends each other worker its part under a tag, and returns their parts for this one. An all-gather
would forward parts over slow pairs."""


def others_in_turn(comm: Comm) -> list[int]:
    """The other workers, so that no two workers begin with the same one."""
    return [(comm.rank + distance) % comm.size for distance in range(1, comm.size)]


def all_to_all(comm: Comm, parts: Sequence[Buffers], tag: str) -> dict[int, Buffers]:
    """The plain `Exchange`. Blocks."""
    others = others_in_turn(comm)
    for rank in others:
        comm.post(rank, Packet(parts[rank], "gradient"), tag)
    return {rank: _buffers_from(comm, rank, tag) for rank in others}


def _num_owners(between: Comm) -> int:
    return between.size if between.size > 2 else 1


def parts_of_own(comm: Comm) -> int:
    """Into so many parts the sum cuts this worker's own vector."""
    levels = levels_of(comm)
    if levels is None:
        return _num_owners(comm)
    return _num_owners(levels.between) if levels.between and levels.inside.size == 1 else 1


def share_added_up(comm: Comm) -> float:
    """The length of the vectors that this worker adds up, over that of a whole one."""
    levels = levels_of(comm)
    between = comm if levels is None else levels.between
    if between is None:
        return 0.0
    for_host = levels is not None and levels.inside.size > 1
    return for_host + (1 / between.size if between.size > 2 else 0.0)


def coded_sum(
    comm: Comm, form: Form[Coded], own: Coded, exchange: Exchange = all_to_all
) -> list[Coded]:
    """The terms of the sum, equal on all workers. All give the same kind of `exchange`. Blocks."""
    if comm.size == 1:  # the others are lost
        return [own]
    levels = levels_of(comm)
    if levels is None:
        return sum_between(comm, form, own, exchange)
    inside, between = levels
    if between is None:
        inside.post(0, Packet(form.pack(own), "gradient"), "codes")
        buffers = _buffers_from(inside, 0, "terms")
        return [form.unpack(buffers[at : at + 2]) for at in range(0, len(buffers), 2)]
    if inside.size > 1:
        came = [_buffers_from(inside, rank, "codes") for rank in range(1, inside.size)]
        own = form.add_up(comm, [own, *map(form.unpack, came)], 0, 1, _num_owners(between))
    terms = sum_between(between, form, own, exchange)
    if inside.size > 1:
        packet = Packet(tuple(x for term in terms for x in form.pack(term)), "gradient")
        for rank in range(1, inside.size):
            inside.post(rank, packet, "terms")
    return terms


def sum_between(
    comm: Comm, form: Form[Coded], own: Coded, exchange: Exchange, may_swap: bool = True
) -> list[Coded]:
    """As `coded_sum`, on one level. Without `may_swap`, two workers own parts too. Blocks."""

    def swap(parts: Sequence[Coded], tag: str) -> list[Coded]:
        others = {id(part): part for rank, part in enumerate(parts) if rank != comm.rank}
        packed = {key: form.pack(part) for key, part in others.items()}
        came = exchange(comm, [packed.get(id(part), ()) for part in parts], tag)
        return [
            parts[rank] if rank == comm.rank else form.unpack(came[rank])
            for rank in range(comm.size)
        ]

    if may_swap and comm.size == 2:
        return swap([own, own], "swap")
    terms = swap(form.cut(own, comm.size), "part")
    mine = form.add_up(comm, terms, comm.rank, comm.size)
    return form.join(swap([mine] * comm.size, "sums"))


def _buffers_from(comm: Comm, rank: int, tag: str) -> Buffers:
    packet = comm.wait(rank, tag).packet
    assert packet is not None
    return packet.buffers
