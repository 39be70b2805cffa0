"""Methods on hosts with several ranks."""

from __future__ import annotations

import pytest
import torch

from thinwire.cluster import Cluster, Node, Site
from thinwire.collectives import rounded
from thinwire.compress.few_bits import from_e3m0, to_e3m0
from thinwire.compress.rounding import Rounded
from thinwire.methods import SSGD, build_method
from thinwire.methods.background import sum_in_4_bits
from thinwire.methods.base import predicted_bytes
from thinwire.testing.toys import Moons
from thinwire.wire.virtual import World
from thinwire.worker import Optimizer, Plan, Replica, Worker
from thinwire.worker.batches import SampleStream

MOONS, STEPS = Moons(), 8
INT8 = {"every": 4, "up": "int8", "down": "int8"}


def world_of(layout: str, host: bool = True) -> World:
    """`layout` has the host of each rank."""
    node = {"flops": 1e9, "memory_rate": 1e9, "egress": 1e9, "ingress": 1e9}
    nodes = tuple(Node(name=f"n{i}", site=site, **node) for i, site in enumerate(layout))
    sites = tuple(Site(name=name, uplink=1e6, host=host) for name in dict.fromkeys(layout))
    return World(Cluster(name="hosts", nodes=nodes, sites=sites, default_latency=1e-4))


def train(method, layout, *, host=True, shares=None, done=0):
    """The parameters that all ranks end with, the bytes between hosts, and bytes sent and
    predicted by rank. The plan knows no sites, as in a script."""
    size, world = len(layout), world_of(layout, host)
    plan = Plan(
        shares=shares or (4,) * size,
        steps=STEPS,
        speeds=(1.0,) * size,
        optimizer=Optimizer(lr=0.1),
        evaluate_at=method.traits.evaluate_at,
    )

    def program(comm):
        replica = Replica(MOONS, plan, comm, lambda *_: None)
        worker = Worker(comm, replica, SampleStream(MOONS.num_train, 0))
        worker.resume(done, {})
        method.worker(worker)
        return replica.params, predicted_bytes(method, len(replica.params), comm, STEPS)

    (params, predicted), *others = world.run(program)
    assert all(torch.equal(params, theirs) for theirs, _ in others)
    crossed = sum(
        peer.sent
        for point in world.endpoints
        for rank, peer in point.meter.peers.items()
        if layout[rank] != layout[point.rank]
    )
    return params, crossed, [point.meter.sent for point in world.endpoints], predicted


@pytest.mark.parametrize("layout", ["aabb", "abcbb"])
@pytest.mark.parametrize(
    ("name", "settings", "rounding"),
    [
        ("ssgd", {}, 1e-6),
        ("ddp", {}, 1e-6),
        ("localsgd", {"every": 4}, 1e-6),
        ("diloco", {"every": 4}, 1e-6),
        ("streaming", {"every": 4, "bits": 32}, 1e-6),
        ("streaming", {"every": 4, "bits": 32, "merge": "keep"}, 1e-6),
        ("ssgd", {"compress": "bf16"}, 2**-7),
        ("localsgd", INT8, 2**-7),
        ("diloco", INT8, 2**-7),
        ("streaming", {"every": 4}, 0.5),
    ],
)
def test_a_host_sends_what_one_rank_would_and_the_training_is_the_same(
    layout, name, settings, rounding
):
    method, hosts = build_method(name, settings), "".join(dict.fromkeys(layout))
    params, crossed, sent, predicted = train(method, layout)
    # Rounds in 8 bits, and the first step of `ddp`, also have a few bytes from every rank.
    assert crossed == pytest.approx(
        train(method, hosts)[1], rel=0.02 * (name == "ddp"), abs=600 * ("up" in settings)
    )
    assert predicted is None or list(predicted) == sent
    flat = train(method, layout, host=False)[0]
    start = train(method, layout, done=STEPS)[0]
    assert (params - flat).norm() <= rounding * (params if rounding < 1e-5 else flat - start).norm()


@pytest.mark.parametrize(
    ("name", "settings"), [("topk", {}), ("gtopk", {}), ("sparseloco", {"every": 4})]
)
def test_sparse_methods_keep_their_bits_and_their_prediction(name, settings):
    method = build_method(name, {"density": 0.2, **settings})
    params, crossed, sent, predicted = train(method, "ababa")
    flat, on_one_level, *_ = train(method, "ababa", host=False)
    assert torch.equal(params, flat)
    assert crossed == on_one_level if name == "gtopk" else crossed < on_one_level
    assert predicted is None if name == "sparseloco" else list(predicted) == sent


def test_a_method_that_knows_no_hosts_predicts_nothing_for_them():
    class Own(SSGD):
        def sent_bytes(self, numel, size, steps):
            return [numel] * size

    assert train(Own(), "aab")[3] is None
    assert train(Own(), "aaa")[3] is not None


def test_a_host_that_averages_every_step_trains_as_one_worker_with_its_batches():
    every_step = build_method("diloco", {"every": 4, "site_every": 1})
    params, crossed, *_ = train(every_step, "aaab")
    wanted, of_two, *_ = train(build_method("diloco", {"every": 4}), "ab", shares=(12, 4))
    torch.testing.assert_close(params, wanted)
    assert crossed == of_two


def test_a_resumed_run_with_site_every_goes_on_with_one_rank_a_host():
    found, wanted = (
        train(build_method("diloco", {"every": 4, "site_every": n}), "ab", done=4)[0]
        for n in (1, 0)
    )
    assert torch.equal(found, wanted)


@pytest.mark.parametrize("layout", ["abba", "abcbb"])
@pytest.mark.parametrize("numel", [2, 100_001])
def test_rounded_sums_in_many_pieces_lose_no_memory_of_any_rank(monkeypatch, layout, numel):
    monkeypatch.setattr(rounded, "_PIECE", 2048)
    monkeypatch.setattr(rounded, "_WINDOW", 3)
    form, world, size = Rounded("int8"), world_of(layout), len(layout)
    values, memories = torch.randn(2, size, numel, generator=torch.Generator().manual_seed(0))
    wanted, given = values.sum(0) + memories.sum(0), values.clone()

    def program(comm):
        x, total = values[comm.rank], torch.empty(numel)
        rounded.all_reduce_rounded(
            comm, x, x.__getitem__, total.__setitem__, form, form, memories[comm.rank]
        )
        return total

    totals = world.run(program)
    assert all(torch.equal(total, totals[0]) for total in totals)
    assert torch.equal(values, given)
    torch.testing.assert_close(totals[0] + memories.sum(0), wanted)
    sent = [point.meter.sent for point in world.endpoints]
    assert sent == rounded.sent_rounded(size, numel, form, form, world.hosts)


@pytest.mark.parametrize("layout", ["abba", "abcb"])
def test_a_sum_in_4_bits_rounds_each_hosts_sum(layout):
    def coded(x):
        return from_e3m0(*to_e3m0(x), len(x))

    values = torch.randn(len(layout), 3 * 512, generator=torch.Generator().manual_seed(0))
    hosts = [values[[host == name for host in layout]].sum(0) for name in sorted(set(layout))]
    wanted = sum(map(coded, hosts))
    world_of(layout).run(lambda comm: sum_in_4_bits(comm, values[comm.rank]))
    for total in values:
        torch.testing.assert_close(total, wanted if len(hosts) == 2 else coded(wanted))
