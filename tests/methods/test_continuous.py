"""`continuous` loses no update, never waits for a step, and bounds the steps between averages."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from thinwire.cluster import Site
from thinwire.errors import InputError
from thinwire.methods import Continuous
from thinwire.wire.base import Work
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker

NUMEL, STEPS = 5000, 60
ROUND_BYTES = 0.516 * NUMEL
"""What each of two ranks sends in a round."""

MOVES = torch.rand(4, 4 * STEPS, NUMEL, generator=torch.Generator().manual_seed(0))
"""What each step subtracts from the weights, by rank and step."""


@pytest.fixture
def train(fed):
    """Returns each rank's final weights, steps and bytes, its times, and its weights by step."""
    base, cluster = fed

    def run(method, seconds, *, round_seconds=1.0, hosts="", shares=None, theta=None):
        """`seconds` has a function for each rank, which gives the time of a step by its number."""
        size = len(seconds)
        plan = Plan(
            shares=shares or (1,) * size, steps=STEPS, speeds=(1.0,) * size, evaluate_at="call"
        )

        def program(comm):
            body = base(plan, comm.rank, [(NUMEL,)], list(MOVES[comm.rank]))
            w, history, times, scales = Worker(comm, body), [], [], []
            if theta is not None:
                w.resume(1, {"theta": theta[comm.rank]})

            def apply(direction, lr_scale=1.0):
                comm.spend(Work(elapsed=seconds[comm.rank](len(times))))
                times.append(comm.now())
                scales.append(lr_scale)
                history.append((body.params.clone(), w.state.theta.clone()))
                body.params.sub_(direction)

            body.apply, w.evaluate = apply, lambda *_, **__: None
            method.worker(w)
            return SimpleNamespace(
                params=body.params,
                times=times,
                history=history,
                scales=scales,
                rounds=w.under_way["stream"]._rounds.num_begun,
            )

        rate = ROUND_BYTES / round_seconds
        machines = cluster(size)
        nodes = tuple(replace(node, egress=rate, ingress=rate) for node in machines.nodes)
        sites = ()
        if hosts:
            nodes = tuple(replace(n, site=at) for n, at in zip(machines.nodes, hosts, strict=True))
            sites = tuple(Site(name=name, uplink=rate, host=True) for name in dict.fromkeys(hosts))
        return World(replace(machines, nodes=nodes, sites=sites)).run(program)

    return run


def steady(*times):
    return [lambda _, time=time: time for time in times]


def assert_ends_at_the_mean(ranks, weights=None, first=0, last_round=4):
    """Only the rounding of the last round is lost: a fifth of its steps."""
    weights = weights or [1 / len(ranks)] * len(ranks)
    moves = (MOVES[r, first : first + len(rank.times)].sum(0) for r, rank in enumerate(ranks))
    expected = -sum(weight * move for weight, move in zip(weights, moves, strict=True))
    assert all(rank.params.equal(ranks[0].params) for rank in ranks)
    assert (ranks[0].params - expected).norm() < 0.2 * last_round / STEPS * expected.norm()


@pytest.mark.parametrize("hosts", ["", "abcd", "aab", "abab", "abbc"])
def test_all_updates_arrive_once_on_any_hosts(train, hosts):
    method = Continuous(pace="equal", signs=False)
    ranks = train(method, steady(*[1.0] * (len(hosts) or 2)), hosts=hosts)
    assert_ends_at_the_mean(ranks)
    params, theta = ranks[0].history[-1]
    assert (params - theta).norm() < 0.15 * theta.norm()  # they have arrived on the way


def test_updates_count_by_their_samples(train):
    ranks = train(Continuous(pace="equal"), steady(1.0, 1.0), shares=(7, 1))
    assert_ends_at_the_mean(ranks, weights=(7 / 8, 1 / 8))


def test_a_smaller_batch_gets_a_lower_rate_and_the_mean_rate_stays(train):
    large, small = train(Continuous(pace="equal", lr_scale=2), steady(1.0, 1.0), shares=(9, 1))
    assert large.scales[-1] == pytest.approx(3 * small.scales[-1])
    assert 0.9 * large.scales[-1] + 0.1 * small.scales[-1] == pytest.approx(2)


