"""`thinwire run` on a few processes: what it needs to be alike, and what never ends it."""

from __future__ import annotations

import io
import os
import resource
import signal
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from simulated_accelerator import simulate_accelerator

from thinwire._base.rounding import REMEDY
from thinwire.report import Record, read_record
from thinwire.run._tasks.real import Running, begin_alike, run_here, start_processes
from thinwire.testing.processes import run_processes
from thinwire.testing.toys import Moons, Quadratic
from thinwire.wire.packet import header_nbytes
from thinwire.wire.sockets import connect
from thinwire.worker import Plan, Replica

pytestmark = pytest.mark.distributed

MOONS = "thinwire.testing.toys:Moons"
SHORT = {"train.epochs": 0.5, "train.evals": 2}


def train(rank: int, size: int, folder: str, task: str = MOONS, **more: Any) -> int:
    given = {**SHORT, **more.pop("given", {})}
    out = Path(folder, "out")
    return run_here(Running(cluster="office", task=task, given=given, out=out, **more))


@dataclass(frozen=True, kw_only=True)
class Drawn(Quadratic):
    """Many parameters from a normal distribution, which kernels draw in their own ways."""

    name: ClassVar[str] = "drawn"
    dim: int = 64


HERE = f"_program_{Path(__file__).stem}"  # what `run_processes` calls this module


@pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this processor has one kind"
)
@pytest.mark.support("Machines and networks", "thinwire run on old and new processors", "works")
def test_processors_that_round_differently_train_together_and_are_told_of(tmp_path: Path):
    old = dict([REMEDY.split("=")])
    done = run_processes(train, 2, str(tmp_path), f"{HERE}:Drawn", env_of=[{}, old])
    assert done == [0, 0]
    [run] = read_record(tmp_path / "out").runs
    assert run.status == "ok"
    assert REMEDY in run.notes[0].text
    assert run.evals[-1].loss < run.evals[0].loss


def alike(rank: int, size: int) -> tuple[str, float]:
    """What a replica is that every rank has drawn for itself."""

    class Odd(Moons):
        def model(self):
            model = super().model()
            model.register_buffer("mean", torch.full((3,), float(rank)))
            return model

    with connect(deadline=30) as comm:
        replica = Replica(Odd(), Plan(shares=(1,) * size, steps=1, speeds=(1.0,) * size, seed=rank),
                          comm, lambda kind, values: None)  # fmt: skip
        begin_alike(replica.comm, replica, lambda text: None)
        return replica.digest, float(replica.model.mean.sum())


def test_all_ranks_begin_with_rank_0s_parameters_and_buffers():
    found = run_processes(alike, 3)
    assert len({digest for digest, _ in found}) == 1
    assert [mean for _, mean in found] == [0.0] * 3


def test_what_is_said_before_the_training_is_none_of_its_traffic(tmp_path: Path):
    assert run_processes(train, 2, str(tmp_path)) == [0, 0]
    [run] = read_record(tmp_path / "out").runs
    assert run.end is not None
    halves = 4 * run.start.num_params + 2 * header_nbytes(1)
    assert run.end.sent == [run.end.steps * halves] * 2
    assert run.end.agree


@dataclass(frozen=True, kw_only=True)
class Filling(Moons):
    """Fills the disk, as far as its process is concerned, once the run has begun."""

    name: ClassVar[str] = "filling"

    def evaluate(self, model):
        """As `Task.evaluate`."""
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
        return super().evaluate(model)


def unobserved(rank: int, size: int, folder: str) -> int:
    sys.stderr = io.StringIO()
    sys.stderr.close()
    reading, writing = os.pipe()
    os.close(reading)
    sys.stdout = os.fdopen(writing, "w")  # which nobody reads
    return train(rank, size, folder, f"{HERE}:Filling")


@pytest.mark.support(
    "Starting and ending", "thinwire run with a full disk, or a terminal that closes", "works"
)
def test_a_run_ends_well_without_record_report_and_terminal(tmp_path: Path):
    assert run_processes(unobserved, 2, str(tmp_path)) == [0, 0]
    assert read_record(tmp_path / "out").runs[0].start.label == "ssgd"


@pytest.mark.support("Machines and networks", "thinwire run on a part of the cores", "works")
def test_a_run_computes_with_the_threads_that_it_was_given(tmp_path: Path):
    env = {"OMP_NUM_THREADS": "3"}
    assert run_processes(train, 1, str(tmp_path), env=env) == [0]
    assert read_record(tmp_path / "out").header.settings["threads"] == 3


def accelerated(rank: int, size: int, folder: str, method: str) -> tuple[int, int]:
    """The exit code, and the bytes that came from the accelerator."""
    accelerator = simulate_accelerator()
    torch.set_num_threads(1)
    done = train(rank, size, folder, device="auto", method=method)
    return done, accelerator.to_host


def plain(rank: int, size: int, folder: str, method: str) -> int:
    torch.set_num_threads(1)
    return train(rank, size, folder, method=method)


@pytest.mark.parametrize("method", ["ssgd", "gtopk", "localsgd:every=2"])
@pytest.mark.support("Machines and networks", "thinwire run --device", "works")
def test_a_run_on_an_accelerator_ends_as_on_the_cpu(method: str, tmp_path: Path):
    found = run_processes(accelerated, 2, str(tmp_path), method)
    record = read_record(tmp_path / "out")
    assert all(done == 0 and copied > 0 for done, copied in found), found
    assert record.header.settings["device"] == "simulated:0"
    assert run_processes(plain, 2, str(tmp_path / "cpu"), method) == [0, 0]
    assert end_of(record) == end_of(read_record(tmp_path / "cpu" / "out"))


def end_of(record: Record) -> tuple[Any, ...]:
    """Bits and bytes at the end of its only run."""
    [run] = record.runs
    assert run.end is not None
    return run.end.digest, run.end.agree, run.end.steps, run.end.sent


@pytest.mark.parametrize("ignored", [True, False])
def test_processes_outlive_their_terminal_where_nohup_says_so(
    ignored: bool, monkeypatch: pytest.MonkeyPatch
):
    found: list[Any] = []
    monkeypatch.setattr(os, "execve", lambda *call: found.append(call))
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN if ignored else signal.SIG_DFL)
    try:
        start_processes(1, Running(cluster="office"), ["run", "office", "--processes", "1"])
    finally:
        signal.signal(signal.SIGHUP, before)
    handled = found[0][2].get("PET_SIGNALS_TO_HANDLE", "SIGHUP")
    assert ("SIGHUP" in handled) is not ignored
