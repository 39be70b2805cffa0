"""`streaming` loses no progress: neither to its 4 bits, nor to a resume on other ranks."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from thinwire.checkpoints import merged
from thinwire.cluster import Site
from thinwire.errors import InputError
from thinwire.methods import StreamingDiLoCo
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker

NUMEL, EVERY, SAVED, LAST = 96, 6, 7, 13
"""After step 7 the fragment that left at step 6 is under way."""

MOVES = torch.randn(4, LAST, NUMEL, generator=torch.Generator().manual_seed(0))
"""What each step subtracts from the weights, by rank and step."""


def streaming(**settings):
    plain = {"outer_lr": 1.0, "outer_momentum": 0.0, "merge": "keep"}
    return StreamingDiLoCo(every=EVERY, fragments=2, delay=2, **plain | settings)


@pytest.fixture
def train(fed):
    """Returns, by rank and by steps done, the weights, the method's state and its merge rules."""
    base, cluster = fed

    class Moving(base):
        def apply(self, direction, lr_scale=1.0):
            self.params.sub_(direction)

    def run(method, moves, params=None, states=None, hosts=""):
        size = len(moves)
        plan = Plan(shares=(1,) * size, steps=LAST, speeds=(1.0,) * size, evaluate_at="call")

        def program(comm):
            body, history = Moving(plan, comm.rank, [(NUMEL,)], list(moves[comm.rank])), {}
            w = Worker(comm, body)
            if states is not None:
                body.params.copy_(params)
                w.resume(SAVED, states[comm.rank])

            def note(steps):
                state = {name: x.clone() for name, x in vars(w.state).items()}
                history[steps] = body.params.clone(), state, dict(w.over_ranks)

            w.before_step, w.evaluate = note, lambda *_, **__: None
            method.worker(w)
            return history

        machines = cluster(size)
        if hosts:
            nodes = tuple(replace(n, site=at) for n, at in zip(machines.nodes, hosts, strict=True))
            sites = tuple(Site(name=name, uplink=1e6, host=True) for name in dict.fromkeys(hosts))
            machines = replace(machines, nodes=nodes, sites=sites)
        return World(machines).run(program)

    return run


def mean_weights(ranks, steps):
    return torch.stack([history[steps][0] for history in ranks]).mean(0)


@pytest.mark.parametrize("hosts", ["ab", "aab", "abab"])
def test_what_four_bits_round_away_stays_in_each_ranks_weights(train, hosts):
    moves = MOVES[: len(hosts)]
    ranks = train(streaming(bits=4), moves, hosts=hosts)
    for steps in range(1, LAST):
        theta = ranks[0][steps][1]["theta"]
        unsent = -moves[:, :steps].sum(1).mean(0) - theta
        torch.testing.assert_close(mean_weights(ranks, steps) - theta, unsent)
    exact = train(streaming(bits=32), moves)[0][LAST - 1][1]["theta"]
    assert (theta - exact).abs().max() > 0.01  # something was rounded


def resumed(train, method, size, whole):
    """The run of two ranks, and its resumption on `size`. No step moves after the checkpoint."""
    moves = MOVES.clone()
    moves[:, SAVED:] = 0
    before = train(method, moves[:2])
    saved, rules = [history[SAVED][1] for history in before], before[0][SAVED][2]
    assert saved[0]["fragment"] >= 0
    states = [merged(saved[0], saved[rank::size] if whole else [], rules) for rank in range(size)]
    return before, train(method, moves[:size], mean_weights(before, SAVED), states)


@pytest.mark.parametrize("size", [1, 3, 4])
@pytest.mark.parametrize("merge", ["keep", "mix"])
def test_a_resume_on_other_ranks_follows_the_mean_of_the_unbroken_run(train, merge, size):
    method = streaming(bits=32, merge=merge, outer_lr=0.7, outer_momentum=0.5)
    before, after = resumed(train, method, size, whole=True)
    for steps in range(SAVED + 1, LAST):
        for history in after:
            torch.testing.assert_close(history[steps][0], mean_weights(before, steps))


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("merge", ["keep", "mix"])
def test_a_checkpoint_without_the_ranks_own_states_loses_no_progress(train, merge, size):
    before, after = resumed(train, streaming(bits=32, merge=merge), size, whole=False)
    torch.testing.assert_close(mean_weights(after, LAST - 1), mean_weights(before, SAVED))


@pytest.mark.parametrize("speeds", [(2.0, 1.0), (1.0, 3.0, 2.0), (1.0, 1.0)])
@pytest.mark.parametrize(("every", "delay"), [(12, 3), (24, 3), (30, 2), (24, 0)])
def test_a_round_is_divided_by_speed_although_its_stretches_are_short(every, delay, speeds):
    method, done, totals = StreamingDiLoCo(every=every, delay=delay, pace="speed"), every, 0
    while done < 2 * every:
        counts = method.steps_by_speed(done, speeds)
        done, totals = done + sum(counts) // len(speeds), totals + torch.tensor(counts)
    wanted = [every * len(speeds) * speed / sum(speeds) for speed in speeds]
    assert (done, totals.tolist()) == (2 * every, pytest.approx(wanted))


def test_by_speed_on_equal_machines_is_the_same_training(run_method):
    equal, paced = (run_method(streaming(pace=x), 2, steps=LAST) for x in ("equal", "speed"))
    assert torch.equal(equal.params[0], paced.params[1])


def test_by_speed_two_machines_of_2_to_1_reach_the_sum_of_their_speeds(run_method):
    def seconds(method, speeds):
        return run_method(method, len(speeds), steps=96, speeds=speeds).world.elapsed

    limit = 2 * seconds(StreamingDiLoCo(every=24), (1.0,)) / 1.5
    paced, equal = (StreamingDiLoCo(every=24, delay=3, pace=x) for x in ("speed", "equal"))
    assert limit / seconds(paced, (1.0, 0.5)) > 0.97
    assert limit / seconds(equal, (1.0, 0.5)) < 0.7


def test_by_speed_needs_steps_to_divide():
    with pytest.raises(InputError, match="has no effect with every = 8"):
        StreamingDiLoCo(every=8, delay=1, pace="speed")
