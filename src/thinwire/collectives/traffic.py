"""How many bytes each rank sends in a collective: the other half of `costs`.

Every function has the name and the arguments of its companion in `costs`, without latency and rate,
and returns a tuple, by rank, of the bytes that `Meter.sent` counts. A plan may quote their maximum
or mean; a run quotes its meters. `hosts`, where a function takes it, is `Comm.hosts`; bytes that
stay inside a host count, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from thinwire.collectives import _schedule as schedule
from thinwire.collectives._schedule import blocks_by_round, check_size, held_by, packets_of, rounds
from thinwire.collectives.dense import choose_all_reduce
from thinwire.wire.hosts import ranks_by_host
from thinwire.wire.packet import header_nbytes


def _size(payload: int, num_buffers: int, header: bool) -> int:
    return payload + (header_nbytes(num_buffers) if header else 0)


def _dense(numel: int, itemsize: int, header: bool) -> int:
    """Bytes of a packet with a dense tensor; an empty one is not sent."""
    return _size(numel * itemsize, 1, header) if numel else 0


def _chunks(num_workers: int, numel: int, itemsize: int, header: bool) -> list[int]:
    """Bytes of the ring's chunks as packets."""
    return [_dense(n, itemsize, header) for n in schedule.dealt(numel, num_workers)]


def added(each: Iterable[Sequence[int]]) -> list[int]:
    """Bytes by rank of several exchanges together, at least one."""
    return [sum(of_rank) for of_rank in zip(*each, strict=True)]


def two_levels(
    groups: Sequence[Sequence[int]],
    inside: Callable[[int], Sequence[int]],
    between: Sequence[int],
) -> tuple[int, ...]:
    """By rank, from the bytes inside a host of so many ranks, and those of each host to others."""
    sent: dict[int, int] = {}
    for ranks, across in zip(groups, between, strict=True):
        sent.update(zip(ranks, inside(len(ranks)), strict=True))
        sent[ranks[0]] += across
    return tuple(sent[rank] for rank in sorted(sent))


def all_reduce(
    num_workers: int, numel: int, *, itemsize: int = 4, hosts: tuple[int, ...] | None = None
) -> tuple[int, ...]:
    """Of the algorithm that `auto` chooses."""
    if groups := ranks_by_host(hosts):
        between = all_reduce(len(groups), numel, itemsize=itemsize)
        return two_levels(groups, lambda n: all_reduce_tree(n, numel, itemsize=itemsize), between)
    named = {
        "halving_doubling": all_reduce_halving_doubling,
        "ring": all_reduce_ring,
        "segmented_ring": all_reduce_segmented_ring,
        "tree": all_reduce_tree,
    }
    chosen = named[choose_all_reduce(num_workers, numel * itemsize)]
    return chosen(num_workers, numel, itemsize=itemsize)


