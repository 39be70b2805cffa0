"""A sum over the workers that travels while they compute, in 32 or in 4 bits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

import torch

from thinwire._base.flat import pieces
from thinwire.collectives import all_gather_buffers, all_reduce, reduce
from thinwire.compress.cost import dequantise_work, quantise_work
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.methods._coded_sums import Buffers, all_to_all, others_in_turn, sum_between
from thinwire.wire.base import Comm
from thinwire.wire.hosts import levels_of, ranks_by_host
from thinwire.wire.packet import Packet
from thinwire.wire.staging import to_host
from thinwire.worker import Worker

Reader: TypeAlias = Callable[[slice], torch.Tensor]
"""Returns a piece of a vector."""

_Parts: TypeAlias = list[Buffers]
"""The codes and scales of a vector's consecutive parts, as `tensor_split` cuts them."""


def start_sum_in_pieces(w: Worker, x: torch.Tensor, bits: int, key: str) -> Callable[[], Reader]:
    """Begin an all-reduce; never blocks.

    With 4 bits each worker gets one part of all vectors, adds them in float32, and sends the sum to
    all in 4 bits again: an eighth of a ring's bytes at any number of workers, and two roundings.
    A host with several workers adds their vectors before it rounds, and then counts as one.

    Args:
        w: the worker.
        x: 1-D; may be written as soon as this returns.
        bits: of a value on the wire: 32, or 4 (E3M0).
        key: see `Comm.start`.

    Returns:
        What waits for the sum: the same bits on all workers, with the device and dtype of `x`.
        Its pieces are decoded when they are read.
    """
    return _start_sum(w, x, bits, key, feedback=False)[0]


def start_sum_with_feedback(
    w: Worker, x: torch.Tensor, bits: int, key: str
) -> tuple[Callable[[], Reader], Reader]:
    """As `start_sum_in_pieces`, but `x` must stay as it is until both results have been read.

    Two workers or hosts swap their vectors. That takes as many bytes, and their sum isn't rounded
    again.

    Returns:
        What waits for the sum, and what then reads `x` as this worker has sent it. The caller can
        send the difference later. The workers of a host divide the error of its rounding equally.
    """
    return _start_sum(w, x, bits, key, feedback=True)


def sum_in_4_bits(comm: Comm, x: torch.Tensor) -> None:
    """Sum a float vector in host memory over two or more workers, in place, with the roundings of
    `start_sum_with_feedback`. Blocks."""
    if num_hosts := len(ranks_by_host(comm.hosts)):
        terms, _ = _sum_by_hosts(comm, x, swaps=num_hosts == 2, feedback=False)
    else:
        terms = _sum(comm, _code(comm, x, swaps=comm.size == 2), x)
    comm.spend(dequantise_work(len(terms) * len(x)))
    read = _reader(terms, x)
    for piece in pieces(x):
        x[piece] = read(piece)


def _start_sum(
    w: Worker, x: torch.Tensor, bits: int, key: str, feedback: bool
) -> tuple[Callable[[], Reader], Reader]:
    if w.size == 1:
        alone = x.clone()
        return lambda: alone.__getitem__, x.__getitem__
    if bits == 32:
        (own,) = Packet.of(x).buffers
        dense = w.comm.start(lambda comm: all_reduce(comm, own), key)
        return lambda: dense.wait().to(x.device).__getitem__, x.__getitem__
    if ranks_by_host(w.comm.hosts):
        return _start_sum_of_hosts(w, x, key, feedback)
    with w.phase("encode"):
        coded = _code(w.comm, x, swaps=feedback and w.size == 2)
    task = w.comm.start(lambda comm: _sum(comm, coded, x), key)
    return lambda: _merged(w, task.wait(), x), _reader([coded], x)


def _start_sum_of_hosts(
    w: Worker, x: torch.Tensor, key: str, feedback: bool
) -> tuple[Callable[[], Reader], Reader]:
    swaps = feedback and len(ranks_by_host(w.comm.hosts)) == 2
    (own,) = to_host(*Packet.of(x).buffers)
    task = w.comm.start(lambda comm: _sum_by_hosts(comm, own, swaps, feedback), key)
    error: list[torch.Tensor] = []

    def wait() -> Reader:
        terms, error[:] = task.wait()
        return _merged(w, terms, x)

    return wait, lambda piece: x[piece] - error[0][piece].to(x)


def _merged(w: Worker, terms: Sequence[_Parts], like: torch.Tensor) -> Reader:
    with w.phase("merge"):
        w.comm.spend(dequantise_work(len(terms) * len(like)))
    return _reader(terms, like)


