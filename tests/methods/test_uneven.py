"""Methods for uneven machines: their rules by hand, and their promises on a virtual cluster."""

from __future__ import annotations

import io
import math
import random
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
import torch
from torch import nn

from thinwire.api.reproduce._uneven_bed import BATCH, Trained, cluster_of, train
from thinwire.cluster import Cluster
from thinwire.errors import InputError
from thinwire.methods import (
    ADSP,
    ASGD,
    ASHL,
    ASTW,
    DCASGD,
    EASGD,
    METHODS,
    ODSGD,
    SSGD,
    SSP,
    AdaComm,
    BackupWorkers,
    FedAvg,
    LocalSGD,
    Method,
    ParameterServer,
    build_method,
)
from thinwire.methods.adsp import RateSearch, implicit_momentum, reward
from thinwire.methods.ashl import Profile, plan_cycle
from thinwire.methods.changes import Changes
from thinwire.methods.serving import Message, Rule, Served
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Task
from thinwire.testing.toys import Moons, Quadratic

SERVED = [name for name, cls in METHODS.items() if issubclass(cls, Served)]
MOONS = Moons()
SPARSE = [
    ASHL(density=0.05, coarse_density=0.05, down="topk"),
    ADSP(density=0.05, down="topk"),
]


@dataclass(frozen=True, kw_only=True)
class Wide(Quadratic):
    """Many parameters, of which the loss has no matrix."""

    flops_per_sample = 1e4

    def loss(self, model, x, y):
        return 0.5 * model(x).square().sum(dim=1).mean()

    def evaluate(self, model):
        return 0.0, self.loss(model, *self.test_data()).item()


@dataclass
class PlainCenter:
    """SGD at rate 1, with a clock that the test sets."""

    params: torch.Tensor = field(default_factory=lambda: torch.zeros(2))
    time: float = 0.0

    def apply(self, direction: torch.Tensor) -> None:
        self.params -= direction

    def now(self) -> float:
        return self.time

    def spend(self, work: Any) -> None:
        pass

    def log(self, **values: float) -> None:
        pass


def rule_of(method: Served, size: int) -> Any:
    rule = method.rule(PlainCenter())
    for worker in range(size):
        rule.joined(worker)
    return rule


def commit(rule: Rule, worker: int, value: float = 1.0, samples: int = 1, **numbers: float) -> Any:
    message = Message(
        (torch.full((2,), value),), dict.fromkeys(rule.numbers, 1.0) | numbers, samples
    )
    rule.check(message)
    return rule.commit(worker, message)


def timed(method: Method, cluster: Cluster, steps: int, task: Task = MOONS, **more: Any) -> Trained:
    """A training of so many steps of all workers together."""
    epochs = steps * BATCH / task.num_train
    settings = TrainSettings(batch=BATCH, epochs=epochs, evals=1, momentum=0, **more)
    return train(method, task, cluster, settings, seed=0)


# Rules.


@pytest.mark.parametrize(
    "method", [*(METHODS[n]() for n in SERVED), SSP(bound=0, extra=4), *SPARSE]
)
def test_no_rule_holds_everybody_while_workers_come_go_and_the_server_restarts(method):
    rng, rule, waiting = random.Random(0), rule_of(method, 3), set()
    for event in range(1, 400):
        rule.center.time += rng.random()
        worker, replies = rng.randrange(5), {}
        if event % 150 == 0:
            torch.save(rule.state_dict(), file := io.BytesIO())
            rule, waiting = method.rule(rule.center), set()
            rule.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
        elif worker not in rule.workers:
            rule.joined(worker)
        elif rng.random() < 0.05:
            waiting.discard(worker)
            replies = rule.left(worker)
        elif worker not in waiting or rng.random() < 0.1:  # a commit that is sent again
            waiting.add(worker)
            replies = commit(rule, worker, 0.01)
        assert set(replies) <= waiting
        waiting -= set(replies)
        assert not waiting or waiting < set(rule.workers)
    assert rule.center.params.isfinite().all()


