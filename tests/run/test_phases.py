"""Where the time of real processes goes."""

from __future__ import annotations

import time

import pytest
import torch

from thinwire.cluster import load_cluster
from thinwire.collectives import barrier
from thinwire.loop.runtime.results import RankResult, gather_results
from thinwire.methods import build_method
from thinwire.report.record import Step
from thinwire.report.writer import RunWriter, Totals
from thinwire.run.experiment import Job, Programs, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.testing.processes import run_processes
from thinwire.testing.toys import Moons
from thinwire.wire import Comm, Packet
from thinwire.wire.sockets import connect

pytestmark = pytest.mark.distributed


def method_program(rank: int, size: int, name: str) -> tuple[list[Totals], float]:
    torch.set_num_threads(1)
    job = Job(
        run="0",
        label=name,
        name=name,
        method=build_method(name, {"density": 0.05} if name == "gtopk" else {}),
        cluster=load_cluster("gigabit").select(range(size)),
        train=TrainSettings(batch=8, epochs=1.0, evals=3, threads=1),
    )
    task = Moons()
    with connect(deadline=60) as comm:
        programs = Programs(job, task, job.plan(task.num_train), lambda line: None)
        barrier(comm)  # rank 0's time is all of it: nobody waits before
        began = time.perf_counter()
        programs.worker(comm)
        whole = time.perf_counter() - began
        own = RankResult(totals=Totals.of(comm.meter))
        return [each.totals for each in gather_results(comm, own, RunWriter("0"))], whole


def test_the_phases_of_a_real_run_are_named_and_lie_within_its_time():
    (meters, whole), (others, _) = run_processes(method_program, 2, "gtopk", deadline=60)
    assert others == []  # rank 0 has them all
    zero, one = (meter.phases for meter in meters)
    assert set(zero) == {
        "compute", "select", "send", "wait", "merge", "apply", "evaluate", "other"
    }  # fmt: skip
    assert set(zero) - set(one) == {"evaluate"}  # rank 0's model is tested
    assert 0 < sum(zero.values()) <= whole


@pytest.mark.parametrize("name", ["bytescheduler", "lags", "wfbp"])
def test_what_the_tasks_of_a_real_run_wait_is_no_waiting_of_its_program(name):
    (meters, whole), _ = run_processes(method_program, 2, name, deadline=60)
    for meter in meters:
        assert meter.waited == meter.phases["wait"] < whole


def with_a_task(rank: int, size: int) -> tuple[dict[str, float], float]:
    def beside(comm: Comm) -> None:
        with comm.phase("merge"):
            comm.post(1 - rank, Packet((torch.zeros(1),)), "x")
            comm.wait(1 - rank, "x")

    with connect(deadline=20) as comm:
        began = time.perf_counter()
        comm.meter.phases.restart()
        task = comm.start(beside, "t")
        with comm.phase("select"):
            task.wait()
        comm.meter.phases.stop()
        return comm.meter.phases.seconds(), time.perf_counter() - began


def test_a_task_beside_a_real_program_counts_only_where_it_is_waited_for():
    for phases, whole in run_processes(with_a_task, 2, deadline=30):
        assert set(phases) == {"other", "select", "wait"}  # no "send", no "merge"
        assert sum(phases.values()) <= whole


def test_a_step_line_includes_the_computing_of_its_own_step():
    job = Job(run="", label="", name="", method=build_method("alone", {}),
              cluster=load_cluster("office"), train=TrainSettings(epochs=1))  # fmt: skip
    end = run_virtual(job, Moons(), (lines := []).append)
    assert [x for x in lines if isinstance(x, Step)][-1].computed == end.phases[0]["compute"] > 0
