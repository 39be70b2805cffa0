"""Stores the checkpoints of scripts under `auto`, for each method that it can choose.

test_auto_choices.py resumes them with today's version. Only `choosing` knows how `auto` works, and
only the writing calls it. From the root of the version that is to be kept, here f455c40e:

    export PYTHONPATH=$PWD/src:.../tests/stored
    python .../tests/stored/auto_choices.py .../tests/stored/f455c40e
"""

import contextlib
import dataclasses
import multiprocessing
import os
import shutil
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import thinwire as tw
from thinwire.loop.interface import running
from thinwire.run._unedited._imposed import impose
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes

ROUND, STEPS = 8, 24


class Case(NamedTuple):
    """A training. A DDP script saves after the first epoch, and the others two steps later.

    Attributes:
        method: the one that `auto` is made to choose.
        marks: which of the settings in `MARKS` it has.
        epoch: its steps. By default both checkpoints lie inside the first whole round after the
            choice, while a fragment of `streaming` is under way.
    """

    method: str
    marks: tuple[str, ...] = ()
    epoch: int = 12

    @property
    def epochs(self) -> int:
        return STEPS // self.epoch

    @property
    def stop(self) -> int:
        return self.epoch + 2

    @property
    def rows(self) -> list[dict[str, Any]]:
        return [{"index": i, "labels": X[i].sum().sin()} for i in range(self.epoch * 2 * 2)]


MARKS = ("compress", "up", "pace")
CHOSEN = {
    "ssgd": Case("ssgd"),
    "ssgd_in_16_bits": Case("ssgd", ("compress",)),
    "localsgd": Case("localsgd"),
    "diloco": Case("diloco"),
    "diloco_in_8_bits": Case("diloco", ("up",)),
    "streaming": Case("streaming"),
    "sparseloco": Case("sparseloco"),
    "by_speed": Case("diloco", ("pace",)),
}
UNDECIDED = {
    "undecided_in_exact_steps": Case("ssgd", epoch=4),
    "undecided_in_local_steps": Case("diloco", epoch=4),
}
CASES = CHOSEN | UNDECIDED

X = torch.rand(STEPS * 2, 6, generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    """Notes its samples, the methods of its passes, and the step and weights of the first one."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 1))
        self.notes: dict[str, Any] = {"samples": [], "methods": []}

    def forward(self, index: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        loop = running[0]
        if not self.notes["samples"]:
            self.notes |= {"step": [loop.steps], "first": self.weights()}
        self.notes["samples"] += index.tolist()
        method = {"class": type(loop.method).__name__, **dataclasses.asdict(loop.method)}
        if method not in self.notes["methods"]:
            self.notes["methods"].append(method)
        return {"loss": nn.functional.mse_loss(self.layers(X[index])[:, 0], labels)}

    def weights(self) -> list[float]:
        """Each tensor's sum and norm, which any changed weight moves."""
        return [x.item() for param in self.parameters() for x in (param.sum(), param.norm())]

    def adamw(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.003, eps=1e-3)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: dict[str, Any]) -> None:
    optimizer.zero_grad()
    model(**batch)["loss"].backward()
    optimizer.step()


def own_loop(net: Net, case: Case, resume: bool) -> None:
    optimizer = net.adamw()
    loader = tw.shard(DataLoader(case.rows, batch_size=2, shuffle=True))
    with tw.distribute(net, optimizer, method="auto"):
        steps = tw.load("loop", loader=loader).steps
        assert steps == case.stop * resume
        for _ in range(loader.epoch, case.epochs):
            for batch in loader:
                step(net, optimizer, batch)
                steps += 1
                if steps == case.stop:
                    tw.save("loop", loader=loader)


def loop_of_rounds(net: Net, case: Case, resume: bool) -> None:
    """Saves after the round in which the first epoch would end. Each rank repeats one batch, so
    the speeds decide only how often a sample comes."""
    optimizer = net.adamw()
    batch = list(DataLoader(case.rows, batch_size=2))[tw.rank()]
    with tw.distribute(net, optimizer, method="auto"):
        saved = bool(tw.load("loop").steps)
        assert saved == resume
        for steps in tw.rounds(STEPS):
            for _ in steps:
                step(net, optimizer, batch)
            if not saved and running[0].steps >= case.epoch:
                tw.save("loop")
                saved = True


