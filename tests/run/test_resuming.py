"""`thinwire run --resume`: a run that was told to stop goes on and ends as if it never had been."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch

from thinwire.cluster import cluster_to_toml, load_cluster
from thinwire.errors import InputError
from thinwire.loop.runtime.signals import Stopping
from thinwire.report import read_record
from thinwire.run._tasks import _resuming
from thinwire.run._tasks.real import Running, run_here
from thinwire.testing.processes import run_processes
from thinwire.testing.toys import Moons

HERE = f"_program_{Path(__file__).stem}"  # what `run_processes` calls this module
SHORT = {"train.epochs": 2, "train.evals": 2, "train.momentum": 0.9}
METHODS = ["ssgd", "ssgd:accumulate=3", "gtopk:density=0.1", "powersgd:rank=1", "localsgd:every=4",
           "wfbp:groups=buckets:bucket_bytes=100", "bytescheduler", "lags:density=0.1",
           "streaming:every=4:fragments=2:delay=2:merge=keep",
           "streaming:every=4:fragments=2:delay=2", "sparseloco:every=3",
           "streaming:every=6:fragments=2:delay=3:merge=keep:pace=speed",
           "diloco:every=2:pace=speed"]  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Stopped(Moons):
    """Rank 1 is told to stop in its ninth step."""

    uses_rngs: ClassVar[tuple[str, ...]] = ("torch", "numpy")

    def loss(self, model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        calls = getattr(model, "calls", 0) + 1
        model.calls = calls  # pyright: ignore
        if (calls, os.environ["RANK"], os.environ.get("STOP")) == (9, "1", "yes"):
            os.kill(os.getpid(), signal.SIGTERM)
        return super().loss(model, x + 0.01 * torch.rand_like(x), y)


def hear_late(stopping: Stopping, hold=Stopping._hold) -> None:
    """Rank 0 takes longer to hear of the signal than the rest of the run would take."""
    time.sleep(1)
    hold(stopping)


def train(rank: int, size: int, folder: str, out: str, **more: Any) -> list[Any]:
    _resuming.WITHIN = 600.0  # all runs share this process, and the first signal starts the clock
    found = []
    for place, method in enumerate(METHODS):
        if method == METHODS[-1]:
            Stopping._hold = hear_late
        # With local steps, a rank can be some steps ahead when all agree on the last one.
        longer = {"train.epochs": 4} if "every=" in method else {}
        request = Running(
            cluster=f"{folder}/uneven.toml",
            task=f"{HERE}:Stopped",
            method=method,
            given=SHORT | longer,
            out=Path(folder, f"{out}-{place}"),
            resume=f"{folder}/{out[0]}{place}",
        )
        try:
            found.append(run_here(request))
        except SystemExit as end:
            found.append(end.code)
    return found


def ends(folder: Path, out: str) -> list[tuple[str, int]]:
    """Of each method's run, the digest of its parameters and its steps."""
    runs = [read_record(folder / f"{out}-{i}").runs[0] for i in range(len(METHODS))]
    return [(run.end.digest, run.end.steps) for run in runs if run.end is not None]


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.support("Checkpoints", "thinwire run --resume after SIGTERM: bit for bit", "works")
def test_a_run_that_was_told_to_stop_ends_as_one_that_was_not(tmp_path: Path):
    (tmp_path / "uneven.toml").write_text(cluster_to_toml(load_cluster("office").select([6, 0])))
    arguments, threads = (2, str(tmp_path)), {"OMP_NUM_THREADS": "1"}
    whole = run_processes(train, *arguments, "whole", env=threads, deadline=200)
    assert whole == [[0] * len(METHODS)] * 2
    stop = {"STOP": "yes", **threads}
    stopped = run_processes(train, *arguments, "stopped", env=stop, deadline=200)
    assert stopped == [[128 + signal.SIGTERM] * len(METHODS)] * 2
    assert run_processes(train, *arguments, "second", env=threads, deadline=200) == whole
    expected, found = ends(tmp_path, "whole"), ends(tmp_path, "second")
    assert [digest for digest, _ in found] == [digest for digest, _ in expected]
    # The record counts the steps of its own part.
    assert all(steps <= whole - 9 for (_, steps), (_, whole) in zip(found, expected, strict=True))


@pytest.mark.support("Checkpoints", "thinwire run --resume with asgd", "refused")
def test_a_run_whose_ranks_are_never_at_one_step_is_refused(monkeypatch, tmp_path: Path):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(InputError, match=r"--resume.*use thinwire serve"):
        run_here(Running(cluster="office", method="asgd", resume=str(tmp_path)))
