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

    Two workers swap their vectors. That takes as many bytes, and their sum isn't rounded again.

    Returns:
        What waits for the sum, and what reads `x` as this worker has sent it. The caller can send
        the difference later. A host that adds several vectors before it rounds can't tell that
        difference by worker, so there `x` is read as it is.
    """
    if bits == 32 or w.size != 2 or ranks_by_host(w.comm.hosts):
        return _start_sum(w, x, bits, key)
    with w.phase("encode"):
        coded = to_host(*to_e3m0(x))
        w.comm.spend(quantise_work(len(x)))
    task = w.comm.start(lambda comm: all_gather_buffers(comm, coded, tag="swap"), key)

    def wait() -> Reader:
        first, second = task.wait()
        with w.phase("merge"):
            w.comm.spend(dequantise_work(2 * len(x)))
        return lambda piece: _decode(first, piece).add_(_decode(second, piece)).to(x)

    return wait, _reader([coded], [len(x)], x)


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
    num_hosts = len(ranks_by_host(w.comm.hosts))
    parts = x.tensor_split(num_hosts or w.size)
    counts = [len(part) for part in parts]
    if num_hosts:
        (own,) = to_host(*Packet.of(x).buffers)
        task = w.comm.start(lambda comm: _sum_by_hosts(comm, own, num_hosts), key)
    else:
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


def _reader(
    coded: Sequence[Sequence[torch.Tensor]], counts: Sequence[int], like: torch.Tensor
) -> Reader:
    """Of a vector whose parts have these codes and lengths."""

    def read(piece: slice) -> torch.Tensor:
        found, start, stop = [], piece.start, piece.stop
        for each, count in zip(coded, counts, strict=True):
            if stop >= 0 and start <= count:
                found.append(_decode(each, slice(max(start, 0), min(stop, count))))
            start, stop = start - count, stop - count
        return (found[0] if len(found) == 1 else torch.cat(found)).to(like)

    return read


def _decode(coded: Sequence[torch.Tensor], piece: slice) -> torch.Tensor:
    (codes, scales), start, stop = coded, piece.start - piece.start % BLOCK, piece.stop
    codes, scales = codes[start // 2 : -(-stop // 2)], scales[start // BLOCK : -(-stop // BLOCK)]
    return from_e3m0(codes, scales, stop - start)[piece.start - start :]


def _sum_by_hosts(comm: Comm, own: torch.Tensor, num_hosts: int) -> list[tuple[torch.Tensor, ...]]:
    """As `_sum_of_parts`, with a part for each host; `own` is overwritten."""
    levels = levels_of(comm)
    assert levels is not None
    inside, between = levels
    reduce(inside, own)
    if between is None:
        came = [inside.wait(0, "sums").packet for _ in range(num_hosts)]
        return [packet.buffers for packet in came if packet is not None]
    parts = own.tensor_split(num_hosts)
    comm.spend(quantise_work(len(own)))
    mine = pieces(parts[between.rank]) or [slice(0, 0)]
    sums = _sum_of_parts(between, [to_e3m0(part) for part in parts], mine)
    for rank in range(1, inside.size):
        for buffers in sums:
            inside.post(rank, Packet(buffers, "gradient"), "sums")
    return sums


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
        total = _decode(coded[comm.rank], piece)
        for theirs in came:
            total.add_(_decode(theirs, piece))
        sums.append(to_e3m0(total))
    comm.spend(dequantise_work(count * comm.size))
    comm.spend(quantise_work(count))
    buffers = [torch.cat(each) for each in zip(*sums, strict=True)]
    return all_gather_buffers(comm, buffers, tag="sums")
