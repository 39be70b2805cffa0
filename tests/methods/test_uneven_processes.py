"""Methods for uneven machines on real processes: users' loops, checkpoints, a killed worker."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from class_defaults import pinned
from simulated_accelerator import simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.errors import InputError
from thinwire.loop.core._refuse import check_method
from thinwire.methods import build_method
from thinwire.report import read_record
from thinwire.run._tasks.real import Running, run_here
from thinwire.testing.processes import Ended, run_processes
from thinwire.testing.toys import Moons

SYNCHRONOUS: dict[str, dict[str, Any]] = {
    "ps": {"shards": 2},
    "odsgd": {"warmup": 1, "local": "cadcasgd"},
    "adacomm": {"every": 2, "check": 2},
    "astw": {"every": 1, "fraction": 0.6, "loop": 3, "deep": 1},
}
SERVED = ("ssp", "dcasgd", "easgd", "adsp", "ashl")
ONE_THREAD = {"OMP_NUM_THREADS": "1"}


def own_loop(rank: int, name: str, folder: Path, device: Any = "cpu", logs: bool = True) -> str:
    """Saves after step 3, or continues from there. Synchronous methods unfreeze a layer later."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2)).to(device)
    data = torch.randn(3, 9, 5, 4)[rank].to(device)
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    with tw.distribute(model, optimizer, method=name, **pinned(name, SYNCHRONOUS.get(name, {}))):
        for step in range(tw.load(folder).steps, 6 + rank):
            model[0].requires_grad_(step >= 5 and name not in SERVED)
            optimizer.zero_grad()
            loss = model(data[step]).square().mean()
            loss.backward()
            if logs:
                tw.log(loss=loss)
            optimizer.step()
            if step == 2:
                tw.save(folder)
    return digest(torch.cat([p.detach().cpu().flatten() for p in model.parameters()]))


def twice(rank: int, size: int, folder: Path) -> dict[str, list[str]]:
    other = simulate_accelerator().device if torch.__version__ >= "2.14" else "cpu"
    return {
        name: [own_loop(rank, name, folder / name, device) for device in ("cpu", other)]
        for name in (*SYNCHRONOUS, *SERVED)
    }


@pytest.mark.slow
@pytest.mark.distributed
def test_unequal_loops_end_with_one_model_and_synchronous_ones_resume_to_the_bit(tmp_path: Path):
    ranks = run_processes(twice, 3, tmp_path, env=ONE_THREAD)
    assert ranks[0] == ranks[1] == ranks[2], ranks
    assert [name for name in SYNCHRONOUS if len(set(ranks[0][name])) > 1] == []


def test_a_loop_is_told_what_a_method_needs(tmp_path: Path):
    with pytest.raises(InputError, match=r"tw\.log"):
        own_loop(0, "adacomm", tmp_path / "a", logs=False)
    with pytest.warns(UserWarning, match=r"tw\.log"):
        own_loop(0, "adsp", tmp_path / "b", logs=False)
    with pytest.raises(InputError, match=r"was frozen.*distribute\(\) again"):
        own_loop(0, "asgd", tmp_path / "c")


def test_a_method_that_could_hang_a_loop_is_refused_there():
    with pytest.raises(InputError, match="Use adsp, ashl or ssp"):
        check_method(method=build_method("backup", {}), model=nn.Linear(1, 1), size=2)


@dataclass(frozen=True, kw_only=True)
class Fatal(Moons):
    """Rank 1 is killed at its tenth gradient."""

    def loss(self, model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        seen = vars(model).setdefault("seen", [])
        seen.append(len(x))
        if len(seen) == 10 and os.environ["RANK"] == "1":
            os.kill(os.getpid(), signal.SIGKILL)
        return super().loss(model, x, y)


def run(rank: int, size: int, out: Path) -> int:
    given = {"wire.losses": "elastic", "train.momentum": 0}
    return run_here(
        Running(cluster="office", method="ssp", task=f"{__name__}:Fatal", given=given, out=out)
    )


@pytest.mark.slow
@pytest.mark.distributed
def test_the_others_take_over_the_samples_of_a_killed_worker(tmp_path: Path):
    first, killed, last = run_processes(run, 3, tmp_path / "run", env=ONE_THREAD)
    assert (first, type(killed), last) == (0, Ended, 0)
    found = read_record(tmp_path / "run").runs[0]
    assert (found.end.status, found.end.commits[1]) == ("ok", 9)
    assert found.evals[-1].samples == found.end.samples