def test_a_scripts_fine_stage_plans_anew_after_two_cycles_of_a_straggler():
    rule = rule_of(ASHL(threshold=9.0, bound=1), 2)

    def cycle(seconds):
        commit(rule, 1, step=seconds, transfer=0.0, select=0.0)
        return commit(rule, 0, transfer=0.0, select=0.0)[0].numbers

    assert [cycle(1.0) for _ in range(12)][-1]["longest"] == 4
    assert [cycle(x)["steps"] for x in (10.0, 1.0, 10.0, 10.0, 1.0, 1.0)] == [2, 2, 2, 20, 20, 2]
    for _ in range(9):  # worker 1 evaluates, and worker 0 needn't wait that out afterwards
        assert commit(rule, 0) or rule.release(0)
    commit(rule, 1)
    commit(rule, 1)
    assert 0 in commit(rule, 0)


def test_a_scripts_search_of_the_commit_rate_begins_anew_with_another_period():
    rule = rule_of(ADSP(), 2)
    for _ in range(5):  # one worker has begun, and ends a whole trial
        rule.center.time += 1
        commit(rule, 0, cycle=1.0)
    commit(rule, 1, cycle=10.0)
    assert commit(rule, 1, cycle=10.0)[1].numbers["seconds"] == pytest.approx(10)
    for _ in range(12):  # after the search, the period follows small changes too
        rule.center.time += 14
        commit(rule, 1, cycle=14.0)
    assert rule._check == 4 * 14


def test_commits_of_a_wrong_form_are_refused():
    rule, index = rule_of(ASHL(), 1), torch.tensor([1], dtype=torch.int32)
    good = Message((torch.ones(1), index), dict.fromkeys(rule.numbers, 1.0))
    rule.check(good)
    one = torch.ones(1)
    for tensors in [
        (),
        (one,),
        (torch.ones(2).double(),),
        (one, index + 1),
        (one, -index),
        (one, one),
    ]:
        with pytest.raises(InputError, match="commit needs"):
            rule.check(replace(good, tensors=tensors))
    for numbers in ({}, {**good.numbers, "step": math.nan}):
        with pytest.raises(InputError, match="step"):
            rule.check(replace(good, numbers=numbers))


def test_a_gradient_is_divided_by_its_staleness():
    rule = rule_of(ASGD(rate="staleness"), 2)
    for worker in (0, 1, 1, 1, 1, 0):
        commit(rule, worker)
    assert rule.center.params[0] == -5.25


def test_ssp_holds_a_worker_beyond_the_bound_until_the_slowest_commits_or_leaves():
    rule = rule_of(SSP(bound=2), 2)
    assert [list(commit(rule, i)) for i in (0, 0, 0, 1, 0)] == [[0], [0], [], [0, 1], []]
    assert list(rule.left(1)) == [0]


@pytest.mark.parametrize(("extra", "waits_at"), [(0, 6), (2, 8), (12, 10)])
def test_dssp_lets_a_worker_go_on_until_the_slowest_is_expected(extra, waits_at):
    rule = rule_of(SSP(bound=0, extra=extra), 2)
    for rule.center.time, worker in ((0, 0), (0, 1), (1, 0), (5, 1)):
        commit(rule, worker)
    rule.center.time = 6
    while commit(rule, 0):
        rule.center.time += 1
    assert rule.center.time == waits_at


@pytest.mark.parametrize(("scale", "root"), [("constant", 1), ("adaptive", math.sqrt(0.685125))])
def test_dcasgd_corrects_for_what_others_have_changed(scale, root):
    rule = rule_of(DCASGD(strength=0.1, scale=scale), 2)
    for worker, gradient in ((0, 1.0), (1, 2.0), (0, 3.0)):
        commit(rule, worker, gradient)
    assert rule.center.params[0] == pytest.approx(-3 - (3 + 0.1 * 9 * -2 / root))


