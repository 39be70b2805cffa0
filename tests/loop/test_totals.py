"""Sums over all ranks, and an evaluation that they share: the numbers of a single process."""

from __future__ import annotations

import math
import random
from collections import UserDict
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.errors import InputError
from thinwire.testing.processes import run_processes

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(53, 6, generator=GENERATOR)
Y = torch.randint(0, 3, (53,), generator=GENERATOR)
DATA = TensorDataset(X, Y)


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return iter(DATA)


def network(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Tanh(), nn.Linear(8, 3)
    )


def measures(model: nn.Module) -> dict[str, Any]:
    """Kinds of measure, each with a metric or none."""

    def several(x: torch.Tensor, y: torch.Tensor) -> dict[str, Any]:
        out = model(x)
        loss = nn.functional.cross_entropy(out, y, reduction="none")
        return {"loss": loss, "accuracy": out.argmax(dim=1) == y, "mean": loss.mean()}

    return {
        "accuracy": (lambda x, y: model(x).argmax(dim=1) == y, None),
        "several": (several, None),
        "noisy": (lambda x, y: model(x + torch.randn_like(x)) * random.random(), None),
        "all of it": (lambda x, y: model(x), lambda out: digest(out)),
        "by name": (
            lambda x, y: {"out": model(x)[:, 0], "y": y},
            lambda out, y: float(out @ y.float()),
        ),
    }


def loaders() -> dict[str, Any]:
    return {
        "plain": DataLoader(DATA, 8),
        "few batches": DataLoader(DATA, 30),
        "sharded": tw.shard(DataLoader(DATA, 8)),
        "with a worker": DataLoader(DATA, 8, num_workers=1, persistent_workers=True),
        "stream": DataLoader(Stream(), 8),
        "list": list(DataLoader(DATA, 8)),
    }


def evaluations(model: nn.Module) -> dict[str, Any]:
    """Every kind of loader with a plain measure, and every kind of measure."""
    kinds = measures(model)
    with torch.random.fork_rng():  # the list is made by going through a loader
        data = loaders()
    found = {
        name: [tw.evaluate(model, loader, kinds["accuracy"][0]) for _ in range(2)]
        for name, loader in data.items()
    }
    plain = data["plain"]
    return found | {name: tw.evaluate(model, plain, *kind) for name, kind in kinds.items()}


def trained(rank: int, size: int, method: str, test: bool) -> dict[str, Any]:
    """A few steps with noise in them, tested in between or not."""
    model = network(rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model[4].eval()
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(rank)
    settings: dict[str, Any] = {"every": 3} if method == "localsgd" else {}
    found: dict[str, Any] = {}

    def note_state(x: torch.Tensor) -> float:
        found["shared"] = {k: v.clone() for k, v in model.state_dict().items()}
        return 0.0

    with tw.distribute(model, optimizer, method=method, **settings):
        for step in range(4):
            optimizer.zero_grad()
            rows = torch.randperm(53)[:8]
            nn.functional.cross_entropy(model(X[rows]), Y[rows]).backward()
            if test and step == 2:
                tw.evaluate(model, [X] * size, note_state)
                found["evaluations"] = evaluations(model)
                found["total"] = tw.total(
                    whole=rank + 1, part=0.1 * (rank + 1), tensor=torch.tensor([rank, 1])
                )
            optimizer.step()
        found["modes"] = [m.training for m in model.modules()]
        found["drawn"] = torch.rand(2).tolist(), random.random(), np.random.rand()
        found["buffers"] = digest(model[1].running_var)
    found["end"] = digest(torch.cat([p.detach().reshape(-1) for p in model.parameters()]))
    found["after"] = tw.evaluate(model[4], [(X[:, :1].expand(53, 8), Y)], lambda x, y: model[4](x))
    return found


def both(rank: int, size: int) -> list[Any]:
    return [
        trained(rank, size, method, test)
        for method in ("ssgd", "localsgd")
        for test in (True, False)
    ]


@pytest.fixture(scope="module")
def ranks() -> list[Any]:
    found = run_processes(both, 3, env={"OMP_NUM_THREADS": "1"}, deadline=120)
    assert all(isinstance(each, list) for each in found), found
    return found


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.support("Data", "an evaluation that the ranks share: tw.evaluate", "works")
def test_a_shared_evaluation_has_the_numbers_of_one_process(ranks: list[Any]):
    for run in (0, 2):
        tested = [found[run]["evaluations"] for found in ranks]
        model = network()
        model.load_state_dict(ranks[0][run]["shared"])
        alone = evaluations(model)
        assert tested == [alone] * 3
        accuracy = (model.eval()(X).argmax(dim=1) == Y).sum().item() / 53
        assert alone["plain"] == alone["list"] == [accuracy] * 2


@pytest.mark.slow
@pytest.mark.distributed
def test_a_training_does_not_notice_that_it_is_tested(ranks: list[Any]):
    for found in ranks:
        for tested, untested in ((found[0], found[1]), (found[2], found[3])):
            for key in ("modes", "drawn", "buffers", "end", "after"):
                assert tested[key] == untested[key], key


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.support("Data", "an evaluation loop of one's own, summed by tw.total", "works")
def test_totals_are_the_same_everywhere(ranks: list[Any]):
    for found in ranks:
        assert found[0]["total"]["whole"] == 6
        assert found[0]["total"]["part"] == math.fsum(0.1 * (r + 1) for r in range(3))
        assert found[0]["total"]["tensor"].tolist() == [3, 3]


def test_alone_a_total_is_the_number_itself():
    found = tw.total(correct=np.int64(3), loss=torch.tensor(0.5), hits=torch.arange(3))
    assert (found["correct"], found["loss"], found["hits"].tolist()) == (3, 0.5, [0, 1, 2])
    with pytest.raises(InputError, match=r"total\(loss='much'\)"):
        tw.total(loss="much")


def test_what_is_not_finite_stays_so():
    found = tw.evaluate(
        nn.Identity(),
        [torch.tensor([1.0, float("inf")]), torch.tensor([1.0])],
        lambda x: {"most": x, "none": x * float("nan")},
    )
    assert found["most"] == float("inf")
    assert found["none"] != found["none"]


def test_a_total_needs_the_others(monkeypatch: pytest.MonkeyPatch):
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(InputError, match=r"before tw.finish\(\)"):
        tw.total(correct=1)


def test_an_evaluation_that_cannot_be_right_is_refused():
    model = nn.Identity()
    divided = DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 2, 0))
    for data, measure, metric, told in (
        (divided, lambda x, y: y, None, "DistributedSampler divides the data"),
        ([], lambda x: x, None, "no data"),
        ([3], lambda x: 1.0, None, "the batch holds no tensor"),
        ([X], lambda x: 1.0, len, "`metric` takes all of them"),
    ):
        with pytest.raises(InputError, match=told):
            tw.evaluate(model, data, measure, metric)


def test_a_mean_loss_counts_by_the_samples_of_a_tokenizers_batch():
    batches = [UserDict(x=torch.ones(3)), UserDict(x=torch.zeros(1))]
    assert tw.evaluate(network(), batches, lambda batch: batch["x"].mean()) == 0.75


def test_the_mean_over_a_class_without_samples_is_nan():
    found = tw.evaluate(network(), [(X, Y)], lambda x, y: {"2": y[y == 2], "3": y[y == 3]})
    assert found["2"] == 2
    assert math.isnan(found["3"])
