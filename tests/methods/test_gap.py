"""`continuous` measures what a late merge costs, and waits for its rounds while that is much."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from thinwire._base.thin_rounds import DENSE_BITS
from thinwire.methods import Continuous
from thinwire.methods.continuous import _gap, _stream
from thinwire.wire.base import Work
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker

NUMEL, STEPS = 4096, 90
CURVATURE = torch.full((NUMEL,), 0.1).index_fill(0, torch.arange(0, NUMEL, 8), 1.0)
NOISE = torch.randn(4, 3 * STEPS, NUMEL, generator=torch.Generator().manual_seed(0))
"""The minimum of each batch's loss, by rank and step."""

HIGH, LOW = 2.6, 0.01
"""With a momentum of 0.9, DDP bears a rate of 3.8, and a merge after the next step bears 1.9."""


def decaying(step):
    return HIGH if step < 50 else HIGH / 20


def loss_of(weights, minimum=0.0):
    return float(CURVATURE @ (weights - minimum).square()) / NUMEL


@pytest.fixture
def train(fed, monkeypatch):
    """Trains a quadratic loss by SGD with momentum. A dense round takes half a step."""
    base, cluster = fed
    lines = []
    monkeypatch.setattr(_stream, "tell", lines.append)

    def run(rate, *, seconds=(1.0, 1.0), offset=0.0, latency=0.0, slower=1, state=None, **settings):
        size = len(seconds)
        plan = Plan(shares=(1,) * size, steps=STEPS, speeds=(1.0,) * size, evaluate_at="call")

        def program(comm):
            body = base(plan, comm.rank, [(NUMEL,)], list(NOISE[comm.rank]))
            w, velocity, waits, times = Worker(comm, body), torch.zeros(NUMEL), [], []
            if state is not None:
                w.resume(1, {name: x.clone() for name, x in state.items()})

            def gradient(*_):
                minimum = NOISE[comm.rank, len(times)]
                body.loss = loss_of(body.params, minimum) + offset
                return 2 * CURVATURE * (body.params - minimum) / NUMEL

            def apply(direction, lr_scale=1.0):
                comm.spend(Work(elapsed=seconds[comm.rank]))
                body.lr = rate(len(times)) if callable(rate) else rate
                body.params.sub_(velocity.mul_(0.9).add_(direction), alpha=body.lr * NUMEL / 2)
                waits.append(bool(w.state.wait[0, 0]))
                times.append(comm.now())

            body.gradient, body.apply, w.evaluate = gradient, apply, lambda *_, **__: None
            Continuous(**{"pace": "equal"} | settings).worker(w)
            loss = loss_of(body.params)
            return SimpleNamespace(loss=loss, waits=waits, times=times, state=vars(w.state))

        machines, link = replace(cluster(size), default_latency=latency), 1.5 * NUMEL * size / 2
        link /= slower
        nodes = tuple(replace(node, egress=link, ingress=link) for node in machines.nodes)
        first, *others = World(replace(machines, nodes=nodes)).run(program)
        return SimpleNamespace(**vars(first), others=others, lines=lines)

    return run


@pytest.fixture
def large_model(monkeypatch):
    """Thin rounds of the small one would be mostly headers."""
    numel, shift = 32 * NUMEL, 1001
    draws = torch.randn(numel + 2 * STEPS * shift, generator=torch.Generator().manual_seed(0))
    noise = draws.as_strided((2, STEPS, numel), (STEPS * shift, shift, 1))
    for name, value in {"NUMEL": numel, "CURVATURE": CURVATURE.repeat(32), "NOISE": noise}.items():
        monkeypatch.setitem(globals(), name, value)


def ddps_loss(size=2):
    weights, velocity = torch.zeros(2, NUMEL)
    for step, minimum in enumerate(NOISE[:size, :STEPS].mean(0)):
        weights.sub_(velocity.mul_(0.9).add_(CURVATURE * (weights - minimum)), alpha=decaying(step))
    return loss_of(weights)


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("latency", [0.0, 2.5])
def test_a_rate_that_only_ddp_bears_ends_at_ddps_loss(train, size, latency):
    run = train(decaying, seconds=(1.0,) * size, latency=latency)
    assert run.loss < 1.1 * ddps_loss(size)
    assert all(all(other.waits[15:50]) for other in run.others)
    (line,) = run.lines
    assert "each step waits for its own round" in line
    assert ("One host alone would be sooner" in line) == (latency > 0)


def test_without_the_waiting_that_training_diverges(train, monkeypatch):
    monkeypatch.setattr(_gap, "_LIMIT", torch.inf)
    assert train(decaying).loss > 1000 * ddps_loss()


@pytest.mark.parametrize("offset", [1000.0, -1000.0, -0.5])
def test_a_constant_in_the_loss_hides_no_harm(train, offset):
    assert train(decaying, offset=offset).loss < 1.1 * ddps_loss()


@pytest.mark.parametrize("offset", [0.0, 1000.0, -0.215], ids=["plain", "constant", "near zero"])
def test_a_harmless_training_never_waits(train, offset):
    run = train(LOW / 10, offset=offset)
    assert (any(run.waits), run.lines) == (False, [])
    assert run.times[-1] - run.times[1] < STEPS - 1


def test_the_measured_gap_is_the_true_one(train, monkeypatch):
    reports = []
    monkeypatch.setattr(_gap.Gap, "judge", lambda _, all_ranks, bits: reports.extend(all_ranks))
    train(LOW)
    measured = sum(x.gap for x in reports) / sum(x.steps for x in reports)
    # A rank is off the mean by half the difference of two velocities, whose terms are independent.
    drift = LOW * CURVATURE * (0.5 / (1 - 0.9**2)) ** 0.5
    assert measured == pytest.approx(loss_of(drift) / loss_of(torch.ones(NUMEL)), rel=0.3)


