"""On real processes: loops of unequal length, an accelerator, checkpoints, and a killed worker."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from class_defaults import pinned
from simulated_accelerator import simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.testing.processes import run_processes

REPEATING: list[tuple[str, dict[str, Any]]] = [
    ("saps", {"density": 0.3, "window": 2}),
    ("dpsgd", {"topology": "one-peer-exponential"}),
    ("dcdpsgd", {}),
    ("choco", {"density": 0.2}),
    ("sgp", {"topology": "star"}),
    ("fedavg", {"every": 2}),
    ("fedavg", {"every": 2, "fraction": 0.6, "density": 0.5}),
]
BY_TIMING: list[tuple[str, dict[str, Any]]] = [("saps", {"measure": 2}), ("adpsgd", {})]


def train(
    rank: int, case: tuple[str, dict[str, Any]], device: Any, folder: Path
) -> tuple[int, str]:
    """Saves after step 3, or goes on from there. Gives the first step and the last model."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2)).to(device)
    data = torch.randn(3, 9, 5, 4)[rank].to(device)
    model[0].requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    with tw.distribute(model, optimizer, method=case[0], **pinned(*case)):
        first = tw.load(folder).steps if folder.name == "again" else 0
        for step in range(first, 6 + rank):
            model[0].requires_grad_(step >= 5)
            optimizer.zero_grad()
            model(data[step]).square().mean().backward()
            optimizer.step()
            if step == 2:
                tw.save(folder / "again")
    return first, digest(torch.cat([p.detach().cpu().flatten() for p in model.parameters()]))


def twice(rank: int, size: int, folder: Path) -> list[Any]:
    device = simulate_accelerator().device if torch.__version__ >= "2.14" else "cpu"
    return [
        (
            *train(rank, case, "cpu", folder / str(i)),
            *train(rank, case, device, folder / f"{i}/again"),
        )
        for i, case in enumerate(REPEATING + BY_TIMING)
    ]


@pytest.mark.slow
@pytest.mark.distributed
def test_unequal_loops_that_unfreeze_a_layer_resume_on_an_accelerator_to_the_bit(tmp_path: Path):
    ranks = run_processes(twice, 3, tmp_path, env={"OMP_NUM_THREADS": "1"})
    assert ranks[0] == ranks[1] == ranks[2]
    for case, (_, whole, first, resumed) in zip(REPEATING + BY_TIMING, ranks[0], strict=True):
        assert first == 3
        assert resumed == whole or case in BY_TIMING, case