def test_easgd_moves_center_and_worker_by_the_same_amount():
    rule = rule_of(EASGD(beta=0.5), 2)
    assert commit(rule, 0, 8.0)[0].tensors[0].tolist() == rule.center.params.tolist() == [2, 2]


def test_backup_workers_average_the_first_gradients_and_drop_the_late_one():
    rule = rule_of(BackupWorkers(), 3)
    assert not commit(rule, 2, 4.0, samples=3)
    assert list(commit(rule, 0, 8.0)) == [2, 0]
    assert commit(rule, 1, 100.0)[1].tensors[0][0] == -5


# Settings in which a method is another.


@pytest.mark.parametrize(
    ("method", "other"),
    [
        (ParameterServer(), SSGD()),
        (ParameterServer(shards=2), SSGD()),
        (ParameterServer(shards=0), SSGD()),
        (BackupWorkers(spare=0), SSGD()),
        (ODSGD(warmup=7), SSGD()),
        (AdaComm(every=3), LocalSGD(every=3)),
        (ASTW(every=2, fade=1, deep=15), FedAvg(every=2)),
        (ASTW(every=2, fade=1e30, deep=15, fraction=0.6), FedAvg(every=2, fraction=0.6)),
    ],
)
def test_degenerate_settings_equal_the_simpler_method(run_method, method, other):
    a, b = (run_method(m, 3, shares=(2, 3, 5), steps=7, momentum=0) for m in (method, other))
    torch.testing.assert_close(a.params[-1], b.params[-1])


@pytest.mark.parametrize("method", [ADSP(), ADSP(local="accumulate"), ASHL(density=1), SSP()])
def test_one_worker_that_commits_each_step_is_sgd(run_method, method):
    torch.testing.assert_close(run_method(method, 1).params[-1], run_method(SSGD(), 1).params[0])


def test_a_server_counts_warm_up_and_decay_in_samples():
    task, schedule = Quadratic(), {"lr": 0.01, "warmup": 10, "decay": "linear"}
    cluster = cluster_of(task, [1] * 4, [0.01] * 4, server=0.01)
    found = timed(ASGD(), cluster, 48, task, **schedule).evals
    wanted = timed(SSGD(), cluster, 48, task, **schedule | {"lr": 0.04}).evals
    fall, wanted_fall = (each[0].loss - each[-1].loss for each in (found, wanted))
    assert fall == pytest.approx(wanted_fall, rel=0.05)


@dataclass(frozen=True, kw_only=True)
class ShiftedMoons(Moons):
    """Useless with batch norm's initial statistics."""

    def model(self) -> nn.Module:
        first = nn.Linear(2, 8)
        nn.init.constant_(first.bias, 50.0)
        return nn.Sequential(first, nn.BatchNorm1d(8), nn.Linear(8, 2))


def test_a_servers_model_is_tested_with_batch_norm_statistics_of_the_data():
    run = timed(ASGD(), cluster_of(MOONS, [1, 1], [1, 1]), 30, ShiftedMoons())
    assert run.evals[-1].accuracy > 0.8


# OD-SGD.


@pytest.mark.parametrize("momentum", [0, 0.9])
def test_odsgd_on_one_worker_is_sgd_to_the_bit(run_method, momentum):
    a, b = (run_method(m, 1, momentum=momentum).params[0] for m in (ODSGD(warmup=0), SSGD()))
    assert torch.equal(a, b)


