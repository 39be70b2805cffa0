"""A sum over the workers of vectors that stay coded on their way: in 4 bits, or as sparse signs.

Two workers or hosts swap their vectors. Of more, each owns a part, adds it up, and codes that sum
again, so that a worker's bytes don't grow with their number. A host with several workers does the
same with theirs first. What such a second coding leaves out is added to the next sum.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

import numpy as np
import torch

from thinwire.compress._signs import Signs, largest_signs, pack_signs, unpack_signs
from thinwire.compress.cost import (
    code_work,
    dequantise_work,
    quantise_work,
    scatter_work,
    selection_work,
)
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.wire.base import Comm
from thinwire.wire.hosts import levels_of
from thinwire.wire.packet import Packet

Coded = TypeVar("Coded")
Buffers: TypeAlias = tuple[torch.Tensor, ...]


class Codes(NamedTuple):
    """A vector in 4 bits, as `to_e3m0` gives it."""

    codes: torch.Tensor
    scales: torch.Tensor


class Form(Protocol[Coded]):
    """How a sum's vectors are coded."""

    def pack(self, comm: Comm, x: Coded) -> Buffers:
        """Two buffers."""
        ...

    def unpack(self, comm: Comm, buffers: Buffers) -> Coded: ...

    def cut(self, x: Coded, num_parts: int) -> list[Coded]: ...

    def join(self, parts: Sequence[Coded]) -> list[Coded]:
        """Whole vectors whose sum has these parts."""
        ...

    def add_up(self, comm: Comm, terms: Sequence[Coded], part: int, num_parts: int) -> Coded:
        """The coded sum of one part, with what its earlier sums have left out."""
        ...


class WireTimer:
    """Times the bytes of one sum, apart from the latency and from other workers' lateness.

    An empty message leaves just before each part. The time between their arrivals is the part's.

    Args:
        least_bytes: a smaller vector says little of the link, as when a worker has no offer.
        jitter: the seconds by which two messages may arrive apart on any link.

    Attributes:
        byte_time: the seconds of a whole sum for each byte of a worker's vector, or None.
    """

    def __init__(self, least_bytes: float, jitter: float):
        self._jitter = jitter
        self._least_bytes = least_bytes
        self.byte_time: float | None = None

    def note(self, seconds: float, nbytes: int, num_ends: int) -> None:
        """A part with so many bytes has taken so long. The slowest link counts."""
        num_parts, num_hops = (1, 1) if num_ends == 2 else (num_ends, 2)
        if nbytes * num_parts >= self._least_bytes:
            byte_time = num_hops * max(seconds - self._jitter, 0.0) / (nbytes * num_parts)
            self.byte_time = max(self.byte_time or 0.0, byte_time)


def coded_sum(
    comm: Comm, form: Form[Coded], own: Coded, timer: WireTimer | None = None
) -> list[Coded]:
    """The terms of the sum, equal on all workers. All give a timer, or none does. Blocks."""
    if comm.size == 1:  # the others are lost
        return [own]
    levels = levels_of(comm)
    if levels is None:
        return _sum_between(comm, form, own, timer)
    inside, between = levels
    if between is None:
        inside.post(0, Packet(form.pack(comm, own), "gradient"), "codes")
        buffers = _buffers_from(inside, 0, "terms")
        return [form.unpack(comm, buffers[at : at + 2]) for at in range(0, len(buffers), 2)]
    if inside.size > 1:
        came = [_buffers_from(inside, rank, "codes") for rank in range(1, inside.size)]
        own = form.add_up(comm, [own, *(form.unpack(comm, each) for each in came)], 0, 1)
    terms = _sum_between(between, form, own, timer)
    if inside.size > 1:
        packet = Packet(tuple(x for term in terms for x in form.pack(comm, term)), "gradient")
        for rank in range(1, inside.size):
            inside.post(rank, packet, "terms")
    return terms


