"""Collectives on hosts with several ranks: each host's share crosses its line once."""

from __future__ import annotations

import pytest
import torch
from watched_comm import PacketLog, WatchedComm

from thinwire import collectives
from thinwire.cluster import Cluster, Node, Site
from thinwire.collectives import pieces, traffic
from thinwire.errors import WorkerFailedError
from thinwire.wire.among import Among
from thinwire.wire.virtual import World

LAYOUTS = ["aabb", "abab", "abb", "abcabaaa", "abbcdde"]
"""The host of each rank."""


def world_of(layout: str, host: bool = True) -> World:
    node = {"flops": 1e9, "memory_rate": 1e9, "egress": 1e10, "ingress": 1e10}
    nodes = tuple(Node(name=f"n{i}", site=site, **node) for i, site in enumerate(layout))
    sites = tuple(Site(name=name, uplink=1e6, host=host) for name in dict.fromkeys(layout))
    return World(Cluster(name="hosts", nodes=nodes, sites=sites, default_latency=1e-4))


def run(layout, program, host=True):
    """Results and bytes by rank, and the bytes that left each host."""
    world, log = world_of(layout, host), PacketLog()

    def watched(comm):
        own = WatchedComm(comm, log)
        own.hosts = comm.hosts
        return program(own)

    results = world.run(watched)
    log.check()
    left = dict.fromkeys(layout, 0)
    for src, dst, packet, _ in log.posts:
        left[layout[src]] += packet.nbytes * (layout[src] != layout[dst])
    return results, tuple(e.meter.sent for e in world.endpoints), list(left.values())


def own(rank, numel):
    return torch.randn(numel, generator=torch.Generator().manual_seed(rank))


def one_rank_a_host(layout):
    return "".join(dict.fromkeys(layout))


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("numel", [1, 1003, 50_001, 200_003])
def test_all_reduce_sends_between_hosts_what_one_rank_a_host_would(layout, numel):
    def program(comm):
        return collectives.all_reduce(comm, own(comm.rank, numel))

    sums, sent, left = run(layout, program)
    assert all(torch.equal(total, sums[0]) for total in sums)
    wanted = sum(own(rank, numel).double() for rank in range(len(layout)))
    torch.testing.assert_close(sums[0], wanted.float())
    assert left == run(one_rank_a_host(layout), program)[2]
    assert sent == traffic.all_reduce(len(layout), numel, hosts=world_of(layout).hosts)


@pytest.mark.parametrize("layout", ["aaaaa", "abcde"])
def test_one_host_and_one_rank_a_host_have_one_level(layout):
    def program(comm):
        return collectives.all_reduce(comm, own(comm.rank, 100_000)).tolist()

    assert run(layout, program) == run(layout, program, host=False)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("numel", [1, 1003])
def test_pieces_give_the_bits_of_the_whole_and_cross_once(monkeypatch, layout, numel):
    monkeypatch.setattr(pieces, "PIECE", 16)

    def in_pieces(comm):
        x, ahead = own(comm.rank, numel), [0]

        def make(part):
            ahead.append(ahead[-1] + 1)
            return x[part].clone()

        def use(part, total):
            ahead.append(ahead[-1] - 1)
            x[part] = total

        pieces.all_reduce_in_pieces(comm, x, make, use)
        assert max(ahead) <= pieces._WINDOW * len(set(layout))
        return x

    found, _, left = run(layout, in_pieces)
    wanted = run(layout, lambda c: collectives.all_reduce(c, own(c.rank, numel), "ring"))[0]
    assert all(map(torch.equal, found, wanted))
    assert left == run(one_rank_a_host(layout), in_pieces)[2]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_broadcast_and_reduce_cross_to_each_host_once_from_any_root(layout):
    size, packet = len(layout), traffic.reduce(2, 1)[1]
    for root in range(size):
        for collective, wanted in (
            (collectives.broadcast, [2.0**root] * size),
            (collectives.reduce, [2.0**size - 1 if r == root else 2.0**r for r in range(size)]),
        ):

            def program(comm, collective=collective, root=root):
                return float(collective(comm, torch.tensor([2.0**comm.rank]), root))

            found, _, left = run(layout, program)
            assert found == wanted
            assert sum(left) == (len(set(layout)) - 1) * packet


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("width", [1, 100])
def test_gathered_buffers_enter_each_host_once(layout, width):
    size, calls = len(layout), []

    def program(comm):
        buffers = [torch.full((1000,), 1000.0 * comm.rank + i) for i in range(width)]
        came = collectives.all_gather_buffers(comm, buffers, meanwhile=lambda: calls.append(comm))
        return [[float(x[0]) for x in block] for block in came]

    found, sent, left = run(layout, program)
    assert found == [[[1000.0 * r + i for i in range(width)] for r in range(size)]] * size
    assert sorted(comm.rank for comm in calls) == list(range(size))
    nbytes, hosts = 4000 * width, world_of(layout).hosts
    assert sum(left) // nbytes == size * (len(set(layout)) - 1)
    assert sent == traffic.all_gather_buffers(size, nbytes, num_buffers=width, hosts=hosts)


def test_some_of_the_ranks_have_their_own_hosts_also_in_a_task():
    members = [4, 1, 2, 3]

    def program(comm):
        if comm.rank not in members:
            return None
        task = Among(comm, members, 1).start(
            lambda among: (among.hosts, float(collectives.all_reduce(among, torch.ones(1)))), "sum"
        )
        return task.wait()

    found, world = [None, *[((0, 1, 0, 1), 4.0)] * 4], world_of("ababa")
    assert world.run(program) == found
    assert [world.endpoints[rank].meter.messages_sent for rank in members] == [2, 2, 1, 1]


def test_tensors_without_values_take_the_time_of_one_vector_on_the_line():
    world = world_of("abab")
    world.run(lambda comm: collectives.all_reduce(comm, torch.empty(10**6, device="meta")))
    assert world.elapsed == pytest.approx(4.0, rel=0.01)


def test_a_tensor_of_another_size_is_named_by_its_rank_in_the_run():
    with pytest.raises(WorkerFailedError, match=r"rank 2: rank 3 sent 5 x torch\.float32 where 4"):
        world_of("aabb").run(lambda c: collectives.all_reduce(c, torch.ones(4 + (c.rank == 3))))
