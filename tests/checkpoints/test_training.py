"""tw.save and tw.load in a loop: what was interrupted ends as if it never had been."""

from __future__ import annotations

import os
import shutil
import signal
import warnings
from pathlib import Path
from typing import Any

import grids
import pytest
import torch
from class_defaults import pinned
from simulated_accelerator import simulate_accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop import checkpoint
from thinwire.loop.core._running import running
from thinwire.run._simulated.script import Scripting, run_script
from thinwire.testing.processes import Ended, run_processes

AREA = "Checkpoints"
ONE_THREAD = {"OMP_NUM_THREADS": "1"}
EPOCHS, STOP = 3, 7  # in the middle of an epoch, of a round and of an accumulation

METHODS: list[tuple[str, dict[str, Any]]] = [
    ("ssgd", {}),
    ("ssgd", {"accumulate": 3}),
    ("topk", {"density": 0.2, "warmup": 9}),
    ("gtopk", {"density": 0.2, "losses": "kept"}),
    ("oktopk", {"density": 0.2, "estimate_every": 4, "balance_every": 4}),
    ("dgc", {"density": 0.2, "momentum": 0.5, "dense_below": 10}),
    ("dgc", {"density": 0.2, "select": "sampled", "dense_below": 10}),
    ("qsgd", {"bits": 4}),
    ("qsgd", {"bits": 8, "bucket": 64, "errors": "kept"}),
    ("powersgd", {"rank": 1, "dense_below": 10}),
    ("diloco", {"every": 3, "outer_momentum": 0.5}),
    ("diloco", {"every": 4, "site_every": 1, "site_size": 2}),
    ("streaming", {"every": 4, "fragments": 2, "delay": 2}),
    ("streaming", {"every": 4, "fragments": 2, "delay": 2, "merge": "keep"}),
    ("streaming", {"every": 4, "fragments": 2, "delay": 2, "bits": 32}),
    ("sparseloco", {"every": 3, "density": 0.2}),
    ("slowmo", {"every": 3}),
    ("postlocal", {"after": 2, "every": 3}),
    ("demo", {"density": 0.2}),
    ("localsgd", {"every": 4}),
    ("localsgd", {"every": 3, "up": "int8", "down": "int8"}),
    ("wfbp", {"groups": "buckets", "bucket_bytes": 100}),
    ("bytescheduler", {"partition": 100, "credit": 200}),
    ("lags", {"density": 0.05, "dense_below": 20, "warmup": 8}),
    ("lags", {"density": 0.05, "dense_below": 20, "select": "updates"}),
    ("oktopk", {"density": 0.2, "estimate_every": 4, "select": "updates"}),
]


class Training:
    """Somebody's script: everything that draws, counts or remembers."""

    def __init__(self, method: str = "ssgd", settings: dict[str, Any] | None = None, seed: int = 0):
        torch.manual_seed(seed)
        data = torch.randn(50, 6, generator=torch.Generator().manual_seed(1))
        self.model = nn.Sequential(
            nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1)
        )
        momentum = 0.0 if method in ("dgc", "demo") else 0.9
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02, momentum=momentum)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 2, 0.5)
        loader = DataLoader(TensorDataset(data, data.sum(1, True)), batch_size=4, shuffle=True)
        with warnings.catch_warnings(action="ignore"):
            self.loader = tw.shard(loader)
        tw.distribute(self.model, self.optimizer, method=method, **pinned(method, settings or {}))

    @property
    def objects(self) -> dict[str, Any]:
        return {"loader": self.loader, "scheduler": self.scheduler}

    def train(self, folder: Path, stop: int = 0, **how: Any) -> list[float]:
        """To the end, or until so many steps are done; the parameters."""
        for _ in range(self.loader.epoch, EPOCHS):
            for x, y in self.loader:
                self.optimizer.zero_grad()
                nn.functional.mse_loss(self.model(x), y).backward()
                self.optimizer.step()
                tw.save(folder, **{"every": stop or 1000, **how}, **self.objects)
                if tw.stats().steps == stop:
                    self.memory = self.remembered()
                    tw.finish()
                    return self.flat
            self.scheduler.step()
        tw.finish()
        return self.flat

    def remembered(self) -> dict[str, list[float]]:
        """By the method, on this rank."""
        return {k: v.double().tolist() for k, v in vars(running[0].worker.state).items()}

    @property
    def flat(self) -> list[float]:
        return torch.cat([p.detach().reshape(-1) for p in self.model.parameters()]).tolist()


