"""torch's collectives as programs on a communicator, over flat tensors in main memory.

Sums and broadcasts are thinwire's own collectives, which cross each host's link only once. All
others are one direct exchange. Results are equal on all ranks, bit for bit.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping, Sequence

import torch

from thinwire import collectives, errors
from thinwire.collectives._backend.errors import DeadlineError, InputError
from thinwire.collectives._backend.estimates import GATHER, Parts, missing, refuse
from thinwire.collectives._backend.members import Members
from thinwire.collectives._moves import take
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


_RELAYED = 16 << 10
"""Up to so many bytes, a tensor for all ranks of a group that `goes_on` is sent through rank 0. A
larger one would cross that host's link too often, and takes a round trip more instead."""

Tensors = Mapping[int, torch.Tensor]


def exchange(comm: Members, tag: str, sent: Tensors, expected: Tensors) -> list[torch.Tensor]:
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
        PeerDiedError: a sender is lost.
    """
    received = []
    for rank, part in zip(expected, collect(comm, tag, sent, expected), strict=True):
        received.append(refuse(tag, comm.rank_in_run(rank)) if part is None else part)
    return received


def collect(comm: Members, tag: str, sent: Tensors, expected: Tensors) -> list[torch.Tensor | None]:
    """As `exchange`, with None for a lost sender in a group that `goes_on`."""
    unique = {id(x): x for x in sent.values()}
    packets = {key: as_packet(x) for key, x in unique.items()}
    # Each rank begins with another receiver, so that they don't all share one link at first.
    for rank in sorted(sent, key=lambda rank: (rank - comm.rank) % comm.size):
        if rank != comm.rank:
            comm.post(rank, packets[id(sent[rank])], tag)
    own = packets[id(sent[comm.rank])] if comm.rank in sent else None
    return [_receive(comm, tag, rank, like, own) for rank, like in expected.items()]


def collect_from_all(
    comm: Members, tag: str, own: torch.Tensor, expected: Tensors
) -> list[torch.Tensor | None]:
    """As `collect`, where each rank sends one tensor to all. The survivors miss the same parts."""
    if not comm.goes_on:
        return collect(comm, tag, dict.fromkeys(expected, own), expected)
    if max(like.nbytes for like in expected.values()) <= _RELAYED:
        packet = as_packet(own)
        comm.post_to_all(packet, tag)
        return [_receive(comm, tag, rank, like, packet) for rank, like in expected.items()]

    def collect_among(living: Members) -> list[torch.Tensor | None]:
        ranks = [living.rank_in_run(rank) for rank in range(living.size)]
        likes = dict(enumerate(expected[rank] for rank in ranks))
        came = exchange(living, tag, dict.fromkeys(likes, own), likes)
        return list(map(dict(zip(ranks, came, strict=True)).get, expected))

    return comm.among_survivors(collect_among)


def as_packet(flat: torch.Tensor) -> Packet:
    """A copy of a tensor of any dtype."""
    return Packet.of(_sendable(flat), kind="dense")


def _receive(
    comm: Members, tag: str, rank: int, like: torch.Tensor, own: Packet | None
) -> torch.Tensor | None:
    packet = own if rank == comm.rank else comm.packet_of(rank, tag)
    if packet is None:
        return None
    [flat] = packet.buffers
    if flat.nbytes != like.nbytes or flat.dtype != _sent_dtype(like.dtype):
        raise InputError(
            f"{tag}: rank {comm.rank_in_run(rank)} sent {flat.numel()} x {flat.dtype}, but "
            f"rank {comm.rank_in_run(comm.rank)} expects {like.numel()} x {like.dtype}"
        )
    return flat.view(like.dtype) if len(flat) else flat.to(like.dtype)


def _sent_dtype(dtype: torch.dtype) -> torch.dtype:
    return dtype if dtype in DTYPES else torch.uint8


def _sendable(flat: torch.Tensor) -> torch.Tensor:
    """The same memory, as bytes if packets don't know its dtype."""
    dtype = _sent_dtype(flat.dtype)
    return flat.view(dtype) if len(flat) else flat.to(dtype)


def broadcast(comm: Members, flat: torch.Tensor, root: int) -> torch.Tensor:
    """The root's tensor; `flat` may be overwritten. Blocks."""

    def broadcast_among(living: Members) -> None:
        ranks = [living.rank_in_run(rank) for rank in range(living.size)]
        if root not in ranks:
            refuse("broadcast", root)
        collectives.broadcast(living, _sendable(flat), ranks.index(root), "broadcast")

    if not comm.goes_on:
        collectives.broadcast(comm.all_of_them("broadcast"), _sendable(flat), root, "broadcast")
    elif flat.nbytes > _RELAYED:
        comm.among_survivors(broadcast_among)
    elif comm.rank == root:
        comm.post_to_all(as_packet(flat), "broadcast")
    else:
        return exchange(comm, "broadcast", {}, {root: flat})[0]
    return flat


