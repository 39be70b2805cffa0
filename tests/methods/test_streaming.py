"""`streaming` loses no progress: neither to its 4 bits, nor to a resume on other ranks."""

from __future__ import annotations

import pytest
import torch

from thinwire.checkpoints import merged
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

    def run(method, moves, params=None, states=None):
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

        return World(cluster(size)).run(program)

    return run


def mean_weights(ranks, steps):
    return torch.stack([history[steps][0] for history in ranks]).mean(0)


def test_what_four_bits_round_away_stays_in_each_ranks_weights(train):
    ranks = train(streaming(bits=4), MOVES[:2])
    for steps in range(1, LAST):
        theta = ranks[0][steps][1]["theta"]
        unsent = -MOVES[:2, :steps].sum(1).mean(0) - theta
        torch.testing.assert_close(mean_weights(ranks, steps) - theta, unsent)
    exact = train(streaming(bits=32), MOVES[:2])[0][LAST - 1][1]["theta"]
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