@pytest.mark.parametrize("noise", [0.0, 0.5], ids=["identical data", "common Hessian"])
def test_odsgd_is_ssgd_where_the_guesses_average_to_the_next_model(run_method, noise):
    task = Quadratic(noise=noise)
    a, b = (run_method(m, 4, task=task, momentum=0).params[0] for m in (ODSGD(warmup=2), SSGD()))
    torch.testing.assert_close(a, b, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize(
    ("settings", "guess"),
    [
        ({"local_lr": 0.0}, lambda g, moved: 0),  # S-SGD that is one step stale
        ({"local": "dcasgd"}, lambda g, moved: g + 0.04 * g * g * moved),
        ({"local": "adcasgd"}, lambda g, moved: g + 1.5 * g.abs() * moved),
        ({"local": "cadcasgd"}, lambda g, moved: g + 2 * g.abs() * moved),
    ],
)
def test_odsgds_local_updates_follow_their_formulas(run_method, settings, guess):
    task = Quadratic(noise=0.0)
    model = task.model()
    x = before = run_method(SSGD(), 1, task=task, lr=1e-30, steps=1).params[0]
    model.theta.data = x
    for _ in range(8):
        (g,) = torch.autograd.grad(task.loss(model, *task.train_data()), model.theta)
        model.theta.data = x - 0.1 * guess(g, x - before)
        x, before = x - 0.1 * g, x
    found = run_method(ODSGD(warmup=0, **settings), 2, task=task, momentum=0)
    torch.testing.assert_close(found.params[1], x)


def test_odsgd_takes_the_longer_of_computing_and_exchange_with_the_same_bits():
    fast, even = (cluster_of(MOONS, [1, 1], [link] * 2) for link in (0.01, 0.4))
    ends = [timed(ODSGD(warmup=0), cluster, 40).end for cluster in (fast, even)]
    assert ends[0].digest == ends[1].digest
    assert 20 < ends[0].time < ends[1].time < 21 < 36 < timed(ParameterServer(), even, 40).end.time


# ADSP.


@pytest.mark.parametrize("rate", ["fixed", "search"])
def test_adsp_commits_equally_often_and_waits_only_for_the_wire(rate):
    cluster = cluster_of(MOONS, [1, 1, 3], [0.01] * 3, server=0.001)
    end = timed(ADSP(check=20, commits=2, rate=rate), cluster, 400).end
    assert 17 <= min(end.commits) >= max(end.commits) - 1
    assert end.own_steps[0] == pytest.approx(3 * end.own_steps[2], rel=0.1)
    assert max(end.waited) < 0.025 * max(end.commits)


def test_adsps_default_check_period_follows_a_slow_worker_but_not_a_pause():
    rule, seconds = rule_of(ADSP(rate="fixed"), 1), []
    for cycle in (1, 1, 500, 1, 8, 8):
        seconds.append(commit(rule, 0, cycle=cycle)[0].numbers["seconds"])
        rule.center.time += seconds[-1]
    assert seconds == [1, 1, 1, 1, 1, 8]


def test_adsps_reward_is_one_over_the_time_to_the_target():
    for a in (0.1, 0.5, 2):
        points = [(7 + t, 1 / (a * a * t + 0.5) + 0.2) for t in (0, 2, 5)]
        assert reward(points, 0.3) == pytest.approx(a * a / (1 / 0.1 - 0.5))
        assert reward(points, 0.1) == 0
    assert reward([(0, 1), (1, 2), (2, 3)], 0.5) == 0


def test_adsp_keeps_the_best_rate_until_the_loss_jumps():
    search, seen = RateSearch(1, 0.1), []
    for loss, slope in ((1, 0.01), (1, 0.03), (1, 0.02), (1.2, 0), (1.6, 0)):
        search.checked([(t, loss - slope * t) for t in range(3)])
        seen.append((search.commits, search.searching))
    assert seen == [(2, True), (3, True), (2, False), (2, False), (1, True)]


def test_implicit_momentum_is_that_of_the_authors_plots():
    found = [round(implicit_momentum(1, c, [20] * 18), 4) for c in (1, 2, 3, 4, 5, 6, 10)]
    assert found == [0.4595, 0.2982, 0.2208, 0.1753, 0.1453, 0.1241, 0.0783]


# ASHL.


def test_the_planner_solves_the_worked_example():
    profiles = [Profile(c, 0.6 * c, 0.6 * c, 0.1) for c in (2, 3, 4)]
    assert plan_cycle(profiles, 2) == [(5, 1), (3, 1), (2, 1)]
    sparse = [(h, round(ratio, 3)) for h, ratio in plan_cycle(profiles, 2, 0.3)]
    assert sparse == [(5, 0.3), (3, 0.422), (2, 0.483)]
    assert [h for h, _ in plan_cycle([p._replace(select=0) for p in profiles], 8)] == [17, 11, 8]


def test_every_planned_cycle_is_within_half_a_step_of_the_period():
    rng = random.Random(0)
    for _ in range(200):
        profiles = [Profile(*(rng.uniform(0.1, 5) for _ in range(4))) for _ in range(5)]
        period = max(p.cycle(2, 0.3) for p in profiles)
        for p, (steps, _) in zip(profiles, plan_cycle(profiles, 2, 0.3), strict=True):
            assert abs(p.cycle(steps, 0.3) - period) <= p.step / 2 + 1e-9


@pytest.mark.slow
def test_ashl_measures_the_worked_example_and_idles_within_its_bound():
    task, links = Quadratic(dim=600), (1.2, 1.8, 2.4)
    cluster = cluster_of(task, (2, 3, 4), links, server=0.1)
    run = timed(ASHL(density=1, threshold=1e9), cluster, 420, task)
    plans = [(v.values["fine_stage"], v.values["cycle_steps"]) for v in run.values]
    assert plans[-2:] == [(0, 17 + 11 + 8), (1, 5 + 3 + 2)]
    for waited, commits, link in zip(run.end.waited, run.end.commits, links, strict=True):
        assert (waited - 2 * link * commits) / run.end.time <= 4 / (2 * 12.9)


@pytest.mark.parametrize(("variant", "after"), [("adaptive", 24), ("released", 8)])
def test_ashl_plans_again_after_five_slow_cycles(variant, after):
    rule, steps = rule_of(ASHL(variant=variant, threshold=0.1), 2), []
    for step in [1.0] * 5 + [3.0] * 5:
        commit(rule, 1, step=step)
        steps.append(commit(rule, 0)[0].numbers["steps"])
    assert steps == [1] * 4 + [8] * 5 + [after]


@pytest.mark.parametrize(
    ("threshold", "fall", "fine"),
    [(0, 1, True), (0, 0.98, False), (0, 0.8, True), (0.8, 0.98, True), (0.8, 1, False)],
)
def test_ashl_switches_at_the_threshold_or_a_plateau_and_then_bounds_staleness(
    threshold, fall, fine
):
    rule = rule_of(ASHL(threshold=threshold), 2)
    for cycle in range(20):
        replies = [commit(rule, i, loss=fall**cycle)[i] for i in range(2)]
    assert replies[0].numbers["steps"] == (2 if fine else 8)
    assert replies[0].numbers["density"] == pytest.approx(0.1 if fine else 1)
    assert [bool(commit(rule, 0, loss=fall**20)) for _ in range(4)] == [True] * 3 + [not fine]


def test_ashl_begins_its_fine_stage_in_a_task_whose_loss_still_falls():
    task = Wide(dim=200)
    trained = timed(ASHL(), cluster_of(task, (1, 2), (1, 1), server=0.01), 100, task, lr=0.001)
    stages = [line.values["fine_stage"] for line in trained.values if "fine_stage" in line.values]
    assert (stages[0], stages[-1]) == (False, True)


def test_ashl_carries_unsent_entries_over_unless_it_is_as_released(run_method):
    def moved(method: Method, lr: float = 1e-3) -> torch.Tensor:
        return run_method(method, 1, task=Quadratic(noise=0), steps=6, lr=lr, momentum=0).params[-1]

    whole = moved(SSGD())  # five sparse commits of profiling, then a dense one
    errors = [(moved(ASHL(variant=v)) - whole).norm() for v in ("adaptive", "released")]
    assert errors[0] < 0.02 * errors[1]


@pytest.mark.parametrize(
    ("losses", "threshold", "words"),
    [
        ([math.nan] * 20, 0, "saw no training loss"),
        ([2.0] * 3, 0, "within the first cycles"),
        ([2.0] + [1.0] * 8, 0, "from 2 to 1, and that stage waits for 0.3 or a plateau"),
        ([2.0] + [1.0] * 8, 0.5, "waits for 0.5. Train longer"),
        ([2.0] + [1.0] * 8, 1.5, ""),
    ],
)
def test_ashl_says_why_its_fine_stage_never_began(losses, threshold, words):
    rule = rule_of(ASHL(threshold=threshold), 1)
    for loss in losses:
        commit(rule, 0, loss=loss)
    assert words in rule.remark()
    assert bool(words) == bool(rule.remark())


# Sparse commits and replies.


@pytest.mark.parametrize("method", SPARSE)
def test_sparse_replies_bring_a_worker_the_servers_model_largest_differences_first(method):
    rule, stamp, copy = method.rule(PlainCenter(torch.zeros(40))), 0.0, torch.zeros(40)
    rule.joined(0)
    for turn in range(21):
        rule.center.time += 1
        numbers = dict.fromkeys(rule.numbers, 1.0) | {"stamp": stamp}
        reply = rule.commit(0, Message((torch.arange(1.0, 41) * (turn == 1),), numbers, 1))[0]
        stamp = reply.numbers["stamp"]
        assert ("compressed" in reply.numbers) == (turn > 0)
        if turn:
            values, indices = reply.tensors
            assert indices.tolist() == [40 - 2 * turn, 41 - 2 * turn]
            copy[indices] = values
    assert torch.equal(copy, rule.center.params)


@pytest.mark.parametrize("method", SPARSE)
def test_a_worker_that_has_missed_a_reply_or_lost_its_copy_gets_the_whole_model(method):
    def answer(rule: Rule, stamp: float) -> tuple[bool, float]:
        rule.center.time += 1
        numbers = dict.fromkeys(rule.numbers, 1.0) | {"stamp": stamp}
        reply = rule.commit(0, Message((torch.ones(40),), numbers, 1))[0]
        return len(reply.tensors) == 1, reply.numbers["stamp"]

    rule = method.rule(center := PlainCenter(torch.zeros(40)))
    rule.joined(0)
    stamps = [0.0]
    for whole in (True, False, False):
        found, stamp = answer(rule, stamps[-1])
        assert found == whole
        stamps.append(stamp)
    assert answer(rule, stamps[-2])[0]  # the last reply was lost
    assert answer(rule, 0)[0]  # the worker has resumed
    rule = method.rule(center)  # a restarted server is sent all commits again, and answers none
    rule.joined(0)
    assert all(answer(rule, stamp)[0] for stamp in stamps)


@pytest.mark.parametrize("method", SPARSE)
def test_sparse_both_ways_learns_with_a_fraction_of_the_bytes_and_time(method):
    task = Wide(dim=4000, noise=0.0)
    cluster = cluster_of(task, (2, 3, 4), (48, 64, 80), server=0.3)
    sparse, dense = (timed(m, cluster, 400, task, lr=0.02) for m in (method, type(method)()))
    assert sparse.evals[-1].loss < 0.5 * sparse.evals[0].loss
    assert sparse.end.time < 0.6 * dense.end.time
    assert sparse.end.server_sent / sum(sparse.end.commits) < 0.2 * 4 * 4000
    assert sum(sparse.end.sent) / sum(sparse.end.commits) < 0.12 * 4 * 4000


@pytest.mark.parametrize("method", SPARSE)
def test_the_server_knows_each_workers_copy_exactly(method, monkeypatch):
    rules, matches, take, rule = [], [], Changes.take, type(method).rule

    def checked(self: Changes, reply: Message) -> None:
        take(self, reply)
        matches.append(torch.equal(self._w.params, rules[0]._copies[self._w.rank].params_P))

    monkeypatch.setattr(Changes, "take", checked)
    monkeypatch.setattr(type(method), "rule", lambda *given: rules.append(rule(*given)) or rules[0])
    timed(method, cluster_of(MOONS, (1, 2), (1, 1)), 60)
    assert len(matches) > 8
    assert all(matches)


def test_ashl_plans_with_the_time_of_sparse_transfers():
    task = Wide(dim=20000)
    cluster = cluster_of(task, (1, 2), (50, 100), server=0.01)
    plan = timed(replace(SPARSE[0], threshold=1e-30), cluster, 160, task).values[-1].values
    assert plan["worker 1: profiled_link_time"] == pytest.approx(100, rel=0.05)
    # Cycles of 8 · 2 + 2 · 0.1 · 100 s, of which worker 0's transfers take 10.
    assert [plan[f"worker {i}: planned_steps"] for i in (0, 1)] == [26, 8]


def test_the_new_settings_leave_the_names_of_stored_runs_as_they_were():
    assert repr(ASHL()).endswith("threshold=0.0, variant='adaptive')")
    assert repr(ADSP()).endswith("target=0.0, local='steps')")
    assert all(repr(method).endswith("density=0.05, down='topk')") for method in SPARSE)


@pytest.mark.parametrize(
    ("name", "settings", "words"),
    [
        ("adsp", {"down": "topk"}, "no effect with density = 1"),
        ("ashl", {"down": "topk", "density": 0.5}, "no effect with density = 0.5"),
        ("ashl", {"down": "topk", "variant": "released"}, "authors' code"),
        ("adsp", {"density": 0.1, "local": "accumulate"}, "needs local = 'steps'"),
    ],
)
def test_compression_that_would_do_nothing_is_refused(name, settings, words):
    with pytest.raises(InputError, match=words):
        build_method(name, settings)


# AdaComm and ASTW.


def test_adacomm_shortens_its_rounds_at_each_check():
    run = timed(AdaComm(every=8, check=8), cluster_of(MOONS, [1, 1], [1, 1]), 64, lr=1e-3)
    assert [v.values["round_steps"] for v in run.values] == [4, 2, 1, 1]


def test_astw_uploads_deep_layers_in_five_of_fifteen_rounds(run_method):
    sizes = [p.nbytes for p in MOONS.model().parameters()]
    sent = run_method(ASTW(every=1), 2, steps=15).world.endpoints[1].meter.sent
    assert sent == 5 * sum(sizes) + 10 * sum(sizes[: len(sizes) // 2]) + 15 * 24


def test_an_upload_of_the_round_before_weighs_one_over_a(run_method):
    def model(fade: float, steps: int) -> torch.Tensor:
        method = ASTW(every=1, fraction=0.25, fade=fade)
        return run_method(method, 4, steps=steps).params[0]

    old, new = model(3, 1), model(1e30, 2)
    torch.testing.assert_close(model(3, 2), (old / 3 + new) / (1 / 3 + 1))


@pytest.mark.parametrize(
    "text",
    [
        "ssp bound -1",
        "easgd beta 2",
        "dcasgd strength nan",
        "backup spare -1",
        "ps shards -1",
        "adsp commits 0",
        "adsp check inf",
        "ashl fine 0",
        "ashl coarse_density 0",
        "adsp density 2",
        "astw loop 2",
        "astw fade 0.5",
        "adacomm check 3",
        "odsgd local_momentum 1",
    ],
)
def test_settings_out_of_range_are_named(text):
    name, key, value = text.split()
    with pytest.raises(InputError, match=f"{key} = "):
        build_method(name, {key: value})