def all_gather(comm: Members, flat: torch.Tensor, expected: Tensors) -> list[torch.Tensor]:
    """Every rank's tensor, with the size and dtype of the expected one. Blocks."""
    parts = collect_from_all(comm, "all_gather", flat, expected)
    return _agreed(comm, parts, completed(comm, "all_gather", parts, GATHER, expected))


def all_reduce(comm: Members, flat: torch.Tensor, op: str) -> torch.Tensor:
    """The reduction over all ranks; `flat` may be overwritten. Blocks."""
    if flat.is_sparse:
        return _sum_sparse(comm, flat)
    if op in ("SUM", "AVG") and flat.dtype != torch.bool and flat.nbytes > _DIRECT:
        return _divided(collectives.all_reduce(comm.all_of_them("all_reduce"), flat), op, comm.size)
    parts = collect_from_all(comm, "all_reduce", flat, dict.fromkeys(range(comm.size), flat))
    return reduced(_agreed(comm, parts, completed(comm, "all_reduce", parts, op)), op)


def completed(
    comm: Members, name: str, parts: Parts, op: str, expected: Tensors | None = None
) -> list[torch.Tensor]:
    """Every rank's part of a reduction, or of a gather into the expected tensors.

    Raises:
        PeerDiedError: a rank is lost, and the caller's block doesn't know its part.
    """
    lost = missing(parts)
    are_alike = expected is None or len({like.numel() for like in expected.values()}) == 1
    if comm.stand_in is not None and are_alike:
        whole = comm.stand_in.complete(parts, comm.rank, op)
        if whole is not None:
            return whole
    if lost:
        refuse(name, lost[0])
    return [part for part in parts if part is not None]


def _agreed(comm: Members, parts: Parts, whole: list[torch.Tensor]) -> list[torch.Tensor]:
    """With rank 0's stand-ins, since a script may branch on the result. Blocks."""
    if comm.stand_in is not None and not comm.stand_in.is_agreed:
        for rank in missing(parts):
            whole[rank] = broadcast(comm, whole[rank], 0)
    return whole


_DIRECT = 4096
"""Up to so many bytes, each rank sends its tensor to all others, which takes one latency."""


def reduced(parts: Sequence[torch.Tensor], op: str) -> torch.Tensor:
    """The ranks' tensors, reduced in the order of the ranks."""
    return _divided(functools.reduce(REDUCTIONS[op], parts), op, len(parts))


def _divided(total: torch.Tensor, op: str, size: int) -> torch.Tensor:
    if op != "AVG":
        return total
    return total.div(size, rounding_mode=None if total.is_floating_point() else "trunc")


def roll_call(comm: Members, timeout: float, wait_all_ranks: bool) -> None:
    """Fail on all ranks unless each reports to rank 0 within `timeout` seconds. Blocks.

    The errors begin with gloo's words, in which scripts look for the late ranks.
    """
    tag = "monitored_barrier"
    if comm.rank:
        comm.post(0, Packet((), kind="control"), tag)
        [late] = exchange(comm, tag, {}, {0: torch.empty(comm.size, dtype=torch.bool)})
        if late.any():
            raise DeadlineError(
                f"Rank {comm.rank} successfully reached monitoredBarrier, but received errors "
                "while waiting for send/recv from rank 0, which has given up rank "
                + ", ".join(map(str, late.nonzero().flatten().tolist()))
            )
        return
    until = time.monotonic() + timeout
    late = torch.zeros(comm.size, dtype=torch.bool)
    for rank in range(1, comm.size):
        try:
            comm.packet_of(rank, tag, max(until - time.monotonic(), 0.0))
        except (errors.DeadlineError, errors.PeerFinishedError):
            late[rank] = True
    exchange(comm, tag, dict.fromkeys(range(1, comm.size), late), {})
    ranks = list(map(str, late.nonzero().flatten().tolist()))
    if ranks and not timeout:
        raise DeadlineError("Rank 0 timed out in monitoredBarrier after 0 ms")
    if ranks:
        who = f"Ranks {', '.join(ranks)}" if wait_all_ranks else f"Rank {ranks[0]}"
        raise DeadlineError(f"{who} failed to pass monitoredBarrier in {1000 * timeout:g} ms")


def _sum_sparse(comm: Members, x: torch.Tensor) -> torch.Tensor:
    """The sum of all ranks' sparse COO tensors, as of an embedding's gradient. Blocks."""
    comm = comm.all_of_them("all_reduce")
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