def ddp_script(net: Net, case: Case, resume: bool) -> None:
    """Only rank 0 saves. The method's state lies inside the optimizer's."""
    model = nn.parallel.DistributedDataParallel(net)
    optimizer, rows = net.adamw(), case.rows
    sampler = DistributedSampler(rows)
    loader = DataLoader(rows, batch_size=2, sampler=sampler)
    if resume:
        checkpoint = torch.load("epoch.pt")
        net.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
    for epoch in range(resume, case.epochs):
        sampler.set_epoch(epoch)
        for batch in loader:
            step(model, optimizer, batch)
        if epoch == 0 and dist.get_rank() == 0:
            torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, "epoch.pt")
    tw.finish()


def trainer_script(net: Net, case: Case, resume: bool) -> None:
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments(
        "trainer", use_cpu=True, num_train_epochs=case.epochs, per_device_train_batch_size=2,
        save_steps=case.stop, learning_rate=0.003, adam_epsilon=1e-3, disable_tqdm=True,
        report_to="none",
    )  # fmt: skip
    Trainer(net, args, train_dataset=case.rows).train(resume)
    dist.barrier()
    if dist.get_rank() == 0:
        for later in sorted(Path("trainer").glob("checkpoint-*"), key=step_of)[1:]:
            shutil.rmtree(later)


def step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.partition("-")[2])


@contextlib.contextmanager
def choosing(case: Case):
    """Leaves the rule only those of its candidates for a long training that fit the case. The next
    review comes after the end, so the speed of a resumed run decides nothing."""
    from thinwire.planner.rule import ADVISED, advise

    assert {each.method for each in CHOSEN.values()} == set(ADVISED)

    def advise_case(situation, allowed):
        marks = {mark for mark in case.marks if mark != "pace" or situation.by_speed}

        def fits(option) -> bool:
            return (
                (option.method, option.every) in ((case.method, 1), (case.method, ROUND))
                and option.settings.keys() & MARKS == marks
                and option.settings.get("outer_momentum") != 0  # momentum is state to keep
                and option.settings.get("up") != "bf16"
                and allowed(option)
            )

        return advise(dataclasses.replace(situation, steps=None, fine_tune=False), fits)

    with (
        patch("thinwire.loop.auto._chooser.advise", advise_case),
        patch("thinwire.loop.auto._following._LEAST_STEPS", 1000),
    ):
        yield


def host(rank: int, size: int, folder: Path, resume: bool) -> dict[str, Any]:
    def notes_of(script: Any) -> dict[str, Any]:
        net = Net()
        with contextlib.nullcontext() if resume else choosing(case):
            script(net, case, resume)
        return net.notes | {"last": net.weights()}

    case = CASES[folder.name]
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    warnings.simplefilter("ignore")
    ends = {"own loop": notes_of(loop_of_rounds if "pace" in case.marks else own_loop)}
    impose(MethodSpec.parse("auto"), lambda model: None)  # as `thinwire run` does
    dist.init_process_group("gloo")
    return ends | {"DDP": notes_of(ddp_script), "Trainer": notes_of(trainer_script)}


def auto_choices(resume: bool, names: Sequence[str] = tuple(CASES)) -> dict[str, Any]:
    """By case and script: both ranks' methods, first step, samples, and first and last weights."""
    common = {"LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "stored", "OMP_NUM_THREADS": "1"}
    env_of = [common | {"LOCAL_RANK": str(rank)} for rank in range(2)]
    ends: dict[str, Any] = {}
    for name in names:
        ranks = run_processes(host, 2, Path(name).resolve(), resume, env_of=env_of, deadline=600)
        for outcome in ranks:
            if isinstance(outcome, BaseException):
                raise outcome
        ends[name] = ranks[0]
        for script, notes in ranks[0].items():
            for key in notes:
                notes[key] += ranks[1][script][key]
            notes["samples"].sort()
    return ends


if __name__ == "__main__":
    import folders
    import transformers.trainer  # noqa: F401 - once for all the forks

    folders.TRAININGS = (auto_choices,)
    forking = multiprocessing.get_context("fork")
    with patch("thinwire.testing.processes.fork_context", return_value=forking):
        folders.main(Path(sys.argv[1]).resolve())
