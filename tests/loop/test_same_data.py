"""Ranks that do the work of one are told so, with what to write instead."""

from __future__ import annotations

import warnings
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, Subset, TensorDataset

import thinwire as tw
from thinwire.loop.data import _checks
from thinwire.loop.data._checks import SameData, UnequalDataWarning
from thinwire.testing.processes import run_processes

DATA = TensorDataset(torch.arange(64.0).view(32, 2), torch.ones(32, 1))


def loader(kind: str, rank: int, size: int) -> Any:
    """What a script may go through; the ranks have seeded alike, or not."""
    torch.manual_seed(rank if kind == "own order" else 0)
    if kind == "drawn":
        return [[torch.randn(4, 2), torch.ones(4, 1)] for _ in range(3)]
    if kind == "whole set":
        return [list(DATA.tensors)] * 3
    if kind == "parts":
        return [[part[rank::size] for part in DATA.tensors]] * 3
    if kind == "longer":
        return tw.shard(DataLoader(Subset(DATA, range(31 + rank)), 8))
    if kind == "own sampler":
        return tw.shard(DataLoader(DATA, 8, sampler=range(32)[:: 1 - 2 * rank]))
    if kind == "torch's sampler":
        data = Subset(DATA, range(rank, 30 + rank))
        return DataLoader(data, 8, sampler=DistributedSampler(data, size, rank))
    plain = DataLoader(DATA, batch_size=8, shuffle=True)
    return tw.shard(plain) if kind == "sharded" else plain


KINDS = ("same order", "drawn", "own order", "whole set", "parts", "sharded")
UNEQUAL = {
    "longer": "31 against 32",
    "own sampler": "items of epoch 0",
    "torch's sampler": "samples or",
}


def told(rank: int, size: int) -> dict[str, str]:
    """What each kind makes a training say."""
    found = {}
    for kind in (*KINDS, *UNEQUAL):
        model = nn.Linear(2, 1)
        batches = loader(kind, rank, size)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with tw.distribute(
                model, torch.optim.SGD(model.parameters(), lr=1e-4, foreach=rank == 1)
            ) as (_, sgd):
                for x, y in batches:
                    sgd.zero_grad()
                    nn.functional.mse_loss(model(x), y).backward()
                    sgd.step()
        found[kind] = " ".join(
            str(w.message) for w in caught if w.category in (SameData, UnequalDataWarning)
        )
    return found


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.support("Data", "all ranks training on the same batches is told", "works")
def test_ranks_that_train_on_the_same_data_are_told_once():
    first, second = run_processes(told, 2, env={"OMP_NUM_THREADS": "1"})
    assert set(second.values()) == {""}
    for kind in ("same order", "drawn"):
        assert "all 2 ranks train on the same batches" in first[kind]
        assert "tw.shard(loader)" in first[kind]
    assert "iterates over all 32 samples by itself" in first["own order"]
    for kind, words in UNEQUAL.items():
        assert words in first[kind]
    # One batch that is all of the data is meant so; and divided data are as they should be.
    assert first["whole set"] == first["parts"] == first["sharded"] == ""


def test_a_late_rank_costs_the_others_no_digest_after_their_second_step(monkeypatch):
    """Each digest waits for the GPU."""
    monkeypatch.delenv("THINWIRE_SEED", raising=False)
    digested = []
    monkeypatch.setattr(_checks, "digest_of", lambda tensors: digested.append(int(tensors[0])))
    unanswered = SimpleNamespace(size=2, rank=0, start=lambda *_: None)
    check = _checks.FirstBatchCheck(unanswered, lockstep=False)
    for step in range(1, 9):
        check.see(torch.tensor(step))
        check.step()
    assert digested == [1, 2]
