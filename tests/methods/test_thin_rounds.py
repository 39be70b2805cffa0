"""On a slow link, `continuous` sends signs in short rounds, follows the link, and loses nothing."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from thinwire._base.thin_rounds import DENSE_BITS
from thinwire.cluster import Site
from thinwire.compress.few_bits import BLOCK
from thinwire.errors import WorkerFailedError
from thinwire.methods import Continuous
from thinwire.methods.continuous._coded_changes import Changes, is_finite
from thinwire.methods.continuous._common_model import CommonModel
from thinwire.methods.continuous._gap import Gap, Wait
from thinwire.methods.continuous._rest import Rest
from thinwire.methods.continuous._round_tasks import Rounds
from thinwire.methods.continuous._steering import Reading, Steering
from thinwire.wire.base import Work
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker

NUMEL, STEPS = 40_000, 60
ROUND_BYTES = DENSE_BITS / 8 * NUMEL


def noise(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


MOVES = noise(4, 1, NUMEL) + noise(4, STEPS, NUMEL, seed=1)
"""What each step subtracts from the weights, by rank and step. A rank keeps its direction."""


@pytest.fixture
def train(fed, monkeypatch):
    """Steps take a second. Returns each rank's final weights, and what it had at each step."""
    base, cluster = fed
    sum_the_rest = Rounds.sum_the_rest
    workers = {}

    def note_the_rest(rounds, comm, offer):
        w, model = workers[comm.rank], rounds._model
        kept_back = torch.zeros(NUMEL)
        for (number, part, num_parts), values in rounds._rests.vectors.items():
            places = torch.arange(NUMEL)[model.parts[number]]
            places = torch.cat(places.split(BLOCK)[part::num_parts])
            kept_back[places] += values[: len(places)]
        theta = model.theta_P.clone()
        w.rest = SimpleNamespace(theta=theta, own=w.params - theta, kept_back=kept_back)
        sum_the_rest(rounds, comm, offer)

    monkeypatch.setattr(Rounds, "sum_the_rest", note_the_rest)

    def run(size, round_seconds, *, hosts="", shares=None, latency=0.0, moves=MOVES, **settings):
        plan = Plan(
            shares=shares or (1,) * size, steps=STEPS, speeds=(1.0,) * size, evaluate_at="call"
        )

        def program(comm):
            body = base(plan, comm.rank, [(NUMEL,)], list(moves[comm.rank]))
            w, steps = Worker(comm, body), []
            workers[comm.rank] = w

            def apply(direction, lr_scale=1.0):
                comm.spend(Work(elapsed=1.0))
                state = {}
                if stream := w.under_way.get("stream"):
                    state = {"round": stream._rounds.num_begun, "form": stream._steering.form}
                steps.append(SimpleNamespace(time=comm.now(), **state))
                body.params.sub_(direction)

            body.apply, w.evaluate = apply, lambda *_, **__: None
            Continuous(pace="equal", **settings).worker(w)
            return SimpleNamespace(params=body.params, steps=steps, rest=getattr(w, "rest", None))

        rate = ROUND_BYTES / round_seconds
        machines = replace(cluster(size), default_latency=latency)
        nodes = tuple(replace(node, egress=rate, ingress=rate) for node in machines.nodes)
        sites = ()
        if hosts:
            nodes = tuple(replace(n, site=at) for n, at in zip(machines.nodes, hosts, strict=True))
            sites = tuple(Site(name=name, uplink=rate, host=True) for name in dict.fromkeys(hosts))
        return World(replace(machines, nodes=nodes, sites=sites)).run(program)

    return run


def assert_all_arrives(ranks, shares=None, moves=MOVES):
    """Signs lose nothing. The last round then loses only its rounding of what was left."""
    shares = torch.tensor(shares or (1,) * len(ranks))
    shares = shares / shares.sum()
    expected = -shares @ moves[: len(ranks)].sum(1)
    own = shares @ torch.stack([rank.rest.own for rank in ranks])
    left = own + sum(rank.rest.kept_back for rank in ranks)
    assert torch.allclose(ranks[0].rest.theta + left, expected, atol=1e-3)
    assert all(rank.params.equal(ranks[0].params) for rank in ranks)
    assert (ranks[0].params - expected).norm() < 0.35 * left.norm()