def all_reduce_ring(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """2((P-1)/P)·n each, to within a chunk."""
    check_size(num_workers, numel)
    return _twice_round(_chunks(num_workers, numel, itemsize, header))


def all_reduce_segmented_ring(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """As of the ring, with a header for each segment."""
    check_size(num_workers, numel)
    chunks = schedule.segmented_chunks(num_workers, numel)
    return _twice_round([sum(_dense(n, itemsize, header) for n in each) for each in chunks])


def _twice_round(chunks: Sequence[int]) -> tuple[int, ...]:
    """Each rank passes on all chunks twice, but never the one whose last stop it is."""
    size, whole = len(chunks), sum(chunks)
    return tuple(
        2 * whole - chunks[r] - chunks[(r + 1) % size] if size > 1 else 0 for r in range(size)
    )


def reduce_scatter_ring(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """((P-1)/P)·n each, to within a chunk."""
    check_size(num_workers, numel)
    chunks = _chunks(num_workers, numel, itemsize, header)
    return tuple(sum(chunks) - chunk for chunk in chunks)


def all_reduce_halving_doubling(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """2((P-1)/P)·n at powers of two; otherwise the folded ranks send n, their partners n more."""
    check_size(num_workers, numel)
    plan = schedule.halving_doubling(num_workers, numel, lambda n: _dense(n, itemsize, header))
    return schedule.sent_bytes(plan)


def all_reduce_tree(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """n from a leaf, ceil(log2 P)·n from the root."""
    check_size(num_workers, numel)
    return schedule.sent_bytes(schedule.tree(num_workers, _dense(numel, itemsize, header)))


def reduce(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """n from every rank but the root, here rank 0."""
    check_size(num_workers, numel)
    nbytes = _dense(numel, itemsize, header)
    return schedule.sent_bytes(schedule.reduce(num_workers, nbytes))


def broadcast(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """n per child in the tree, here with root 0."""
    check_size(num_workers, numel)
    nbytes = _dense(numel, itemsize, header)
    return schedule.sent_bytes(schedule.broadcast(num_workers, nbytes))


def gather(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """n from every rank but the root, here rank 0."""
    check_size(num_workers, numel)
    nbytes = _dense(numel, itemsize, header)
    return (0, *[nbytes] * (num_workers - 1))


def parameter_server(
    num_remote: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """n from each remote worker; last, R·n from the server."""
    check_size(num_remote + 1, numel)
    nbytes = _dense(numel, itemsize, header)
    return (*[nbytes] * num_remote, num_remote * nbytes)


def all_gather_ring(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """(P-1)·n each."""
    check_size(num_workers, numel)
    return ((num_workers - 1) * _dense(numel, itemsize, header),) * num_workers


def all_gather_doubling(
    num_workers: int, numel: int, *, itemsize: int = 4, header: bool = True
) -> tuple[int, ...]:
    """(P-1)·n each, in ceil(log2 P) packets."""
    check_size(num_workers, numel)
    sent = sum(_dense(numel * blocks, itemsize, header) for blocks in blocks_by_round(num_workers))
    return (sent,) * num_workers


def all_gather_buffers(
    num_workers: int,
    nbytes: int,
    *,
    num_buffers: int = 2,
    header: bool = True,
    hosts: tuple[int, ...] | None = None,
) -> tuple[int, ...]:
    """(P-1)·n each, on one level."""
    check_size(num_workers, nbytes)

    def size_of(blocks: int) -> int:
        counts = packets_of(blocks, num_buffers)
        return sum(_size(nbytes * n, num_buffers * n, header) for n in counts)

    def inside(size: int) -> list[int]:
        down = schedule.sent_bytes(schedule.broadcast(size, size_of(num_workers)))
        return added([down, [0, *[size_of(1)] * (size - 1)]])

    if groups := ranks_by_host(hosts):
        counts, each_round = [len(ranks) for ranks in groups], blocks_by_round(len(groups))
        between = [
            sum(size_of(held_by(counts, host, n)) for n in each_round)
            for host in range(len(groups))
        ]
        return two_levels(groups, inside, between)
    return (sum(map(size_of, blocks_by_round(num_workers))),) * num_workers


def all_gather_sparse(
    num_workers: int,
    k: int,
    *,
    itemsize: int = 8,
    header: bool = True,
    hosts: tuple[int, ...] | None = None,
) -> tuple[int, ...]:
    """(P-1)·8k each, on one level. Coded sets are `all_gather_buffers` of their bytes."""
    return all_gather_buffers(num_workers, k * itemsize, header=header, hosts=hosts)


def oktopk(
    num_workers: int,
    k: int,
    *,
    entries: Callable[[int], int] | None = None,
    header: bool = True,
) -> tuple[int, ...]:
    """2((P-1)/P)·8k each and P-1 numbers of 8 bytes, to within an entry. `entries` gives the bytes
    of so many entries where they are not 8 each, but coded within their region."""
    check_size(num_workers, k)
    plan = schedule.oktopk(num_workers, k, lambda n, buffers: _size(n, buffers, header), entries)
    return schedule.sent_bytes(plan)


def gtopk_tree(
    num_workers: int, k: int, *, itemsize: int = 8, header: bool = True
) -> tuple[int, ...]:
    """8k from a leaf, ceil(log2 P)·8k from rank 0."""
    check_size(num_workers, k)
    return schedule.sent_bytes(schedule.tree(num_workers, _size(k * itemsize, 2, header)))


def barrier(num_workers: int, *, header: bool = True) -> tuple[int, ...]:
    """ceil(log2 P) empty packets each."""
    check_size(num_workers, 0)
    return (rounds(num_workers) * _size(0, 0, header),) * num_workers
