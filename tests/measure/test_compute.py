"""Steps and kernels on this machine, and what other programs take from their times."""

import sys
import time
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch

from thinwire._base.passes import KERNELS, code_bytes, merge_bytes
from thinwire.errors import InputError
from thinwire.planner.measure import clock as clocks
from thinwire.planner.measure import compute, kernels
from thinwire.planner.measure.compute import ComputeMeter
from thinwire.planner.measure.kernels import measure_kernels
from thinwire.planner.measure.request import Request
from thinwire.planner.measure.results import (
    Computing,
)
from thinwire.planner.measure.steps import StepTimer, model_subject, run_step, task_subject


def timed(model: str, batch: int, seconds: float) -> Computing:
    timer = StepTimer(model_subject(model, batch))
    assert timer.result().rate == 0
    timer.run(seconds)
    return timer.result()


def test_steps_are_timed_and_every_tensor_has_its_moments():
    found = timed("resnet20", 1, 0.05)
    assert found.num_params == 269_722
    assert found.rate > 0
    assert len(found.needed) == len(found.ready) == len(found.sizes) == len(found.names)
    order = {name: (found.needed[i], found.ready[i]) for i, name in enumerate(found.names)}
    first, last = order["conv.weight"], order["classifier.weight"]
    assert None not in (*first, *last)
    assert first[0] < last[0], "forward order"
    assert last[1] < first[1], "backward order"


def test_a_tasks_step_includes_the_overhead_of_the_runs_loop(monkeypatch):
    subject = task_subject("digits", None, 8)
    assert run_step(subject.task, 8, 5, time.perf_counter) > 0
    monkeypatch.setattr("thinwire.planner.measure.steps.run_step", lambda *_: 9.0)
    timer = StepTimer(subject)
    timer.run(0.0)
    found = timer.result()
    assert found.total.median + found.update.median == pytest.approx(9.0, rel=0.01)
    assert found.num_params == 20_122


@pytest.fixture
def own(monkeypatch) -> ModuleType:
    module = ModuleType("own_models")
    monkeypatch.setitem(sys.modules, "own_models", module)
    return module


class _Partly(torch.nn.Module):
    """A model with a layer that is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.used = torch.nn.Linear(4, 2)
        self.unused = torch.nn.Linear(4, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.used(x)


def test_a_layer_that_is_never_used_has_no_moments(own):
    own.__dict__["make"] = lambda: (_Partly(), torch.randn(3, 4))
    found = timed("own_models:make", 3, 0.0)
    moments = dict(zip(found.names, zip(found.needed, found.ready, strict=True), strict=True))
    assert moments["unused.weight"] == (None, None)
    assert None not in moments["used.weight"]


def test_an_unknown_model_and_one_without_products_are_bad_input(own):
    with pytest.raises(InputError, match="resnet20"):
        model_subject("resnet21", 1)
    own.__dict__["make"] = lambda: (torch.nn.BatchNorm1d(4), torch.randn(3, 4))
    with pytest.raises(InputError, match="FLOP/s can't be measured"):
        model_subject("own_models:make", 3)


@pytest.mark.slow
@pytest.mark.parametrize("numel", [1, 1000, 200_000])
def test_every_kind_of_work_has_a_rate_at_any_size(numel, monkeypatch):
    monkeypatch.setattr(kernels, "_BLOCK", 1e-9)
    found = dict(measure_kernels(numel, 0.0))
    assert sorted([*found, "step"]) == sorted(KERNELS)
    assert all(kernel.rate > 0 for kernel in found.values())


@pytest.mark.slow
def test_the_price_of_an_entry_is_not_that_of_a_call(monkeypatch):
    """270 entries, what density 0.001 leaves of a small model, would be mostly overhead."""
    monkeypatch.setattr(kernels, "_BLOCK", 1e-9)
    found = dict(measure_kernels(270_000, 0.0))
    assert found["code"].nbytes == 2 * code_bytes(16_384)
    assert found["merge"].nbytes == merge_bytes(2 * 16_384)


def test_a_kernel_that_must_wait_for_its_core_is_as_slow_as_that(monkeypatch):
    """Every fifth call loses its core for 20 ms: on average 4 ms a call, not the median's none."""
    clock, calls = [0.0], [0]

    def scatter(*_: Any) -> None:
        calls[0] += 1
        clock[0] += 1e-5 + 0.02 * (calls[0] % 5 == 0)

    for module in (kernels, clocks):
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: clock[0]))
    monkeypatch.setattr(kernels, "add_sets", scatter)
    monkeypatch.setattr(kernels, "_trials", lambda n, plain=kernels._trials: only(plain(n)))
    only = lambda trials: {"scatter": trials["scatter"]}  # noqa: E731
    found = dict(measure_kernels(4096, 5.0))
    assert found["scatter"].seconds.median == pytest.approx(0.004, rel=0.1)