@pytest.mark.parametrize("hosts", ["ab", "abc", "abcd", "aab", "abbc"])
def test_rounds_stay_short_and_all_updates_arrive_once(train, hosts):
    ranks = train(len(hosts), 4.0, hosts=hosts)
    last = ranks[0].steps[-1]
    assert last.form.height
    assert last.round == STEPS - 1
    assert last.time - ranks[0].steps[1].time < STEPS - 1.5
    assert_all_arrives(ranks)


def test_signs_for_other_owners_stay_in_the_weights_and_arrive_later(train, monkeypatch):
    """As when a joiner is lost while they are under way."""
    offer, offers = CommonModel.offer, []

    def for_five_owners(model, comm, params, own):
        if comm.rank == 1 and 20 <= own.step < 24:
            own.num_parts = 5
            offers.append(own)
        return offer(model, comm, params, own)

    monkeypatch.setattr(CommonModel, "offer", for_five_owners)
    assert_all_arrives(train(4, 4.0))
    assert [own.is_sent for own in offers] == [False] * 4


@pytest.mark.parametrize(("hosts", "height"), [("abcd", 2), ("aab", 3)])
def test_the_sums_of_waiting_hosts_get_fuller_signs(train, monkeypatch, hosts, height):
    add_up, seen = Changes.add_up, set()

    def spy(form, *args):
        seen.add(form.height)
        return add_up(form, *args)

    monkeypatch.setattr(Changes, "add_up", spy)
    monkeypatch.setattr(Gap, "wait", Wait(is_on=True, steps_left=STEPS))
    assert_all_arrives(train(len(hosts), 4.0, hosts=hosts))
    assert min(seen - {0}) == height


def test_signs_count_by_their_samples(train):
    assert_all_arrives(train(2, 10.0, shares=(7, 1)), (7, 1))


def test_a_link_on_which_dense_rounds_would_wait_delays_no_step(train):
    steps = train(2, 40.0)[0].steps
    assert steps[-1].time - steps[1].time < STEPS - 1.5
    assert train(2, 40.0, signs=False)[0].steps[-1].time > 1.3 * STEPS


def test_a_fast_link_keeps_four_bits_and_needs_no_further_round(train):
    ranks = train(4, 0.3)
    assert not any(step.form.height for step in ranks[0].steps[1:])
    assert ranks[0].rest is None


def test_latency_alone_makes_no_round_thin(train):
    assert not any(step.form.height for step in train(3, 0.3, latency=1.0)[0].steps[1:])


@pytest.mark.parametrize("latency", [0.2, 0.9, 2.0])
def test_a_round_follows_every_step_although_the_last_is_under_way(train, latency):
    first, last = train(2, 10.0, latency=latency)[0].steps[1 :: STEPS - 2]
    assert last.round == STEPS - 1
    assert last.time - first.time < STEPS - 1


def test_a_latency_of_many_steps_makes_rounds_rarer_and_delays_no_step(train):
    first, last = train(2, 10.0, latency=9.0)[0].steps[1 :: STEPS - 2]
    assert STEPS / 4 < last.round < STEPS / 2
    assert last.time - first.time < STEPS - 1