def time_wire(comm: Comm, nbytes: int, timer: WireTimer) -> None:
    """Time the first hop of a sum of so many bytes, without a sum. All workers call. Blocks."""
    levels = levels_of(comm)
    between = comm if levels is None else levels.between
    if between is not None and between.size > 1:
        size = nbytes if between.size == 2 else -(-nbytes // between.size)
        # Random, because a tunnel may compress zeros.
        noise = torch.empty(size, dtype=torch.uint8, device="cpu")
        _all_to_all(between, [(noise.random_(generator=torch.Generator()),)] * between.size, timer)


def _sum_between(comm: Comm, form: Form[Coded], own: Coded, timer: WireTimer | None) -> list[Coded]:
    def exchange(parts: Sequence[Coded], timer: WireTimer | None, tag: str) -> list[Coded]:
        others = {id(part): part for rank, part in enumerate(parts) if rank != comm.rank}
        packed = {key: form.pack(comm, part) for key, part in others.items()}
        came = _all_to_all(comm, [packed.get(id(part), ()) for part in parts], timer, tag)
        return [
            parts[rank] if rank == comm.rank else form.unpack(comm, came[rank])
            for rank in range(comm.size)
        ]

    if comm.size == 2:
        return exchange([own, own], timer, "swap")
    terms = exchange(form.cut(own, comm.size), timer, "part")
    mine = form.add_up(comm, terms, comm.rank, comm.size)
    return form.join(exchange([mine] * comm.size, None, "sums"))


def _all_to_all(
    comm: Comm, parts: Sequence[Buffers], timer: WireTimer | None, tag: str = "probe"
) -> dict[int, Buffers]:
    """Each other worker's part for this one. An all-gather would forward parts over slow pairs."""
    others = [(comm.rank + distance) % comm.size for distance in range(1, comm.size)]
    for rank in others if timer else ():
        comm.post(rank, Packet((), "control"), tag)
    for rank in others:
        comm.post(rank, Packet(parts[rank], "gradient"), tag)
    came = {}
    for rank in others:
        began = comm.wait(rank, tag).time if timer else 0.0
        arrival = comm.wait(rank, tag)
        assert arrival.packet is not None
        came[rank] = arrival.packet.buffers
        if timer:
            timer.note(arrival.time - began, arrival.packet.nbytes, comm.size)
    return came


def _buffers_from(comm: Comm, rank: int, tag: str) -> Buffers:
    packet = comm.wait(rank, tag).packet
    assert packet is not None
    return packet.buffers


class FourBits:
    """The form of one vector with so many values. `errors` keeps what its sums leave out."""

    def __init__(self, count: int, errors: dict[str, torch.Tensor]):
        self._count = count
        self._errors = errors

    def pack(self, comm: Comm, x: Codes) -> Buffers:
        return tuple(x)

    def unpack(self, comm: Comm, buffers: Buffers) -> Codes:
        return Codes(*buffers)

    def _blocks(self, num_parts: int) -> list[int]:
        num_blocks = -(-self._count // BLOCK)
        return [num_blocks * part // num_parts for part in range(num_parts + 1)]

    def cut(self, x: Codes, num_parts: int) -> list[Codes]:
        """Parts of whole blocks are cut from the codes, and joined again, without decoding them."""
        return [
            Codes(x.codes[start * BLOCK // 2 : stop * BLOCK // 2], x.scales[start:stop])
            for start, stop in itertools.pairwise(self._blocks(num_parts))
        ]

    def join(self, parts: Sequence[Codes]) -> list[Codes]:
        return [Codes(*map(torch.cat, zip(*parts, strict=True)))]

    def add_up(self, comm: Comm, terms: Sequence[Codes], part: int, num_parts: int) -> Codes:
        start, stop = self._blocks(num_parts)[part : part + 2]
        count = min(stop * BLOCK, self._count) - start * BLOCK
        name = "host" if num_parts == 1 else "part"
        if name not in self._errors:
            self._errors[name] = terms[0].scales.new_zeros(count)
        total = self._errors[name]
        for term in terms:
            total.add_(from_e3m0(*term, count))
        rounded = Codes(*to_e3m0(total))
        total.sub_(from_e3m0(*rounded, count))
        comm.spend(dequantise_work(count * (len(terms) + 1)))
        comm.spend(quantise_work(count))
        return rounded


Unsent: TypeAlias = dict[tuple[int, int], torch.Tensor]
"""What the sums of a vector's signs have left out, by the part and the number of parts."""


class SparseSigns:
    """The form of several vectors that travel together.

    A part has every so many values, since large entries crowd in some layers.

    Args:
        likes: a vector of each one's length.
        unsent: for each vector.
        density: the share of a part that its sum keeps.
    """

    def __init__(self, likes: Sequence[torch.Tensor], unsent: Sequence[Unsent], density: float):
        self._counts = [len(like) for like in likes]
        self._device = "meta" if likes[0].is_meta else "cpu"
        self._unsent = unsent
        self._density = density

    def pack(self, comm: Comm, x: list[Signs]) -> Buffers:
        # In a simulation without values, what arrives has no entries to count.
        comm.spend(code_work(2 * sum(len(signs.index_K) for signs in x)))
        return pack_signs(x, self._counts)

    def unpack(self, comm: Comm, buffers: Buffers) -> list[Signs]:
        return unpack_signs(buffers, self._counts)

    def cut(self, x: list[Signs], num_parts: int) -> list[list[Signs]]:
        by_vector = [_cut(signs, num_parts) for signs in x]
        return [list(part) for part in zip(*by_vector, strict=True)]

    def join(self, parts: Sequence[list[Signs]]) -> list[list[Signs]]:
        """Each part stays a term, since it has a size of its own."""
        return [
            [Signs(index_K * len(parts) + number, value_K) for index_K, value_K in part]
            for number, part in enumerate(parts)
        ]

    def add_up(
        self, comm: Comm, terms: Sequence[list[Signs]], part: int, num_parts: int
    ) -> list[Signs]:
        sums = []
        for count, unsent, *own_terms in zip(self._counts, self._unsent, *terms, strict=True):
            if (part, num_parts) not in unsent:
                length = len(range(part, count, num_parts))
                zeros = torch.zeros(length, dtype=torch.float32, device=self._device)
                unsent[part, num_parts] = zeros
            total = unsent[part, num_parts]
            for term in own_terms:
                add_signs(total, term)
            sums.append(largest_signs(total, self._density))
            add_signs(total, sums[-1], -1)
            comm.spend(selection_work(len(total)))
            comm.spend(scatter_work((len(terms) + 1) * len(sums[-1].index_K)))
        return sums


def _cut(signs: Signs, num_parts: int) -> list[Signs]:
    if signs.index_K.is_meta:
        return [Signs(*(x[part::num_parts] for x in signs)) for part in range(num_parts)]
    place_K, part_K = np.divmod(signs.index_K.numpy(), num_parts)
    value_K = signs.value_K.numpy()
    chosen = (np.flatnonzero(part_K == part) for part in range(num_parts))
    return [Signs(torch.from_numpy(place_K[at]), torch.from_numpy(value_K[at])) for at in chosen]


def add_signs(x: torch.Tensor, signs: Signs, factor: int = 1) -> None:
    """Add the entries to a vector on their device."""
    if not x.is_meta:
        x.index_add_(0, signs.index_K, signs.value_K.to(x.dtype), alpha=factor)