def _reader(terms: Sequence[_Parts], like: torch.Tensor) -> Reader:
    """Of the sum of vectors, with the length, device and dtype of `like`."""
    counts = [len(part) for part in like.tensor_split(len(terms[0]))]

    def decode(term: _Parts, piece: slice) -> torch.Tensor:
        found, start, stop = [], piece.start, piece.stop
        for part, count in zip(term, counts, strict=True):
            if stop >= 0 and start <= count:
                found.append(_decode_piece(part, slice(max(start, 0), min(stop, count))))
            start, stop = start - count, stop - count
        return found[0] if len(found) == 1 else torch.cat(found)

    def read(piece: slice) -> torch.Tensor:
        total = decode(terms[0], piece)
        for term in terms[1:]:
            total.add_(decode(term, piece))
        return total.to(like)

    return read


def _decode_piece(coded: Buffers, piece: slice) -> torch.Tensor:
    """A piece of the vector that has these codes and scales."""
    (codes, scales), start, stop = coded, piece.start - piece.start % BLOCK, piece.stop
    codes, scales = codes[start // 2 : -(-stop // 2)], scales[start // BLOCK : -(-stop // BLOCK)]
    return from_e3m0(codes, scales, stop - start)[piece.start - start :]


def _sum_by_hosts(
    comm: Comm, own: torch.Tensor, swaps: bool, feedback: bool
) -> tuple[list[_Parts], Buffers]:
    """Sum in 4 bits between the hosts; `own` is overwritten.

    A host adds its vectors before it codes them. `coded_sum` would round each of them first, which
    only a method can afford that sends the errors later.

    Returns:
        The terms of the sum. Then, with `feedback`, this worker's share of what rounding its host's
        vector has left out.
    """
    levels, num_hosts = levels_of(comm), len(ranks_by_host(comm.hosts))
    assert levels is not None
    inside, between = levels
    reduce(inside, own)
    if between is None:
        came = [inside.wait(0, "sums").packet for _ in range(num_hosts + feedback)]
        buffers = [packet.buffers for packet in came if packet is not None]
        parts = buffers[:num_hosts]
        return [[part] for part in parts] if swaps else [parts], buffers[-1] if feedback else ()
    coded = _code(between, own, swaps)
    terms = _sum(between, coded, own)
    if feedback:
        sent = _reader([coded], own)
        for piece in pieces(own):
            own[piece].sub_(sent(piece)).div_(inside.size)
        comm.spend(dequantise_work(len(own)))
    parts = [part for term in terms for part in term]
    for rank in range(1, inside.size):
        for buffers in [*parts, (own,)] if feedback else parts:
            inside.post(rank, Packet(buffers, "gradient"), "sums")
    return terms, (own,) if feedback else ()


def _code(comm: Comm, x: torch.Tensor, swaps: bool) -> _Parts:
    """In main memory, with a part for each worker, or whole if two workers swap their vectors."""
    coded = [to_host(*to_e3m0(part)) for part in x.tensor_split(1 if swaps else comm.size)]
    comm.spend(quantise_work(len(x)))
    return coded


def _sum(comm: Comm, coded: _Parts, like: torch.Tensor) -> list[_Parts]:
    return sum_between(comm, _FourBits(like), coded, _exchange, may_swap=len(coded) == 1)


def _exchange(comm: Comm, parts: Sequence[Buffers], tag: str) -> dict[int, Buffers]:
    """What is the same for all goes by an all-gather, which takes fewer messages."""
    if tag == "part":
        return all_to_all(comm, parts, tag)
    return dict(enumerate(all_gather_buffers(comm, parts[comm.rank - 1], tag=tag)))


class _FourBits(NamedTuple):
    """The `Form` of a vector as long as `like`. Its parts and the order of its additions decide
    the bits of `streaming`, so they can't be those of `continuous`."""

    like: torch.Tensor

    def pack(self, x: _Parts) -> Buffers:
        (part,) = x
        return part

    def unpack(self, buffers: Buffers) -> _Parts:
        return [buffers]

    def cut(self, x: _Parts, num_parts: int) -> list[_Parts]:
        return [[part] for part in x]

    def join(self, parts: Sequence[_Parts]) -> list[_Parts]:
        return [[self.pack(part) for part in parts]]

    def add_up(
        self, comm: Comm, terms: Sequence[_Parts], part: int, num_parts: int, cut_into: int = 1
    ) -> _Parts:
        own = self.like.tensor_split(num_parts)[part]
        sums = []
        for piece in pieces(own) or [slice(0, 0)]:
            total = _decode_piece(self.pack(terms[comm.rank]), piece)
            for rank in others_in_turn(comm):
                total.add_(_decode_piece(self.pack(terms[rank]), piece))
            sums.append(to_e3m0(total))
        comm.spend(dequantise_work(len(own) * len(terms)))
        comm.spend(quantise_work(len(own)))
        return [tuple(torch.cat(buffers) for buffers in zip(*sums, strict=True))]
