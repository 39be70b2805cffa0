"""Writes the samples beside this file, which hold later versions to opening what an earlier wrote.

From the root of the version that is to be kept, here that of 03e52e2:

    PYTHONPATH=$PWD/src python .../tests/stored/make.py .../tests/stored/03e52e2
"""

from __future__ import annotations

import importlib.util
import io
import lzma
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
from torch import nn

import thinwire as tw
from thinwire.models.times import layers_beside
from thinwire.planner.measure.fit import commented, fit
from thinwire.testing.processes import run_processes

METHODS: list[tuple[str, dict[str, Any]]] = [
    ("ssgd", {}),
    ("ssgd", {"accumulate": 3}),
    ("topk", {"density": 0.2, "warmup": 8}),
    ("gtopk", {"density": 0.2}),
    ("gtopk", {"density": 0.2, "losses": "kept"}),
    ("localsgd", {"every": 4}),
    ("wfbp", {"groups": "buckets", "bucket_bytes": 100}),
    ("bytescheduler", {"partition": 100, "credit": 200}),
    ("lags", {"density": 0.05, "dense_below": 20, "warmup": 8}),
]
STOP, STEPS = 5, 11  # in the middle of a round and of an accumulation

TASK = ["--task", "thinwire.testing.toys:Moons", "--set", "train.epochs=1"]
COMPARE = ["compare", "--cluster", "one-straggler", "--methods", "alone,topk:density=0.1",
           "--seeds", "1", "--processes", "1", *TASK]  # fmt: skip
RUN = ["run", "office", "--processes", "2", "--method", "topk:density=0.1", *TASK]
PLAN = ["plan", "--params", "1M", "--step-time", "0.1s", "--nodes", "4", "--link", "100mbit"]


def pair(seed: int = 0) -> tuple[nn.Module, torch.optim.Optimizer]:
    """A model and its optimizer, the same on all ranks."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def steps(model: nn.Module, optimizer: torch.optim.Optimizer, first: int, last: int) -> None:
    """Train on batches that follow from the step and the rank."""
    for step in range(first, last):
        draw = torch.Generator().manual_seed(100 * step + tw.rank())
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(
            model(torch.randn(8, 6, generator=draw)), torch.randint(0, 3, (8,), generator=draw)
        )
        loss.backward()
        optimizer.step()


def flat(model: nn.Module) -> torch.Tensor:
    """All parameters."""
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def states(rank: int, size: int) -> bytes:
    """For each method the states after STOP steps, and the parameters that follow from them."""
    torch.set_num_threads(1)
    found = []
    for name, settings in METHODS:
        model, optimizer = pair()
        with tw.distribute(model, optimizer, method=name, **settings):
            steps(model, optimizer, 0, STOP)
            state = {
                "model": {k: v.clone() for k, v in model.state_dict().items()},
                "optimizer": optimizer.state_dict(),
                "method": tw.state_dict(),
            }
            torch.save(state, buffer := io.BytesIO())
            steps(model, optimizer, STOP, STEPS)
        found.append({"state": buffer.getvalue(), "end": flat(model)})
    torch.save(found, buffer := io.BytesIO())
    return buffer.getvalue()


def _thinwire(folder: Path, *words: str) -> str:
    command = [sys.executable, "-m", "thinwire", *words]
    return subprocess.run(command, check=True, cwd=folder, capture_output=True, text=True).stdout


def _probed(cluster: Path) -> None:
    """What `thinwire probe` writes of three machines, measured in that version's own test."""
    spec = importlib.util.spec_from_file_location("probed", "tests/run/test_probe_fit.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    fitted = fit(module.surveyed(), "lab")
    cluster.write_text(commented(fitted))
    layers_beside(cluster).write_text(fitted.layers.to_toml())


def main(folder: Path) -> None:
    """Write all of them."""
    folder.mkdir()
    alone = states(0, 1)
    together = run_processes(states, 2, env={"OMP_NUM_THREADS": "1"}, deadline=600)
    for name, data in (("alone", alone), ("of-2-0", together[0]), ("of-2-1", together[1])):
        (folder / f"states-{name}.pt.xz").write_bytes(lzma.compress(data))
    _thinwire(folder, *COMPARE, "--out", "compare")
    _thinwire(folder, *RUN, "--out", "run")
    for made in ("compare", "run"):  # a report is made of the record
        for file in (folder / made).iterdir():
            if not file.name.startswith("record"):
                file.unlink()
    (folder / "plan.json").write_text(_thinwire(folder, *PLAN, "--json"))
    _thinwire(folder, *PLAN, "--write", "plan.toml")
    _probed(folder / "cluster.toml")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
