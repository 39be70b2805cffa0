from __future__ import annotations

import pytest

from thinwire.cluster import Cluster, Link, Node, Site
from thinwire.collectives import _schedule, costs, dense, traffic
from thinwire.planner.rounds import (
    RING_FROM,
    SEGMENTS,
    SEGMENTS_FROM,
    Wire,
    all_gather,
    all_reduces,
    gtopk_tree,
    halving_doubling,
    ring,
    segmented_ring,
    tree,
    usual_all_reduce,
)

ALPHA, RATE = 0.436e-3, 1 / 9e-9  # the published constants of 1 Gbit/s Ethernet

# parameters, workers, milliseconds of dense (ring), top-k and gTop-k at density 0.001
PUBLISHED = [
    (25 * 2**20, 4, 1418.2, 6.53, 9.29),
    (25 * 2**20, 8, 1657.6, 14.52, 13.94),
    (25 * 2**20, 16, 1782.6, 30.06, 18.59),
    (25 * 2**20, 32, 1855.5, 60.69, 23.23),
    (25_557_032, 32, 1809.6, 59.22, 22.76),
    (14_728_266, 32, 1054.3, 35.05, 14.96),
    (269_722, 32, 45.8, 2.78, 4.55),
    (61_100_840, 32, 4288.8, 138.6, 48.35),
    (66_034_000, 32, 4632.9, 149.6, 51.90),
]


@pytest.fixture
def without_headers(monkeypatch):
    monkeypatch.setattr("thinwire.planner.rounds._header", lambda buffers=1: 0)


def node(name: str, rate: float = RATE, **settings) -> Node:
    return Node(name=name, flops=1e12, memory_rate=1e11, egress=rate, ingress=rate, **settings)


def uniform(size: int, latency: float = ALPHA, rate: float = RATE) -> Cluster:
    nodes = tuple(node(f"n{i}", rate) for i in range(size))
    return Cluster(name="uniform", nodes=nodes, default_latency=latency)


@pytest.mark.parametrize(("params", "size", "dense", "topk", "gtopk"), PUBLISHED)
@pytest.mark.usefixtures("without_headers")
def test_published_cost_model_to_three_digits(params, size, dense, topk, gtopk):
    wire, k = Wire(uniform(size)), params // 1000
    found = [
        wire.cost(rounds).seconds * 1e3
        for rounds in (
            ring(size, 4 * params),
            all_gather(size, 8 * k),
            gtopk_tree(size, 8 * k),
        )
    ]
    assert found == pytest.approx([dense, topk, gtopk], rel=2e-3)


@pytest.mark.parametrize("size", [*range(1, 20), 32, 33, 48])
@pytest.mark.parametrize("numel", [1000, 269_722])
def test_uniform_cluster_gives_the_closed_forms(size: int, numel: int):
    wire, k = Wire(uniform(size)), 100
    pairs = [
        (ring(size, 4 * numel), costs.all_reduce_ring(size, numel, ALPHA, RATE)),
        (
            segmented_ring(size, 4 * numel),
            costs.all_reduce_segmented_ring(size, numel, ALPHA, RATE),
        ),
        (all_gather(size, 8 * k), costs.all_gather_sparse(size, k, ALPHA, RATE)),
        (tree(size, 4 * numel), costs.all_reduce_tree(size, numel, ALPHA, RATE)),
        (gtopk_tree(size, 8 * k), costs.gtopk_tree(size, k, ALPHA, RATE)),
    ]
    power = size & (size - 1) == 0
    if power:
        exact = costs.all_reduce_halving_doubling(size, numel, ALPHA, RATE)
        pairs.append((halving_doubling(size, 4 * numel), exact))
    for i, (rounds, exact) in enumerate(pairs):
        # Trees of other sizes depend on who is served first where two messages meet.
        # Segments of unlike sizes, by 4 bytes, meet in the middle of the segmented ring.
        tolerance = 2e-3 if i == 1 else 1e-6 if power or i < 3 else 0.08
        assert wire.cost(rounds).seconds == pytest.approx(exact, rel=tolerance)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 12, 33])