def test_weights_that_never_move_get_no_noise(train):
    moves = MOVES.clone()
    moves[:, :, NUMEL // 100 :] = 0
    ranks = train(3, 10.0, moves=moves)
    assert not ranks[0].params[NUMEL // 100 :].any()
    assert all(step.form.height for step in ranks[0].steps[10:])
    assert_all_arrives(ranks, moves=moves)


def test_a_rest_that_the_signs_have_caught_up_with_needs_no_further_round(train):
    moves = MOVES * (1 - torch.arange(STEPS)[:, None] / 36).clamp(min=0)
    first, second = train(2, 4.0, moves=moves)
    assert first.steps[-1].form.height
    assert (first.rest, first.params.equal(second.params)) == (None, True)
    assert (first.params + moves[:2].sum(1).mean(0)).norm() < 0.1 * moves[0, 0].norm()


@pytest.mark.parametrize(
    ("size", "gap", "one_weight", "is_negligible"),
    [(0.1, 0.0, 0.0, True), (0.6, 0.0, 0.0, False), (0.1, 0.2, 0.0, False), (0.1, 0.0, 50, False)],
    ids=["drained", "as large as usual", "costly", "a weight that the script has set"],
)
def test_a_rest_is_sent_if_it_is_large_or_costly(size, gap, one_weight, is_negligible):
    rest, theta = Rest(), noise(NUMEL, seed=2)
    for step in range(STEPS):
        weights = theta + noise(NUMEL, seed=step + 3) * (size if step == STEPS - 1 else 1)
        rest.note(weights, theta, gap)
    weights[1] += one_weight
    assert rest.is_negligible(weights, theta) == is_negligible


def test_a_rank_that_has_diverged_ends_the_training_and_sends_no_nan(train, monkeypatch):
    moves = MOVES.clone()
    moves[1, 20, 7] = math.nan
    merged = []
    receive = CommonModel.receive

    def spy(model, comm, terms, own):
        merged.extend(is_finite(change) for term in terms for change in term if change)
        receive(model, comm, terms, own)

    monkeypatch.setattr(CommonModel, "receive", spy)
    with pytest.raises(WorkerFailedError, match="rank 1, step 21: the update is not finite"):
        train(3, 10.0, moves=moves)
    assert set(merged) == {True}


def test_the_height_follows_a_link_that_changes():
    steering = Steering(10**6, Continuous(max_steps=1000), is_simulated=True)

    def forms(dense_seconds, count=8):
        steering.readings = {0: Reading(1.0, dense_seconds / DENSE_BITS), 1: Reading(1.0)}
        return [steering.choose(1.0) for _ in range(count)]

    assert not forms(0.5)[-1].height
    assert forms(10.0)[0].bits * 10.0 / DENSE_BITS < 1
    slow = forms(100.0)[-1]
    assert 0.7 < slow.bits * 100.0 / DENSE_BITS < 1
    recovering = forms(0.5)
    assert recovering[0].bits == pytest.approx(2 * slow.bits)  # it may have been a shaper's burst
    assert not recovering[-1].height


def test_rounds_that_a_shaper_lets_through_at_once_dont_pass_for_a_fast_link():
    steering = Steering(8, Continuous(), is_simulated=False)
    for byte_time in 1e-9, 5.0, 1e-9, 60.0, 1e-9:  # the fourth has met a stall
        steering.note_wire(SimpleNamespace(byte_time=byte_time))
    assert steering.reading.bit_time == 5.0


def test_a_step_waits_for_at_most_six_steps_of_bytes_unless_the_gap_has_soared():
    steering = Steering(10**7, Continuous(), is_simulated=True)
    steering.readings = {0: Reading(1.0, 100 / DENSE_BITS), 1: Reading(1.0)}
    steering.choose(1.0, is_waiting=True)
    assert steering.round_seconds == pytest.approx(6)
    steering.choose(1.0, is_waiting=True, has_soared=True)
    assert steering.round_seconds == pytest.approx(100)


@pytest.mark.parametrize(("bit_time", "bits"), [(0.6, 0.48), (6.0, 0.17), (0.06, DENSE_BITS)])
def test_thrifty_signs_dont_fill_a_link_whose_bytes_would_slow_the_steps(bit_time, bits):
    steering = Steering(10**7, Continuous(), is_simulated=False)
    steering.readings = {0: Reading(1.2, bit_time), 1: Reading(1.2)}
    assert steering.choose(1.2, is_thrifty=True).bits == pytest.approx(bits, abs=0.01)


def test_a_busy_processor_makes_no_round_of_short_steps_thin():
    steering = Steering(10**5, Continuous(), is_simulated=False)
    steering.readings = {0: Reading(0.002, 0.03 / DENSE_BITS)}  # it has stalled for 30 ms
    assert not steering.choose(0.002).height


@pytest.mark.parametrize(
    ("step", "calm_steps", "settings", "spacing"),
    [
        (0.008, 0, {}, 1),
        (0.008, 40, {}, 3),
        (0.008, 1000, {}, 5),
        (0.001, 1000, {}, 8),
        (0.001, 1000, {"max_steps": 8}, 2),
        (0.03, 1000, {}, 1),
        (0.03, 0, {"min_steps": 4}, 4),
    ],
)
def test_short_steps_share_a_round_as_far_as_the_gap_has_been_calm(
    step, calm_steps, settings, spacing
):
    steering = Steering(10**5, Continuous(**settings), is_simulated=False)
    assert steering.spacing(step, calm_steps) == spacing


def test_a_waiting_step_doesnt_save_bytes_that_are_short_beside_the_latency():
    steering = Steering(10**7, Continuous(), is_simulated=True)
    steering.readings = {0: Reading(1.0, 0.5 / DENSE_BITS), 1: Reading(1.0)}
    assert steering.choose(1.0, is_waiting=True).height
    steering.latency = 5.0
    assert not steering.choose(1.0, is_waiting=True).height