def quickly(model):
    request = Request(model=model, compute=0.0, compute_limit=30.0, quick=True)
    meter = ComputeMeter(request, request.load())
    meter.measure()
    return meter.result()


def test_a_users_own_step_is_timed_and_nothing_else(own):
    calls = []
    own.make = lambda: (torch.nn.Linear(2, 3), lambda: calls.append(1))
    found = quickly("own_models:make")
    assert (found.num_params, found.step.count, len(calls)) == (9, 3, 5)
    assert (found.kernels, found.memory.rate) == ({}, 0.0)


def test_a_bad_step_function_is_refused_and_a_failing_one_reported(own):
    own.nothing, own.number = lambda: torch.nn.Linear(2, 3), 3
    own.fails = lambda: (torch.nn.Linear(2, 3), lambda: 1 // 0)
    for name in ("own_models", "own_models:absent", "own_models:number", "no_such_module:make"):
        with pytest.raises(InputError, match="--model"):
            quickly(name)
    assert "return model, step" in quickly("own_models:nothing").problem
    assert quickly("own_models:fails").problem.startswith("ZeroDivisionError")


def test_time_for_which_others_had_the_core_is_left_out(tmp_path, monkeypatch):
    counts = tmp_path / "schedstat"
    counts.write_text("7000000000 1000000000 5\n")
    monkeypatch.setattr(clocks, "_SCHEDSTAT", str(counts))
    monkeypatch.setattr(time, "perf_counter", lambda: 10.0)
    with clocks.clock_of(alone=True) as clock:
        assert clock() == 9.0
        counts.write_text("7000000000 4000000000 5\n")
        assert clock() == 6.0
    with clocks.clock_of(alone=False) as clock:
        assert clock() == 10.0


def measured(monkeypatch: Any, waited: list[float], idle: list[bool], share: int = 1) -> Computing:
    """By a machine whose measurements are disturbed so much, one after the other."""
    found = iter([Computing(model="m", waited=part) for part in waited])
    free = iter(idle)
    monkeypatch.setattr(compute, "num_processors", lambda: 4)
    monkeypatch.setattr(compute, "wait_for_cores", lambda count, seconds: next(free))
    monkeypatch.setattr(ComputeMeter, "_measure", lambda self, alone: None)
    monkeypatch.setattr(ComputeMeter, "_latest", lambda self: next(found))
    one = ComputeMeter(Request(threads=2), None)
    one.measure(share)
    return one.result()


def test_a_disturbed_measurement_is_made_again_once_the_cores_are_idle(monkeypatch):
    assert measured(monkeypatch, [0.7, 0.01], [True]).waited == 0.01


def test_the_least_disturbed_one_counts_where_the_cores_never_get_idle(monkeypatch):
    found = measured(monkeypatch, [0.5, 0.7], [True, False])
    assert found.waited == 0.5
    assert found.disturbed


def test_waiting_for_the_runs_own_processes_spoils_nothing(monkeypatch):
    assert not measured(monkeypatch, [0.7], [], share=3).disturbed


def test_ranks_with_cores_of_their_own_notice_other_programs(monkeypatch):
    monkeypatch.setattr(compute, "has_own_cores", lambda: True)
    assert measured(monkeypatch, [0.7], [False], share=3).disturbed


@pytest.mark.parametrize("waited", [0.0, 0.1])
def test_an_undisturbed_measurement_is_made_once(monkeypatch, waited):
    assert not measured(monkeypatch, [waited], []).disturbed
