"""What a script writes into its weights stays under `continuous`, on a slow simulated link."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from thinwire.methods import Continuous
from thinwire.methods.continuous import _round_tasks, _stream
from thinwire.methods.meetings import Place
from thinwire.wire.base import Work
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker

SHAPES, NUMEL, STEPS = [(70, 70), (10, 10)], 5000, 80
HEAD = slice(4900, 5000)

RANDOM = torch.Generator().manual_seed(0)
START, LOADED, OTHER = torch.randn(3, NUMEL, generator=RANDOM)
MOVES = torch.randn(3, STEPS, NUMEL, generator=RANDOM) / 1000
"""What each step subtracts from the weights, by rank and step."""

DRIFT = 0.02
"""No weight gets further than this in the steps of a test, and a loaded one is 50 times as far."""


@pytest.fixture
def train(fed, monkeypatch):
    """Calls `edit(rank, steps, weights)` between two steps, and `after(rank, steps, weights)` at
    the end of the optimizer's step. A round takes four steps of the first rank."""
    base, cluster = fed
    lines, jumps = [], []
    agree = _round_tasks.agree_on_jump

    def counting(comm, *args):
        jumps.extend([] if comm.rank else [None])
        return agree(comm, *args)

    monkeypatch.setattr(_stream, "tell", lines.append)
    monkeypatch.setattr(_round_tasks, "agree_on_jump", counting)

    def run(edit, seconds=(1.0, 1.3), masks=None, after=lambda *_: None, restart=None, signs=True):
        size = len(seconds)
        plan = Plan(shares=(1,) * size, steps=STEPS, speeds=(1.0,) * size, evaluate_at="call")

        def program(comm):
            rank = comm.rank
            body = base(plan, rank, SHAPES, list(MOVES[rank]))
            body.params.copy_(START)
            body.place = Place(0)
            w, history, next_batch = Worker(comm, body), [], body.next_batch
            if restart is not None:
                body.params.copy_(restart.weights[rank])
                w.resume(1, {"theta": restart.theta.clone()})

            def between_steps(step, stream):
                edit(rank, step, body.params)
                history.append(body.params.clone())
                body.place = Place(step + 1)
                return next_batch(step, stream)

            def apply(direction, lr_scale=1.0):
                comm.spend(Work(elapsed=seconds[rank]))
                body.params.sub_(direction * (masks[rank] if masks else 1))
                after(rank, len(history), body.params)

            body.next_batch, body.apply, w.evaluate = between_steps, apply, lambda *_, **__: None
            Continuous(pace="equal", signs=signs).worker(w)
            return body.params, torch.stack(history)

        machines, rate = cluster(size), 0.516 * NUMEL / 4
        nodes = tuple(replace(node, egress=rate, ingress=rate) for node in machines.nodes)
        ends, histories = zip(*World(replace(machines, nodes=nodes)).run(program), strict=True)
        assert all(end.equal(ends[0]) for end in ends)
        return SimpleNamespace(end=ends[0], histories=histories, lines=lines, num_jumps=len(jumps))

    return run


def loading(step, *weights, part=slice(None)):
    """Each rank loads its tensor, unless that is None."""

    def edit(rank, steps, params):
        if steps == step and weights[rank] is not None:
            params[part] = weights[rank][part]

    return edit


def distance(first, second):
    return float((first - second).square().mean(-1).sqrt().max())


@pytest.mark.parametrize("seconds", [(1.0, 1.3), (3.0, 1.0), (1.0, 1.2, 2.0)])
@pytest.mark.parametrize("step", [0, 20, 21, 22, 23, STEPS - 1])
def test_weights_that_all_ranks_load_stay_in_every_later_step(train, seconds, step):
    run = train(loading(step, *[LOADED] * 3), seconds)
    for history in run.histories:
        assert distance(history[step:], LOADED) < DRIFT
    assert (run.num_jumps, run.lines) == (1 if step else 0, [])  # the common model gets a first one
    assert distance(run.end, LOADED) < DRIFT


def test_the_steps_that_the_ranks_take_while_they_agree_are_kept(train):
    run = train(loading(20, LOADED, LOADED), signs=False)  # their last round loses more
    # Only the first step after the load is rank 0's alone.
    expected = LOADED - MOVES[0, 20] - MOVES[:2, 21:].mean(0).sum(0)
    assert distance(run.end, expected) < 0.1 * distance(LOADED, expected)


@pytest.mark.parametrize(
    ("loads", "winner"),
    [
        ((LOADED, None), 0),
        ((None, LOADED), 1),
        ((LOADED, OTHER), 0),
        ((None, LOADED, OTHER), 1),
        ((None, None, LOADED), 2),
    ],
)
def test_all_go_on_from_the_lowest_rank_that_has_loaded_and_a_line_says_so(train, loads, winner):
    run = train(loading(20, *loads), (1.0, 1.3, 1.1)[: len(loads)])
    assert distance(run.histories[winner][20:], LOADED) < DRIFT
    assert distance(run.end, LOADED) < DRIFT
    for history in run.histories:  # no step has a mixture
        near = [[distance(x, y) < DRIFT for y in (START, LOADED, OTHER)] for x in history]
        assert all(map(any, near))
    (line,) = run.lines
    assert line.startswith("after step 20 the ranks have not loaded the same weights")
    assert line.endswith(f"rank {winner}")


