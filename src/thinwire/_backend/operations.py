"""torch's collectives as programs on a communicator, over flat tensors in main memory.

Sums and broadcasts are thinwire's own collectives, which cross each host's link only once. All
others are one direct exchange. Results are equal on all ranks, bit for bit.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence

import torch

from thinwire import collectives
from thinwire.collectives._moves import rank_in_run, take
from thinwire.errors import InputError
from thinwire.wire.base import Comm
from thinwire.wire.packet import DTYPES, Packet

REDUCTIONS: dict[str, Callable[[torch.Tensor, torch.Tensor], torch.Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
"""By the name of torch's `ReduceOp`."""


def exchange(
    comm: Comm, tag: str, sent: Mapping[int, torch.Tensor], expected: Mapping[int, torch.Tensor]
) -> list[torch.Tensor]:
    """Send tensors to some ranks, and receive tensors from some. Blocks.

    Args:
        comm: the group.
        tag: the operation's name.
        sent: by receiver, which may be this rank.
        expected: by sender, a tensor with the size and dtype that must come. It isn't touched.

    Returns:
        What came, in the order of `expected`.

    Raises:
        InputError: a rank has sent another size or dtype.
    """
    unique = {id(x): x for x in sent.values()}
    packets = {key: Packet.of(_sendable(x), kind="dense") for key, x in unique.items()}
    # Each rank begins with another receiver, so that they don't all share one link at first.
    for rank in sorted(sent, key=lambda rank: (rank - comm.rank) % comm.size):
        if rank != comm.rank:
            comm.post(rank, packets[id(sent[rank])], tag)
    received = []
    for rank, like in expected.items():
        packet = packets[id(sent[rank])] if rank == comm.rank else take(comm, rank, tag)
        [flat] = packet.buffers
        if flat.nbytes != like.nbytes or flat.dtype != _sent_dtype(like.dtype):
            raise InputError(
                f"{tag}: rank {rank_in_run(comm, rank)} sent {flat.numel()} x {flat.dtype}, but "
                f"rank {rank_in_run(comm, comm.rank)} expects {like.numel()} x {like.dtype}"
            )
        received.append(flat.view(like.dtype) if len(flat) else flat.to(like.dtype))
    return received


def _sent_dtype(dtype: torch.dtype) -> torch.dtype:
    return dtype if dtype in DTYPES else torch.uint8


def _sendable(flat: torch.Tensor) -> torch.Tensor:
    """The same memory, as bytes if packets don't know its dtype."""
    dtype = _sent_dtype(flat.dtype)
    return flat.view(dtype) if len(flat) else flat.to(dtype)


def broadcast(comm: Comm, flat: torch.Tensor, root: int) -> torch.Tensor:
    """The root's tensor, written into `flat`. Blocks."""
    collectives.broadcast(comm, _sendable(flat), root, "broadcast")
    return flat


def all_reduce(comm: Comm, flat: torch.Tensor, op: str) -> torch.Tensor:
    """The reduction over all ranks; `flat` may be overwritten. Blocks."""
    if op in ("SUM", "AVG") and flat.dtype != torch.bool and flat.nbytes > _DIRECT:
        return _divided(collectives.all_reduce(comm, flat), op, comm.size)
    everybody = dict.fromkeys(range(comm.size), flat)
    return reduced(exchange(comm, "all_reduce", everybody, everybody), op)


_DIRECT = 4096
"""Up to so many bytes, each rank sends its tensor to all others, which takes one latency."""


def reduced(parts: Sequence[torch.Tensor], op: str) -> torch.Tensor:
    """The ranks' tensors, reduced in the order of the ranks."""
    return _divided(functools.reduce(REDUCTIONS[op], parts), op, len(parts))


def _divided(total: torch.Tensor, op: str, size: int) -> torch.Tensor:
    if op != "AVG":
        return total
    return total.div(size, rounding_mode=None if total.is_floating_point() else "trunc")


def sum_sparse(comm: Comm, x: torch.Tensor) -> torch.Tensor:
    """The sum of all ranks' sparse COO tensors, as of an embedding's gradient. Blocks."""
    x = x.coalesce()
    own = Packet.of(x.indices(), x.values(), kind="sparse")
    for rank in range(comm.size):
        if rank != comm.rank:
            comm.post(rank, own, "all_reduce")
    packets = [own if r == comm.rank else take(comm, r, "all_reduce") for r in range(comm.size)]
    indices = torch.cat([packet.buffers[0].view(x.sparse_dim(), -1) for packet in packets], dim=1)
    values = torch.cat([packet.buffers[1] for packet in packets])
    values = values.view(indices.shape[1], *x.shape[x.sparse_dim() :])
    return torch.sparse_coo_tensor(indices, values, x.shape, check_invariants=True).coalesce()