def test_bytes_are_those_that_the_meters_count(size: int):
    wire, numel, k = Wire(uniform(size)), 10_000 * size, 123
    pairs = [
        (ring(size, 4 * numel), traffic.all_reduce_ring(size, numel)),
        (segmented_ring(size, 4 * numel), traffic.all_reduce_segmented_ring(size, numel)),
        (tree(size, 4 * numel), traffic.all_reduce_tree(size, numel)),
        (all_gather(size, 8 * k), traffic.all_gather_sparse(size, k)),
        (gtopk_tree(size, 8 * k), traffic.gtopk_tree(size, k)),
    ]
    for rounds, sent in pairs:
        assert wire.cost(rounds).total_bytes == pytest.approx(sum(sent), rel=1e-12)


def test_the_usual_all_reduce_is_the_one_that_methods_choose():
    assert (SEGMENTS, SEGMENTS_FROM) == (_schedule.SEGMENTS, dense.SEGMENTS_FROM)
    for size in (3, 8):
        for border in (RING_FROM * size, SEGMENTS_FROM * size):
            for nbytes in (border - 1, border):
                name = usual_all_reduce(size, nbytes)
                segmented = all_reduces(size, nbytes)[name][0].segments > 1
                found = f"segmented_{name}" if segmented else name.replace("-", "_")
                assert found == dense.choose_all_reduce(size, nbytes)


@pytest.mark.parametrize("latency", [0.0, 0.01, 0.4, 0.6, 2.0])
@pytest.mark.usefixtures("without_headers")
def test_segments_hide_the_latency_that_is_shorter_than_the_rest_of_a_chunk(latency: float):
    cluster, nbytes = uniform(4, latency, 1e6), 1_600_000
    cost = Wire(cluster).cost(segmented_ring(4, nbytes))
    exact = costs.all_reduce_segmented_ring(4, nbytes // 4, latency, 1e6, header=False)
    assert cost.seconds == pytest.approx(exact, rel=1e-9)
    # A chunk is on the line for 0.4 s, what follows its first segment for 0.3 s.
    assert cost.seconds == pytest.approx(6 * 0.4 + latency + 5 * max(0.0, latency - 0.3))


def test_halving_doubling_is_offered_at_powers_of_two_only():
    assert "halving-doubling" in all_reduces(8, 4000)
    assert "halving-doubling" not in all_reduces(6, 4000)


@pytest.mark.usefixtures("without_headers")
def test_latency_and_transfer_are_told_apart():
    cost = Wire(uniform(4, latency=0.01, rate=1e6)).cost(ring(4, 4_000_000))
    assert cost.latency == pytest.approx(6 * 0.01)
    assert cost.transfer == pytest.approx(6 * 1.0)


@pytest.mark.usefixtures("without_headers")
def test_slowest_node_sets_the_pace_of_a_ring():
    nodes = (node("a", 8e6), node("b", 1e6), node("c", 8e6), node("d", 8e6))
    cluster = Cluster(name="uneven", nodes=nodes, default_latency=0.0)
    cost = Wire(cluster).cost(ring(4, 4_000_000))
    assert cost.seconds == pytest.approx(6 * 1.0)
    cost = Wire(cluster).cost(segmented_ring(4, 4_000_000))
    assert cost.seconds == pytest.approx(6 * 1.0)


@pytest.mark.usefixtures("without_headers")
def test_a_slow_pair_only_slows_the_collectives_that_use_it():
    nodes = tuple(node(f"n{i}", 1e6) for i in range(4))
    slow = {(1, 2): Link(rate=1e5, latency=0.0)}
    wire = Wire(Cluster(name="pair", nodes=nodes, default_latency=0.0, links=slow))
    assert wire.cost(ring(4, 4_000_000)).seconds == pytest.approx(60.0)
    # The tree never sends from 1 to 2.
    assert wire.cost(tree(4, 1_000_000)).seconds == pytest.approx(4.0)


@pytest.mark.usefixtures("without_headers")
def test_site_uplink_is_shared_by_what_crosses_it_at_once():
    nodes = tuple(node(f"n{i}", 1e9, site="ab"[i // 2]) for i in range(4))
    sites = tuple(Site(name=name, uplink=1e6, downlink=1e6) for name in "ab")
    wire = Wire(Cluster(name="sites", nodes=nodes, sites=sites, default_latency=0.0))
    # Round 1: two halves leave each site together (1 MB of 1 MB/s); round 2 stays inside.
    cost = wire.cost(halving_doubling(4, 1_000_000))
    assert cost.seconds == pytest.approx(2 * 1.0, rel=1e-2)
    # One chunk of a ring leaves each site per round.
    cost = wire.cost(ring(4, 4_000_000))
    assert cost.seconds == pytest.approx(6 * 1.0, rel=1e-2)
