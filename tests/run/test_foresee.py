"""A run predicted before it begins."""

from __future__ import annotations

import pytest

from thinwire.cluster import load_cluster
from thinwire.methods import SSGD, Alone, GTopK, LocalSGD, Method
from thinwire.models import LayerTimes, NodeTimes, TimedTensor
from thinwire.planner.workload import cautions
from thinwire.report.record import End
from thinwire.run._tasks.foresee import foresee
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.testing.toys import Moons


def job_of(method: Method, split: str = "equal") -> Job:
    train = TrainSettings(batch=16, split=split, epochs=2.0, evals=1)  # pyright: ignore[reportArgumentType]
    return Job(run="m/0", label="m", name="m", method=method, cluster=load_cluster("gigabit"),
               train=train)  # fmt: skip


@pytest.mark.parametrize(
    "method",
    [SSGD(), GTopK(density=0.1), LocalSGD(every=4), Alone()],
    ids=lambda m: type(m).__name__,
)
def test_the_virtual_run_takes_what_was_foreseen(method: Method):
    job, task, lines = job_of(method), Moons(), []
    told = foresee(job, task)
    run_virtual(job, task, lines.append)
    end = next(line for line in lines if isinstance(line, End))
    assert told["step_time"] == pytest.approx(end.time / end.steps, rel=0.05)
    assert told["computing"] == pytest.approx(end.phases[0]["compute"] / end.steps, rel=0.05)
    sent = sum(end.sent) / len(end.sent) / end.steps
    assert told["bytes_per_step"] == pytest.approx(sent, rel=0.05)


def test_batches_by_speed_are_foreseen_too():
    told = foresee(job_of(SSGD(), split="by_speed"), Moons())
    assert told["step_time"] > 0


def test_measured_times_are_taken_where_they_are_of_the_tasks_model():
    job, task = job_of(Alone()), Moons()
    sizes = [p.numel() for p in task.model().parameters()]
    plain = foresee(job, task)["step_time"]
    slow = foresee(job, task, times=times_of(sizes, job))["step_time"]
    assert slow == pytest.approx(0.3, rel=0.05)  # the preset has jitter
    assert foresee(job, task, times=times_of([5, *sizes], job))["step_time"] == plain


def test_a_plan_says_whose_rates_it_uses():
    job = job_of(Alone())
    times = times_of([10, 20], job)
    assert cautions(times, "resnet50", 30) == ()
    (text,) = cautions(times, "resnet50", 31)
    assert "measured with another model, net" in text


def times_of(sizes: list[int], job: Job) -> LayerTimes:
    """0.1 s forward and 0.2 s backward on each node."""
    some = (0.0,) * len(sizes)
    return LayerTimes(
        model="net", batch=16, source="a test",
        tensors=tuple(TimedTensor(str(i), size) for i, size in enumerate(sizes)),
        nodes=tuple(
            NodeTimes(name=node.name, forward=0.1, backward=0.2, step=0.0, needed=some, ready=some,
                      count=5, spread=0.0)
            for node in job.cluster.nodes
        ),
    )  # fmt: skip


def test_what_would_take_too_long_is_given_up():
    assert foresee(job_of(SSGD()), Moons(), patience=-1.0) == {}