def test_the_waiting_ends_once_the_rate_has_decayed(train):
    run = train(lambda step: HIGH if step < 50 else LOW)
    assert run.waits[10:50] == [True] * 40
    assert not any(run.waits[55:])


def test_steps_by_speed_end_while_the_gap_is_large(train):
    harmless, harmful = (train(rate, seconds=(1.0, 3.0), pace="auto") for rate in (LOW, HIGH))
    assert len(harmless.times) == pytest.approx(3 * len(harmless.others[0].times), rel=0.1)
    assert len(harmful.times) == pytest.approx(len(harmful.others[0].times), abs=10)


def test_a_resumed_run_waits_from_its_first_step(train):
    assert all(train(HIGH, state=train(HIGH).state).waits)


@pytest.mark.parametrize(
    ("gap", "trend", "waits", "soars"),
    [
        (0.015, 1, False, False),
        (0.025, 1, True, False),
        (0.1, 1, True, True),
        (0.1, -1, True, False),
    ],
)
def test_only_a_large_gap_with_a_rising_loss_is_worth_dense_rounds(gap, trend, waits, soars):
    found = _gap.Gap(torch.tensor(_gap.Wait(), dtype=torch.float64))
    for _ in range(20):
        found.judge([_gap.GapReport(gap, steps=1.0, rate=0.1, trend=trend)])
    assert (found.wait.is_on, found.wait.has_soared) == (waits, soars)


@pytest.mark.parametrize(("rate", "is_calm"), [(LOW / 10, True), (0.1, False), (decaying, False)])
def test_only_a_small_gap_without_an_earlier_wait_is_calm(train, monkeypatch, rate, is_calm):
    seen, report = [], _gap.Gap.report
    monkeypatch.setattr(_gap.Gap, "report", lambda gap: seen.append(gap.is_calm) or report(gap))
    train(rate)
    assert (seen[0], seen[-1]) == (False, is_calm)


def test_one_round_with_a_gap_ends_the_calm_steps():
    gap = _gap.Gap(torch.tensor(_gap.Wait(), dtype=torch.float64))
    for loss in 1.0, 1.1, 1.0:
        gap.note_step(1.0, 0.0, _gap.Backward(loss))
    gap.judge([gap.report()])
    gap.judge([_gap.GapReport(steps=4.0)])
    assert gap.calm_steps == 7
    gap.judge([_gap.GapReport(gap=0.05, steps=4.0)])
    assert (gap.calm_steps, gap.wait.is_on) == (0, False)


def judged(gaps, waiting_bits):
    gap = _gap.Gap(torch.tensor(_gap.Wait(), dtype=torch.float64))
    for size in gaps:
        gap.judge([_gap.GapReport(size, steps=1.0, rate=0.1, trend=-1.0)], waiting_bits)
    return gap


def test_thin_waiting_rounds_get_fuller_for_as_long_as_the_gap_lasts():
    assert judged([0.03] * 24, 0.1).thin_bits == 0.1
    assert judged([0.1] * 4 + [0.0] * 20, 0.1).thin_bits == 0.1
    fuller = judged([0.05] * 28 + [0.0] * 3, 0.1)
    assert 0.4 < fuller.thin_bits < 0.6
    assert judged([0.05] * 80, 0.1).thin_bits == DENSE_BITS
    assert judged([0.05] * 22 + [0.0] * 40, 0.1).thin_bits < fuller.thin_bits / 2


def test_no_try_is_made_while_even_the_waiting_rounds_leave_a_large_gap():
    assert judged([0.03] * 100, 0.1).wait.length == 32
    assert judged([0.03] * 100, 1.0).wait.length > 32


def test_a_link_that_carries_an_average_in_each_wait_gets_no_fuller_rounds():
    gap = judged([0.05] * 30, 1.0)
    assert (gap.wait.is_on, gap.wait.has_soared, gap.thin_bits) == (True, False, 0.0)


@pytest.mark.usefixtures("large_model")
def test_a_drift_that_thin_waiting_rounds_leave_is_measured_and_taken_back(train, monkeypatch):
    monkeypatch.setattr(_gap, "_SOARING", torch.inf)
    monkeypatch.setattr(_gap, "_RISE", torch.inf)
    monkeypatch.setattr(_gap, "_SHORTEST_WAIT", STEPS)

    def late_step(run):
        return (run.times[75] - run.times[55]) / 20

    fuller = train(0.05, slower=200)
    assert sum("One host alone would be sooner" in line for line in fuller.lines) == 1
    monkeypatch.setattr(_stream, "_MEASURED_EVERY", 10 * STEPS)
    blind = train(0.05, slower=200)
    assert late_step(fuller) > 2 * late_step(blind)


def test_one_host_is_named_when_fuller_rounds_make_it_sooner(train):
    first, second = train(decaying, slower=4).lines
    assert "One host" not in first
    assert "needs fuller rounds" in second
    assert "One host alone would be sooner" in second


@pytest.mark.parametrize(("rate", "is_held_up"), [(LOW / 1000, False), (LOW / 3, True)])
@pytest.mark.usefixtures("large_model")
def test_only_a_calm_training_needs_no_average_within_max_steps(train, rate, is_held_up):
    run = train(rate, slower=100, max_steps=8)
    assert not any(run.waits)
    assert (run.times[-1] - run.times[-31] > 35) == is_held_up