def test_a_link_that_needs_ten_steps_for_a_round_delays_no_step(train):
    for rank in train(Continuous(pace="equal"), steady(1.0, 1.0), round_seconds=10.0):
        assert rank.times[-1] - rank.times[1] < STEPS - 1.5


def test_averages_go_on_while_a_rank_is_stuck_in_one_step(train):
    def stuck(step):
        return 70.0 if step == 3 else 1.0

    fast, other, slow = train(Continuous(), [*steady(1.0, 1.0), stuck])
    assert len(slow.times) < 10
    assert len(fast.times) + len(other.times) + len(slow.times) == pytest.approx(3 * STEPS, abs=6)
    assert fast.times[60] < 62
    params, theta = fast.history[60]
    assert (params - theta).norm() < 0.15 * theta.norm()
    assert_ends_at_the_mean([fast, other, slow])


@pytest.mark.parametrize("max_steps", [4, 12])
def test_a_very_slow_link_makes_the_ranks_wait_and_not_drift(train, max_steps):
    method = Continuous(max_steps=max_steps, pace="equal", signs=False)
    ranks = train(method, steady(1.0, 1.0), round_seconds=100.0)
    for params, theta in ranks[0].history:
        assert (params - theta).mean().abs() < 0.5 * max_steps + 0.1
    assert_ends_at_the_mean(ranks, last_round=max_steps)


@pytest.mark.parametrize("max_steps", [4, 12])
def test_with_signs_the_ranks_wait_until_a_bit_for_each_weight_has_travelled(train, max_steps):
    method = Continuous(max_steps=max_steps, pace="equal")
    first, _ = train(method, steady(1.0, 1.0), round_seconds=100.0)
    least = (STEPS - max_steps) / max_steps / 4.125 * 100.0
    assert 0.9 * least < first.times[-1] - first.times[1] < 3 * least


def test_with_equal_steps_a_fast_rank_keeps_no_lasting_lead(train):
    fast, slow = train(Continuous(pace="equal"), steady(1.0, 5.0))
    assert all(fast.times[step + 6] > slow.times[step] for step in range(STEPS - 6))


def test_a_save_of_the_faster_rank_costs_the_slower_one_no_time(train):
    def saving(step):
        return 20.0 if step == 10 else 0.5

    _, slow = train(Continuous(pace="equal"), [saving, *steady(1.0)], round_seconds=0.1)
    assert slow.times[-1] - slow.times[1] < STEPS - 1.5


def test_a_rank_steps_on_while_a_slower_one_saves(train):
    def saving(step):
        return 50.0 if step == 10 else 2.0

    slow, fast = train(Continuous(pace="equal"), [saving, *steady(1.0)], round_seconds=0.1)
    assert 20 < sum(slow.times[9] < time < slow.times[10] for time in fast.times) < 32


def test_steps_that_vary_by_a_third_hardly_wait(train):
    seconds = 1 + 0.3 * torch.randn(2, STEPS, generator=torch.Generator().manual_seed(0))
    ranks = train(Continuous(pace="equal"), [row.tolist().__getitem__ for row in seconds])
    taken = max(rank.times[-1] - rank.times[1] for rank in ranks)
    assert taken < 1.03 * seconds[:, 2:].sum(1).max() < 0.95 * seconds[:, 2:].amax(0).sum()


@pytest.mark.parametrize("min_steps", [1, 2, 6])
def test_a_fast_link_carries_one_round_in_so_many_steps(train, min_steps):
    ranks = train(Continuous(min_steps=min_steps), steady(1.0, 1.07), round_seconds=0.01)
    assert ranks[0].rounds == pytest.approx(STEPS / min_steps, abs=3)


def test_a_checkpoint_may_have_caught_the_ranks_with_different_common_models(train):
    theta = torch.zeros(2, NUMEL)
    theta[1, :2000] = 3.0
    ranks = train(Continuous(pace="equal"), steady(1.0, 1.0), theta=theta)
    assert_ends_at_the_mean(ranks, first=1)


@pytest.mark.parametrize(
    "settings", [{"max_steps": 1}, {"min_steps": 0}, {"fragments": 0}, {"pace": "fast"}]
)
def test_settings_out_of_range_are_named(settings):
    with pytest.raises(InputError, match=next(iter(settings))):
        Continuous(**settings)
