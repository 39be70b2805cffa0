"""A sum over the workers that travels while they compute, in 32 or in 4 bits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import torch

from thinwire._base.flat import pieces
from thinwire.collectives import all_gather_buffers, all_reduce, reduce
from thinwire.compress.cost import dequantise_work, quantise_work
from thinwire.compress.few_bits import BLOCK, from_e3m0, to_e3m0
from thinwire.wire.base import Comm
from thinwire.wire.hosts import levels_of, ranks_by_host
from thinwire.wire.packet import Packet
from thinwire.wire.staging import to_host
from thinwire.worker import Worker

Reader: TypeAlias = Callable[[slice], torch.Tensor]
"""Returns a piece of a vector."""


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
    return _start_sum(w, x, bits, key)[0]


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
    if bits == 4 and ranks_by_host(w.comm.hosts):
        return _start_sum_of_hosts(w, x, key, feedback=True)
    if bits == 32 or w.size != 2:
        return _start_sum(w, x, bits, key)
    with w.phase("encode"):
        coded = to_host(*to_e3m0(x))
        w.comm.spend(quantise_work(len(x)))
    task = w.comm.start(lambda comm: all_gather_buffers(comm, coded, tag="swap"), key)

    def wait() -> Reader:
        both = task.wait()
        with w.phase("merge"):
            w.comm.spend(dequantise_work(2 * len(x)))
        return _sum_reader(both, True, x)

    return wait, _reader([coded], [len(x)], x)


def sum_in_4_bits(comm: Comm, x: torch.Tensor) -> None:
    """Sum a float vector in host memory over two or more workers, in place, with the roundings of
    `start_sum_with_feedback`. Blocks."""
    num_hosts = len(ranks_by_host(comm.hosts))
    swaps = (num_hosts or comm.size) == 2
    if num_hosts:
        sums, _ = _sum_by_hosts(comm, x, swaps, feedback=False)
    else:
        _, sums = _round_and_sum(comm, x, swaps)
    comm.spend(dequantise_work((1 + swaps) * len(x)))
    read = _sum_reader(sums, swaps, x)
    for piece in pieces(x):
        x[piece] = read(piece)


def _start_sum(
    w: Worker, x: torch.Tensor, bits: int, key: str
) -> tuple[Callable[[], Reader], Reader]:
    sent: Reader = x.__getitem__
    if w.size == 1:
        alone = x.clone()
        return lambda: alone.__getitem__, sent
    if bits == 32:
        (own,) = Packet.of(x).buffers
        dense = w.comm.start(lambda comm: all_reduce(comm, own), key)
        return lambda: dense.wait().to(x.device).__getitem__, sent
    if ranks_by_host(w.comm.hosts):
        return _start_sum_of_hosts(w, x, key, feedback=False)
    parts = x.tensor_split(w.size)
    counts = [len(part) for part in parts]
    with w.phase("encode"):
        coded = [to_host(*to_e3m0(part)) for part in parts]
        w.comm.spend(quantise_work(len(x)))
    mine, sent = pieces(parts[w.rank]) or [slice(0, 0)], _reader(coded, counts, x)
    task = w.comm.start(lambda comm: _sum_of_parts(comm, coded, mine), key)

    def wait() -> Reader:
        sums = task.wait()
        with w.phase("merge"):
            w.comm.spend(dequantise_work(len(x)))
        return _reader(sums, counts, x)

    return wait, sent


def _start_sum_of_hosts(
    w: Worker, x: torch.Tensor, key: str, feedback: bool
) -> tuple[Callable[[], Reader], Reader]:
    num_hosts = len(ranks_by_host(w.comm.hosts))
    swaps = feedback and num_hosts == 2
    (own,) = to_host(*Packet.of(x).buffers)
    task = w.comm.start(lambda comm: _sum_by_hosts(comm, own, swaps, feedback), key)
    error: list[torch.Tensor] = []

    def wait() -> Reader:
        sums, error[:] = task.wait()
        with w.phase("merge"):
            w.comm.spend(dequantise_work((1 + swaps) * len(x)))
        return _sum_reader(sums, swaps, x)

    return wait, lambda piece: x[piece] - error[0][piece].to(x)


def _sum_reader(
    sums: Sequence[Sequence[torch.Tensor]], swapped: bool, like: torch.Tensor
) -> Reader:
    """Of the sum of two swapped vectors, or else of one that is coded in equal parts."""
    if swapped:
        return lambda piece: (
            decode_piece(sums[0], piece).add_(decode_piece(sums[1], piece)).to(like)
        )
    return _reader(sums, [len(part) for part in like.tensor_split(len(sums))], like)


def _reader(
    coded: Sequence[Sequence[torch.Tensor]], counts: Sequence[int], like: torch.Tensor
) -> Reader:
    """Of a vector whose parts have these codes and lengths."""

    def read(piece: slice) -> torch.Tensor:
        found, start, stop = [], piece.start, piece.stop
        for each, count in zip(coded, counts, strict=True):
            if stop >= 0 and start <= count:
                found.append(decode_piece(each, slice(max(start, 0), min(stop, count))))
            start, stop = start - count, stop - count
        return (found[0] if len(found) == 1 else torch.cat(found)).to(like)

    return read


def decode_piece(coded: Sequence[torch.Tensor], piece: slice) -> torch.Tensor:
    """A piece of the vector that has these codes and scales."""
    (codes, scales), start, stop = coded, piece.start - piece.start % BLOCK, piece.stop
    codes, scales = codes[start // 2 : -(-stop // 2)], scales[start // BLOCK : -(-stop // BLOCK)]
    return from_e3m0(codes, scales, stop - start)[piece.start - start :]


def _sum_by_hosts(
    comm: Comm, own: torch.Tensor, swaps: bool, feedback: bool
) -> tuple[list[tuple[torch.Tensor, ...]], tuple[torch.Tensor, ...]]:
    """Sum in 4 bits between the hosts; `own` is overwritten.

    Returns:
        Codes and scales, as `_sum_of_parts` with a part for each host or, with `swaps`, of each
        host's whole vector. Then, with `feedback`, this worker's share of what rounding its host's
        vector has left out.
    """
    levels, num_hosts = levels_of(comm), len(ranks_by_host(comm.hosts))
    assert levels is not None
    inside, between = levels
    reduce(inside, own)
    if between is None:
        came = [inside.wait(0, "sums").packet for _ in range(num_hosts + feedback)]
        buffers = [packet.buffers for packet in came if packet is not None]
        return buffers[:num_hosts], buffers[-1] if feedback else ()
    sent, sums = _round_and_sum(between, own, swaps)
    if feedback:
        for piece in pieces(own):
            own[piece].sub_(sent(piece)).div_(inside.size)
        comm.spend(dequantise_work(len(own)))
    for rank in range(1, inside.size):
        for buffers in [*sums, (own,)] if feedback else sums:
            inside.post(rank, Packet(buffers, "gradient"), "sums")
    return sums, (own,) if feedback else ()


def _round_and_sum(
    comm: Comm, own: torch.Tensor, swaps: bool
) -> tuple[Reader, list[tuple[torch.Tensor, ...]]]:
    """What reads `own` as it was sent, and the codes and scales for `_sum_reader`."""
    parts = own.tensor_split(1 if swaps else comm.size)
    comm.spend(quantise_work(len(own)))
    coded = [to_e3m0(part) for part in parts]
    sent = _reader(coded, [len(part) for part in parts], own)
    if swaps:
        return sent, all_gather_buffers(comm, coded[0], tag="swap")
    return sent, _sum_of_parts(comm, coded, pieces(parts[comm.rank]) or [slice(0, 0)])


def _sum_of_parts(
    comm: Comm, coded: Sequence[tuple[torch.Tensor, ...]], mine: Sequence[slice]
) -> list[tuple[torch.Tensor, ...]]:
    """Codes and scales of each part's sum; `mine` are the pieces of this worker's part."""
    others = [(comm.rank + i) % comm.size for i in range(1, comm.size)]
    for rank in others:
        comm.post(rank, Packet(coded[rank], "gradient"), "part")
    came, sums, count = [], [], mine[-1].stop
    for rank in others:
        packet = comm.wait(rank, "part").packet
        assert packet is not None
        came.append(packet.buffers)
    for piece in mine:
        total = decode_piece(coded[comm.rank], piece)
        for theirs in came:
            total.add_(decode_piece(theirs, piece))
        sums.append(to_e3m0(total))
    comm.spend(dequantise_work(count * comm.size))
    comm.spend(quantise_work(count))
    buffers = [torch.cat(each) for each in zip(*sums, strict=True)]
    return all_gather_buffers(comm, buffers, tag="sums")
