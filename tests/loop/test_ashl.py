"""ASHL in a script: steps by speed, both stages, the loss by itself, and barriers."""

from __future__ import annotations

import io
import warnings
from dataclasses import replace
from unittest import mock

import pytest
import torch
from rich.console import Console
from torch import nn

import thinwire as tw
from thinwire.loop import pacing
from thinwire.loop.core._running import running_loop
from thinwire.methods.ashl import ASHL, _Rule
from thinwire.methods.meetings import Meetings, Place, numbers_of
from thinwire.report import read_record, render
from thinwire.report.profiles import profile_tables
from thinwire.testing.processes import run_processes

STEPS = 100


def pair():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def loss_of(model):
    x = torch.randn(8, 4)
    return (model(x) - x.sum(1, keepdim=True)).square().mean()


def step(model, optimizer):
    optimizer.zero_grad()
    loss_of(model).backward()
    optimizer.step()


def fix_the_speeds(rank):
    """Rank 1 is three times as slow, whatever the clocks say: for the rounds and for the server."""
    commit = _Rule.commit

    def with_fixed_times(rule, worker, message):
        times = {"step": 1 + 2 * worker, "transfer": 0.5, "select": 0}
        return commit(rule, worker, replace(message, numbers=message.numbers | times))

    pacing.Pacer._step_time = lambda pacer: 1 + 2 * rank
    _Rule.commit = with_fixed_times


def by_speed(folder):
    """No loss is logged. A fine commit has two of the five entries.

    With one entry, the model would still swing at the end in some orders of the commits.
    """
    model, optimizer = pair()
    scheduler, own = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.5, STEPS), 0
    settings = {"coarse": 2, "threshold": 0.5, "density": 0.4}
    with tw.distribute(model, optimizer, method=ASHL(**settings), record=folder):
        for steps in tw.rounds(STEPS):
            for _ in steps:
                step(model, optimizer)
                scheduler.step()
                own += 1
    return own, scheduler.last_epoch, model.weight[0].tolist()


def with_barriers():
    """No rank may be a cycle ahead, and all meet after each step, though their cycles differ.

    Commits are dense, so that the model converges in whichever order they reach the server.
    """
    model, optimizer = pair()
    with (
        mock.patch.object(_Rule, "release", autospec=True, side_effect=_Rule.release) as release,
        tw.distribute(model, optimizer, method=ASHL(threshold=99.0, bound=0, density=1.0)),
    ):
        for _ in range(150):
            step(model, optimizer)
            tw.total(steps=1)
    return model.weight[0].tolist(), release.call_count


