"""Stores the checkpoints of scripts whose method was given by its name alone.

test_bare_names.py resumes them with today's version. From the root of the version that is to be
kept, here e0d119f4:

    export PYTHONPATH=$PWD/src:.../tests/stored
    python .../tests/stored/bare_names.py .../tests/stored/e0d119f4
"""

import dataclasses
import multiprocessing
import os
import shutil
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import thinwire as tw
from thinwire.loop.interface import open_hooks, running
from thinwire.run._unedited._imposed import impose
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes

ASYNCHRONOUS = ("adsp", "ashl")
METHODS = ("topk", "gtopk", "oktopk", "lags", "saps", "odsgd", "diloco", *ASYNCHRONOUS)

EPOCH = 32
STOP = EPOCH + 3
"""The checkpoint lies inside the second of two epochs, and inside DiLoCo's second round."""

X = torch.rand(EPOCH * 2 * 2, 6, generator=torch.Generator().manual_seed(0))
ROWS = [{"index": index, "labels": x.sum().sin()} for index, x in enumerate(X)]


class Net(nn.Module):
    """Notes its samples, its weights in the first pass, and the method of its last pass."""

    def __init__(self, method: str):
        super().__init__()
        torch.manual_seed(0)
        width = 44 if method == "lags" else 12  # LAGS sends small layers whole
        self.layers = nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 1))
        self.notes: dict[str, Any] = {"samples": []}

    def forward(self, index: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if not self.notes["samples"]:
            self.notes["first"] = self.weights()
        self.notes["samples"] += index.tolist()
        self.notes["settings"] = dataclasses.asdict([*running, *open_hooks][0].method)
        return {"loss": nn.functional.mse_loss(self.layers(X[index])[:, 0], labels)}

    def weights(self) -> list[float]:
        """Each tensor's sum and norm, which any changed weight moves."""
        return [x.item() for param in self.parameters() for x in (param.sum(), param.norm())]


def step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: dict[str, Any]) -> None:
    optimizer.zero_grad()
    model(**batch)["loss"].backward()
    optimizer.step()


def own_loop(net: Net, method: str, resume: bool) -> None:
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.5)
    loader = tw.shard(DataLoader(ROWS, batch_size=2, shuffle=True))
    with tw.distribute(net, optimizer, method=method):
        steps = tw.load("loop", loader=loader).steps
        assert steps == STOP * resume
        for _ in range(loader.epoch, 2):
            for batch in loader:
                step(net, optimizer, batch)
                steps += 1
                if steps == STOP:
                    tw.save("loop", loader=loader)


def ddp_script(net: Net, file: str, resume: bool) -> None:
    """Only rank 0 saves: after the first epoch, or inside the second, which is then repeated."""
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003, eps=1e-3)
    sampler = DistributedSampler(ROWS)
    loader = DataLoader(ROWS, batch_size=2, sampler=sampler)

    def save(name: str) -> None:
        if name == file and dist.get_rank() == 0 and not resume:
            torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, file)

    if resume:
        checkpoint = torch.load(file)
        net.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
    for epoch in range(resume, 2):
        sampler.set_epoch(epoch)
        for count, batch in enumerate(loader, 1):
            step(model, optimizer, batch)
            if (epoch, count) == (1, 8):
                save("step.pt")
        if epoch == 0:
            save("epoch.pt")
    tw.finish()


def trainer_script(net: Net, folder: str, resume: bool) -> None:
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments(
        folder, use_cpu=True, num_train_epochs=2, per_device_train_batch_size=2, save_steps=STOP,
        learning_rate=0.003, adam_epsilon=1e-3, disable_tqdm=True, report_to="none",
    )  # fmt: skip
    Trainer(net, args, train_dataset=ROWS).train(resume)
    dist.barrier()
    shutil.rmtree(f"{folder}/checkpoint-{2 * EPOCH}", ignore_errors=True)


def host(rank: int, size: int, folder: Path, method: str, resume: bool) -> dict[str, Any]:
    def notes_of(script: Any, argument: str) -> dict[str, Any]:
        net = Net(method)
        script(net, argument, resume)
        return net.notes | {"last": net.weights()}

    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    warnings.simplefilter("ignore")
    ends = {"own loop": notes_of(own_loop, method)}
    impose(MethodSpec.parse(method), lambda model: None)  # as `thinwire run --method` does
    dist.init_process_group("gloo")
    ends["DDP, after an epoch"] = notes_of(ddp_script, "epoch.pt")
    if method in ASYNCHRONOUS:
        ends["DDP, inside an epoch"] = notes_of(ddp_script, "step.pt")
    ends["Trainer"] = notes_of(trainer_script, "trainer")
    return ends


def bare_names(resume: bool, methods: Sequence[str] = METHODS) -> dict[str, Any]:
    """By method and script: the settings, both ranks' samples, and their first and last weights."""
    common = {"LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "stored", "OMP_NUM_THREADS": "1"}
    env_of = [common | {"LOCAL_RANK": str(rank)} for rank in range(2)]
    ends: dict[str, Any] = {}
    for method in methods:
        folder = Path(method).resolve()
        ranks = run_processes(host, 2, folder, method, resume, env_of=env_of, deadline=600)
        for outcome in ranks:
            if isinstance(outcome, BaseException):
                raise outcome
        ends[method] = ranks[0]
        for script, notes in ranks[0].items():
            for key in ("samples", "first", "last"):
                notes[key] += ranks[1][script][key]
            notes["samples"].sort()
    return ends


if __name__ == "__main__":
    import folders
    import transformers.trainer  # noqa: F401 - once for all the forks

    folders.TRAININGS = (bare_names,)
    forking = multiprocessing.get_context("fork")
    with patch("thinwire.testing.processes.fork_context", return_value=forking):
        folders.main(Path(sys.argv[1]).resolve())
