"""Batches on demand run no code in a step while they are off, and still begin when they should."""

import itertools
import json
import subprocess
import sys

import pytest
import torch.distributed as dist
from framework_hosts import gathered
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import Rows, unequal, wrapped

import thinwire as tw
from thinwire.loop.interface import DealtLoaders

pytestmark = pytest.mark.distributed

SCRIPT = """
import json, os, pathlib, sys, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from thinwire.loop.core import _timing
from thinwire.loop.data._timing import LoadingClock
from thinwire.loop.dealing._source import LoopCheck

dist.init_process_group("gloo")
habit, rank = sys.argv[1], dist.get_rank()
torch.busy = 0.0  # in a variable of the script, it would be a number that grows with the batch
_timing.StepTimer._busy = lambda _: torch.busy
_timing.StepTimer._all_waits = lambda _: 0.0
_timing.LoadingClock = lambda _: LoadingClock(float)
LoopCheck._read = lambda *_: ""  # it would take this script's notes for a count of its steps
data = torch.randn(32 * 40, 4, generator=torch.Generator().manual_seed(0))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader(data, 16, sampler=DistributedSampler(data))
calls, sizes = [[]], []

def note(frame, event, _):
    if event == "call" and os.path.join("loop", "dealing") in frame.f_code.co_filename:
        calls[-1].append(frame.f_code.co_name)

sys.setprofile(note)
for epoch in range(2):
    loader.sampler.set_epoch(epoch)
    for x in loader:
        optimizer.zero_grad()
        loss = (model(x) - x).square().mean() / len(loader)
        torch.busy += len(x) * (3 if rank and habit == "uneven" else 1) / 1000
        loss.backward()
        optimizer.step()
        if habit == "collective":
            dist.all_reduce(loss.detach())
        calls.append([])
        sizes.append(len(x))
sys.setprofile(None)
if rank == 0:
    pathlib.Path("calls.json").write_text(json.dumps([calls, sizes[-1]]))
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("habit", "size"), [("alike", 16), ("uneven", 24), ("collective", 16)])
def test_only_the_first_steps_and_an_epochs_ends_run_their_code(tmp_path, habit, size):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = f"run --hosts 1 --processes 2 --method continuous train.py {habit}".split()
    subprocess.run([sys.executable, "-m", "thinwire", *command], cwd=tmp_path, check=True)
    calls, last_size = json.loads((tmp_path / "calls.json").read_text())
    assert last_size == size
    assert calls[0]
    # A review, which comes every 16 steps at most, asks whether they could begin.
    steady = [names for names in calls[5:39] + calls[42:79] if names[:1] != ["check_steps"]]
    assert len(steady) > 60
    assert not any(steady)


@pytest.mark.usefixtures("on_hosts")
@pytest.mark.parametrize("habit", ["none", "a collective", "a skipped batch"])
def test_they_begin_inside_an_epoch_unless_an_unwatched_step_had_an_obstacle(habit, monkeypatch):
    monkeypatch.setattr("thinwire.loop.dealing._source.LoopCheck._read", lambda *_: "")
    monkeypatch.setattr("thinwire.loop.auto._reviews._LEAST_SECONDS", 0.0)
    data, seen = Rows(8 * 150), []
    with unequal(seconds=(0.01, 0.01)) as run, (loaders := DealtLoaders()).undo:
        model, optimizer = wrapped(run)
        with tw.ddp_hook(model, method="continuous", deadline=60) as hook:
            for indices, x, y in DataLoader(data, 4, sampler=DistributedSampler(data)):
                seen.append(indices.tolist())
                if len(seen) == 20:
                    run.seconds[1] = 0.03
                if len(seen) == 15 and habit == "a collective":
                    dist.barrier()
                if len(seen) == 15 and habit == "a skipped batch":
                    continue
                (model(x) - y).square().mean().backward()
                loaders.follow(hook)
                optimizer.step()
                optimizer.zero_grad()
            has_gone_by_speed = hook.division.has_gone_by_speed
    assert has_gone_by_speed == ("faster ranks take more steps" in run.told) == (habit == "none")
    samples = itertools.chain(*itertools.chain(*gathered(seen)))
    assert sorted(samples) == list(range(len(data)))