def equal_to_the_whole(rank: int, size: int, folder: Path, methods: list[Any]) -> list[str]:
    """The methods whose resumed run ends with other bits."""
    torch.set_num_threads(1)
    wrong = []
    for place, (method, settings) in enumerate(methods):
        expected = Training(method, settings).train(folder / "unused")
        Training(method, settings).train(folder / str(place), STOP)
        resumed = Training(method, settings, seed=7)
        start = tw.load(folder / str(place), **resumed.objects)
        assert start.steps == STOP
        if resumed.train(folder / "unused") != expected:
            wrong.append(f"{method} {settings}")
    return wrong


@pytest.mark.slow
@pytest.mark.support(AREA, "a training alone, gone on with by tw.load: bit for bit", "works")
def test_alone_a_resumed_training_equals_the_whole_one(tmp_path: Path):
    methods = grids.paired_with(1, (1, 3), METHODS)  # three ranks remember more, and take them all
    assert equal_to_the_whole(0, 1, tmp_path, methods) == []


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.support(AREA, "any synchronous method on as many ranks: bit for bit", "works")
def test_on_three_ranks_a_resumed_training_equals_the_whole_one(tmp_path: Path):
    assert run_processes(equal_to_the_whole, 3, tmp_path, METHODS, env=ONE_THREAD) == [[]] * 3


# Another number of ranks.

CHANGES = [(3, 2), (2, 3), (2, 1)]


def interrupted(rank: int, size: int, folder: Path, methods: list[Any]) -> list[Any]:
    """What this rank remembers with each method."""
    torch.set_num_threads(1)
    found = []
    for place, (method, settings) in enumerate(methods):
        training = Training(method, settings)
        training.train(folder / str(place), STOP)
        found.append(training.memory)
    return found


def gone_on_with(rank: int, size: int, folder: Path, methods: list[Any]) -> list[Any]:
    """What it remembers then, how the model is, and how it ends."""
    torch.set_num_threads(1)
    found = []
    for place, (method, settings) in enumerate(methods):
        training = Training(method, settings, seed=7)
        assert tw.load(folder / str(place), **training.objects).steps == STOP
        found.append((training.remembered(), training.flat, training.train(folder / "unused")))
    return found


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), CHANGES)
@pytest.mark.support(AREA, "another number of ranks: no part of a gradient is lost", "works")
def test_on_another_number_of_ranks_memories_keep_their_sum(
    tmp_path: Path, before: int, after: int
):
    methods = METHODS
    if after > 1:  # one rank keeps fewer memories, so that change can't stand for the others
        methods = grids.paired_with((before, after), CHANGES[:2], METHODS)
    first = run_processes(interrupted, before, tmp_path, methods, env=ONE_THREAD)
    second = run_processes(gone_on_with, after, tmp_path, methods, env=ONE_THREAD)
    for method, *by_rank in zip(methods, *first, *second, strict=True):
        were, (are, begun, ended) = by_rank[:before], zip(*by_rank[before:], strict=True)
        assert begun == (begun[0],) * after, method
        assert ended == (ended[0],) * after, method
        kept = ["memory", "velocity", "total", *["unsent"] * (after > 1)]  # one rank drops it
        for name in [n for n in kept if n in were[0]]:
            sums = [torch.tensor([each[name] for each in ranks]).sum(0) for ranks in (were, are)]
            assert sums[0].abs().sum() > 0, (method, name)
            torch.testing.assert_close(*sums, rtol=1e-6, atol=1e-8, msg=f"{method} {name}")


