"""Gives a test's ranks what `thinwire run` adds for unequal batches, and given speeds."""

import contextlib
import dataclasses
from types import ModuleType

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered, said
from torch.nn.parallel import DistributedDataParallel

from thinwire.loop.base import _links
from thinwire.loop.core import _timing
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.data._timing import LoadingClock
from thinwire.loop.interface import UnequalBatches
from thinwire.loop.launch import current_launch, set_launch


class RestartError(Exception):
    """Stands for the launcher, which would end the rank."""


class Launcher:
    def __init__(self):
        self.allows = False

    def allow(self):
        self.allows = True

    def forbid(self):
        self.allows = False

    def request(self, reason):
        raise RestartError(reason)


@contextlib.contextmanager
def unequal(parts=None, seconds=(0.01, 0.03, 0.02), *, invited=True, exchange=0.0, verbose=True):
    """Within, a sample takes rank r `run.seconds[r]`, and a pass `run.fixed[r]` more. The script's
    model reports its samples by `run.compute`. Afterwards `run.told` has rank 0's words."""
    rank = dist.get_rank()
    run = ModuleType("run")  # as a library's object, whose clock is no total of the script
    vars(run).update(seconds=list(seconds), fixed=[0.0] * 3, now=0.0, launcher=Launcher())

    def compute(samples):
        run.now += run.fixed[rank] + samples * run.seconds[rank]

    run.compute = compute
    before = current_launch()
    restart = run.launcher if invited else None
    set_launch(dataclasses.replace(before, parts=parts, restart=restart))
    batches = run.batches = UnequalBatches(parts)
    try:
        with (
            batches.undo,
            pytest.MonkeyPatch.context() as monkeypatch,
            said(verbose=verbose) as lines,
        ):
            monkeypatch.setattr(StepTimer, "_busy", lambda _: run.now)
            monkeypatch.setattr(StepTimer, "_all_waits", lambda _: 0.0)
            monkeypatch.setattr(_timing, "LoadingClock", lambda _: LoadingClock(float))
            monkeypatch.setattr(_links, "time_all_reduce", lambda *_: (0.0, exchange))
            yield run
            told = "\n".join(lines())
    finally:
        set_launch(before)
    run.told = gathered(told)[0]


class Rows(torch.utils.data.Dataset):
    """Gives each sample's index, inputs and targets, in double precision."""

    def __init__(self, length, seed=0):
        generator = torch.Generator().manual_seed(seed)
        self.x = torch.randn(length, 6, generator=generator, dtype=torch.float64)
        self.y = self.x.roll(1, 1) + torch.randn(length, 6, generator=generator).double()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return index, self.x[index], self.y[index]


class Net(torch.nn.Module):
    def __init__(self, run, *more):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(6, 6), *more).double()
        self.compute = run.compute

    def forward(self, x):
        if torch.is_grad_enabled():
            self.compute(len(x))
        return self.layers(x)


def wrapped(run, *more, optimizer=torch.optim.SGD, lr=0.05):
    model = DistributedDataParallel(Net(run, *more))
    return model, optimizer(model.parameters(), lr)