def test_a_new_head_beside_a_large_body_stays(train):
    run = train(loading(20, LOADED, LOADED, part=HEAD))
    for history in run.histories:
        assert distance(history[20:, HEAD], LOADED[HEAD]) < DRIFT


@pytest.mark.parametrize("spiking", [[20], range(16, 21)])
def test_going_back_to_an_own_copy_undoes_huge_steps(train, spiking):
    kept = {}

    def edit(rank, steps, params):
        if steps == 10:
            kept[rank] = params.clone()
        if steps == 20:
            params.copy_(kept[rank])

    def spike(rank, steps, params):
        if steps in spiking:
            params.add_(OTHER.roll(steps))

    run = train(edit, after=spike)
    for history in run.histories:
        assert distance(history[20:], START) < DRIFT
    assert run.lines == []


def test_a_second_load_before_the_ranks_have_agreed_on_the_first_counts(train):
    def edit(rank, steps, params):
        loading(20, OTHER, OTHER)(rank, steps, params)
        loading(23, LOADED, LOADED)(rank, steps, params)

    for history in train(edit).histories:
        assert distance(history[23:], LOADED) < DRIFT


@pytest.mark.parametrize("is_first_step_skipped", [False, True])
def test_a_restart_takes_no_unmerged_average_for_an_edit(train, is_first_step_skipped):
    """Rank 0 has yet to merge the first update of weights that began at zero, and doesn't train."""
    masks = [torch.ones(NUMEL), torch.ones(NUMEL)]
    masks[0][:500] = 0
    theta = START.clone()
    theta[:500] = 0.001
    weights = [theta * masks[0], theta]

    def skip(rank, steps, params):
        if steps == 1 and is_first_step_skipped:
            params.copy_(weights[rank])

    restart = SimpleNamespace(theta=theta, weights=weights)
    assert train(lambda *_: None, masks=masks, after=skip, restart=restart).num_jumps == 0


def lookahead(every, pace):
    slow = {}

    def edit(rank, steps, params):
        if steps % every == 0:
            params.copy_(slow.setdefault(rank, params.clone()).lerp_(params, pace))

    return edit


def clamping(rank, steps, params):
    if steps:
        params.clamp_(-5, float(START.max()))


@pytest.mark.parametrize("edit", [lookahead(6, 0.5), lookahead(20, 0.2), clamping])
def test_edits_of_the_size_of_some_steps_travel_like_steps(train, edit):
    run = train(edit)
    assert (run.num_jumps, run.lines) == (0, [])
    assert distance(run.end, START) < DRIFT


def test_a_large_edit_after_every_step_belongs_to_the_training(train):
    run = train(
        lambda rank, steps, params: params.add_(OTHER.roll(steps), alpha=0.03 * (steps > 0))
    )
    assert run.num_jumps <= 1


def pruning(thresholds):
    masks = [torch.ones(NUMEL) for _ in thresholds]

    def edit(rank, steps, params):
        if steps == 20:
            masks[rank].copy_(START.abs() > thresholds[rank])
            params.mul_(masks[rank])

    return edit, masks


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("threshold", [0.02, 1.6])
def test_pruned_weights_stay_exactly_zero(train, size, threshold):
    edit, masks = pruning([threshold] * size)
    run = train(edit, (1.0, 1.3, 1.1)[:size], masks)
    assert torch.equal(run.end == 0, masks[0] == 0)
    assert run.lines == []


@pytest.mark.parametrize("seconds", [(1.0, 1.3), (1.3, 1.0, 1.1)])
def test_where_the_masks_differ_the_zeros_are_those_of_rank_0(train, seconds):
    edit, masks = pruning([1.6, 1.59, 1.61][: len(seconds)])
    run = train(edit, seconds, masks)
    assert (masks[0] < masks[1]).any()
    assert torch.equal(run.end == 0, masks[0] == 0)
    assert (run.histories[0][20:, masks[0] == 0] == 0).all()
    assert run.lines == []


def test_all_ranks_train_those_weights_again_when_the_masks_are_lifted(train):
    prune, masks = pruning([1.6, 1.5])
    disputed = (START.abs() > 1.52) & (START.abs() < 1.58)

    def edit(rank, steps, params):
        prune(rank, steps, params)
        if steps == 40:
            masks[rank].fill_(1)

    shares = -MOVES[:2, :, disputed] / 2
    by_rank_1 = train(edit, masks=masks, signs=False).end[disputed] - shares[0, 40:].sum(0)
    late = shares[1, 55:].sum(0)
    assert by_rank_1 @ late / (late @ late) > 0.7  # 1 without rounding, and 0 if they stay held