def asynchronous(rank: int, size: int, folder: Path) -> tuple[bool, list[float]]:
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    tw.distribute(model, optimizer, method="asgd")
    start = tw.load(folder)
    if not start.steps:
        for _ in range(5):
            model(torch.ones(4, 3)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        assert tw.save(folder)
    tw.finish()  # with the server's model
    return start.steps == 5, [*model.weight.flatten().tolist(), model.bias.item()]


@pytest.mark.distributed
@pytest.mark.support(AREA, "asgd: its server's model and optimizer are saved", "works")
def test_an_asynchronous_training_goes_on_with_its_servers_model(tmp_path: Path):
    first = run_processes(asynchronous, 2, tmp_path)
    for size in (2, 3):
        again = run_processes(asynchronous, size, tmp_path)
        assert again == [(True, first[0][1])] * size


def on_an_accelerator(rank: int, size: int, folder: Path) -> list[bool]:
    device = simulate_accelerator().device

    def train(first: int, last: int, name: str, seed: int = 0) -> list[float]:
        torch.manual_seed(seed)
        model = nn.Linear(6, 2).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        with tw.distribute(model, optimizer, method="topk:paper", density=0.5):
            assert tw.load(folder / name).steps == first
            for step in range(first, last):
                x = torch.randn(4, 6, generator=torch.Generator().manual_seed(step))
                optimizer.zero_grad()
                model(x.to(device)).square().sum().backward()
                optimizer.step()
            tw.save(folder / name)
        return model.weight.detach().cpu().flatten().tolist()

    whole = train(0, 6, "whole")
    train(0, 3, "part")
    return [train(3, 6, "part", seed=7) == whole]


@pytest.mark.distributed
@pytest.mark.support(AREA, "a model on an accelerator", "works")
def test_a_training_on_an_accelerator_goes_on(tmp_path: Path):
    assert run_processes(on_an_accelerator, 2, tmp_path, env=ONE_THREAD) == [[True]] * 2


def unequal(rank: int, size: int, folder: Path) -> list[str]:
    """Rank 1 has twice as many batches; the last words of what it is warned of."""
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with (
        warnings.catch_warnings(record=True, action="always") as told,
        tw.distribute(model, optimizer),
    ):
        for _ in range(4 + 4 * rank):
            model(torch.ones(4, 3)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            tw.save(folder, every=2)
    return [str(each.message).partition(": ")[2] for each in told if "loop" in str(each.message)]


@pytest.mark.distributed
def test_ranks_that_go_on_longer_save_no_more(tmp_path: Path):
    found = run_processes(unequal, 2, tmp_path, env=ONE_THREAD)
    assert found == [[], ["no more checkpoints are written"]]


# Told to stop.


def told_to_stop(rank: int, size: int, folder: Path) -> Any:
    """The exit code."""
    training = Training()

    def tell(*_: Any) -> None:
        if tw.stats().steps == 5 and rank == size - 1:
            os.kill(os.getpid(), signal.SIGTERM)

    training.model.register_forward_pre_hook(tell)
    with pytest.raises(SystemExit) as end:
        training.train(folder)
    return end.value.code


@pytest.mark.distributed
@pytest.mark.support(AREA, "SIGTERM to any rank: all save at one step and end within 25 s", "works")
@pytest.mark.parametrize("size", [1, 3])
def test_one_rank_that_is_told_to_stop_has_all_save(tmp_path: Path, size: int):
    ended = run_processes(told_to_stop, size, tmp_path, env=ONE_THREAD)
    assert ended == [128 + signal.SIGTERM] * size
    state, *_ = run_processes(steps_found, size, tmp_path)
    assert 6 <= state <= 10


def steps_found(rank: int, size: int, folder: Path) -> int:
    training = Training()
    return tw.load(folder, **training.objects).steps


def stuck(rank: int, size: int, folder: Path) -> None:
    """Never comes to its next call of save."""
    checkpoint.WITHIN = 0.1  # pyright: ignore
    training = Training()
    tw.save(folder, every=1000, **training.objects)
    os.kill(os.getpid(), signal.SIGTERM)
    while True:
        signal.pause()


@pytest.mark.distributed
def test_one_that_cannot_save_ends_all_the_same(tmp_path: Path):
    assert run_processes(stuck, 1, tmp_path) == [Ended(128 + signal.SIGTERM)]


# Several hosts.


def apart(rank: int, size: int, folder: Path, stop: int) -> tuple[int, list[float]]:
    """Steps found and parameters at the end, where each rank has a folder of its own."""
    training = Training("gtopk", {"density": 0.2}, seed=stop)
    start = tw.load(folder / str(rank), **training.objects)
    return start.steps, training.train(folder / (str(rank) if stop else "unused"), stop)


@pytest.mark.distributed
@pytest.mark.support(AREA, "a checkpoint that only some hosts have: the others get it", "works")
def test_what_one_host_lacks_comes_from_another(tmp_path: Path):
    assert run_processes(apart, 2, tmp_path, STOP, env=ONE_THREAD)[0][0] == 0
    whole = run_processes(apart, 2, tmp_path, 0, env=ONE_THREAD)
    assert whole[0][0] == STOP
    for file in tmp_path.glob("1/*/*"):  # copied to the first host by hand
        file.rename(tmp_path / "0" / file.parent.name / file.name)
    assert run_processes(apart, 2, tmp_path, 0, env=ONE_THREAD) == whole


# On the virtual cluster.

SCRIPT = """
import sys, torch, thinwire as tw

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
model, optimizer = tw.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1),
                                 method="topk:paper", density=0.25)
start = tw.load("checkpoints")
for step in range(start.steps, int(sys.argv[1])):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + tw.rank()))
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    tw.save("checkpoints", every=5)
print(f"{start.steps} {tw.digests()[0]}\\n", end="")  # in one piece, beside the other ranks
tw.finish()
"""


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.support(AREA, "tw.save and tw.load on the virtual cluster", "works")
def test_a_script_on_the_virtual_cluster_goes_on(tmp_path: Path, monkeypatch):
    (tmp_path / "train.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)

    def printed(out: str, steps: int) -> list[str]:
        args = (str(steps),)
        script = Path("train.py")
        run_script(
            Scripting(cluster="office", workers=3, script=script, arguments=args, out=Path(out))
        )
        return (Path(out) / "rank-0.log").read_text().splitlines()[-1].split()

    whole = printed("whole", 8)
    shutil.rmtree("checkpoints")
    assert printed("first", 5)[0] == "0"
    assert printed("second", 8) == ["5", whole[1]]


# What can't be.


def refused(folder: Path, match: str, training: Training, **objects: Any) -> None:
    with pytest.raises(InputError, match=match):
        tw.load(folder, **{**training.objects, **objects})
    tw.finish()


@pytest.mark.support(AREA, "another model's, optimizer's or method's checkpoint", "refused")
def test_another_trainings_checkpoint_is_refused(tmp_path: Path):
    Training().train(tmp_path, STOP)
    refused(tmp_path, r"its method is SSGD\(.*this one's is TopK", Training("topk"))
    model = nn.Linear(6, 2)
    tw.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
    with pytest.raises(InputError, match=r"'0.weight' as \(8, 6\), this one has it not at all"):
        tw.load(tmp_path, loader=None, scheduler=None)
    tw.finish()
    tw.distribute(model, torch.optim.AdamW(model.parameters()))
    with pytest.raises(InputError, match="its optimizer is SGD, this one's is AdamW"):
        tw.load(tmp_path, loader=None, scheduler=None)
    tw.finish()


def test_a_forgotten_object_is_named(tmp_path: Path):
    Training().train(tmp_path, STOP)
    training = Training()
    with pytest.raises(InputError, match=r"scheduler, which load\(\) was not given: add sch"):
        tw.load(tmp_path, loader=training.loader)
    assert tw.load(tmp_path, loader=training.loader, scheduler=None).steps == STOP
    tw.finish()


@pytest.mark.support(AREA, "a plain DataLoader's place in its data: take tw.shard", "refused")
def test_a_loader_without_a_place_is_refused_at_the_first_call(tmp_path: Path):
    training = Training()
    training.optimizer.step()
    with pytest.raises(InputError, match=r"loader=tw.shard\(loader\)"):
        tw.save(tmp_path, every=1000, loader=training.loader.whole)
    tw.finish()