def sparse_both_ways(folder):
    """Stops and resumes with a new server. A commit and a reply have two of the five entries."""
    settings = {"coarse": 2, "density": 0.4, "coarse_density": 0.4, "down": "topk"}
    for last in (STEPS // 2, 3 * STEPS):
        model, optimizer = pair()
        optimizer.param_groups[0]["lr"] = 0.02
        with tw.distribute(model, optimizer, method=ASHL(**settings)):
            first = tw.load(folder).steps
            for _ in range(first, last):
                step(model, optimizer)
                tw.total(steps=1)  # keeps the staleness small, whatever the machine's load
            tw.save(folder)
    return first, model.weight[0].tolist()


def everything(rank, size, folder):
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    fix_the_speeds(rank)
    found = {"by speed": by_speed(folder), "barriers": with_barriers()}
    return found | {"sparse": sparse_both_ways(folder / "checkpoints")}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder = tmp_path_factory.mktemp("record")
    results = run_processes(everything, 2, folder)
    assert all(isinstance(each, dict) for each in results), results
    return *results, folder


@pytest.mark.slow
@pytest.mark.distributed
def test_a_faster_rank_takes_more_steps_and_all_end_with_one_trained_model(found):
    fast, slow = (each["by speed"] for each in found[:2])
    assert (fast[0], slow[0]) == (8 + 138, 8 + 46)  # the first round is divided equally
    assert fast[1] == slow[1] == STEPS
    assert fast[2] == slow[2] == pytest.approx([1] * 4, abs=0.05)


@pytest.mark.slow
@pytest.mark.distributed
def test_the_staleness_bound_gives_way_to_barriers(found):
    (weights, releases), (others, _) = (each["barriers"] for each in found[:2])
    assert releases > 0  # by the server, which is in rank 0
    assert weights == others == pytest.approx([1] * 4, abs=0.01)


@pytest.mark.slow
@pytest.mark.distributed
def test_the_report_shows_each_workers_profile_and_the_switch(found):
    ((_, table),) = profile_tables(read_record(found[2]))
    workers, stages, _, _, steps, _ = (list(column.cells) for column in table.columns)
    assert (workers[-2:], stages[-2:]) == (["0", "1"], ["fine", "fine"])
    assert steps[-2:] == ["6", "2"]  # the slowest worker takes `fine` steps
    files = render(found[2], console=Console(file=(shown := io.StringIO()), width=120)).files
    for text in (shown.getvalue(), files[0].read_text()):
        assert "the fine stage began after" in text
        assert "planned steps" in text
        assert "no loss" not in text


@pytest.mark.slow
@pytest.mark.distributed
def test_a_script_with_sparse_replies_resumes_and_ends_with_one_trained_model(found):
    (first, weights), (_, others) = (each["sparse"] for each in found[:2])
    assert first == STEPS // 2
    assert weights == others == pytest.approx([1] * 4, abs=0.05)


@pytest.mark.parametrize(("threshold", "told"), [(1e-30, True), (1e9, False)])
def test_a_script_is_told_if_the_fine_stage_never_began(threshold, told, capfd):
    model, optimizer = pair()
    with (
        warnings.catch_warnings(action="ignore"),
        tw.distribute(model, optimizer, method=ASHL(threshold=threshold)),
    ):
        for _ in range(30):
            step(model, optimizer)
    assert ("fine stage never began: the training loss went" in capfd.readouterr().err) == told


@pytest.mark.parametrize("logs", [False, True])
def test_the_record_has_the_loss_that_ashl_reads_unless_the_script_logs_one(logs, tmp_path):
    (model, optimizer), losses = pair(), []
    settings = {"method": "ashl", "record": tmp_path, "log_every": 1}
    with warnings.catch_warnings(action="ignore"), tw.distribute(model, optimizer, **settings):
        for _ in range(3):
            optimizer.zero_grad()
            (loss := loss_of(model)).backward()
            losses.append(7.0 if logs else loss.item())
            if logs:
                tw.log(loss=7.0)
            optimizer.step()
    assert [line.loss for line in read_record(tmp_path).runs[0].steps] == pytest.approx(losses)


def test_the_loss_is_the_unscaled_sum_of_a_steps_backward_passes():
    model, optimizer = pair()
    scaler, plain = torch.GradScaler("cpu"), torch.Tensor.backward
    with warnings.catch_warnings(action="ignore"), tw.distribute(model, optimizer, method="ashl"):
        for _ in range(2):
            losses = [loss_of(model) / 2 for _ in range(2)]
            for loss in losses:
                scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            assert running_loop("the test").worker.loss == pytest.approx(sum(losses).item())
    assert torch.Tensor.backward is plain


@pytest.mark.parametrize(
    ("other", "steps", "held"),
    [
        (Place(10), 4, True),
        (Place(17), 4, False),  # it reaches step 20 before it commits again
        (Place(10, stride=3), 4, False),
        (Place(10, until=12), 4, False),  # its stride in the next round is unknown
    ],
)
def test_a_rank_is_held_only_for_one_that_commits_before_its_step(other, steps, held):
    meetings = Meetings()
    meetings.committed(1, numbers_of(other))
    meetings.replied(1, steps)
    assert meetings.may_hold(0, [])  # a task's worker
    meetings.committed(0, numbers_of(Place(20)))
    assert meetings.may_hold(0, [1]) == held
    assert not meetings.may_hold(0, [])
