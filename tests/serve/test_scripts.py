"""Users' scripts under `thinwire serve` and `thinwire join`, as processes."""

from __future__ import annotations

import runpy
import shutil
import sys

import pytest
import torch

from thinwire.report import read_record

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SCRIPT = """
import itertools, os, sys, torch, thinwire as tw
from torch.optim.lr_scheduler import *
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
x = torch.randn(96, 4)
data = TensorDataset(torch.arange(96))
data.classes = ["cat", "wolf" if "wolf" in sys.argv else "dog"]
loader = tw.shard(DataLoader(data, batch_size=4))
base = torch.nn.PReLU(init=0.5 if "base" in sys.argv else 0.9).requires_grad_(False)
head = torch.nn.Linear(4, 1 + ("wide" in sys.argv))
model = torch.nn.Sequential(base, torch.nn.BatchNorm1d(4), head)
groups = [{"params": model[2].parameters()}, {"params": model[1].parameters(), "lr": 0.01}]
optimizer = torch.optim.AdamW(groups, lr=0.05)
tw.distribute(model, optimizer, method="localsgd", every=4, pace="equal")
seen = []

def loss_of(index):
    loss = (model(x[index]) - x[index, :1]).square().mean()
    tw.log(loss=loss)
    return loss

def step(index):
    seen.append((int(index[0]), optimizer.param_groups[0]["lr"]))
    optimizer.zero_grad()
    loss_of(index).backward()
    optimizer.step()

LOOP
tw.finish()
torch.save([model.state_dict(), seen], sys.argv[1])
"""

EPOCHS = """
scheduler = StepLR(optimizer, 1, 0.5)
tw.load("unused", loader=loader)
for epoch in range(loader.epoch, 3):
    if epoch == 2 and "dies" in sys.argv:
        os._exit(9)
    for (index,) in loader:
        step(index)
        tw.save("unused", every=5, loader=loader)
    scheduler.step()
"""

SCALED = """
scheduler, scaler = OneCycleLR(optimizer, [0.05, 0.01], total_steps=24), torch.GradScaler("cpu")
for epoch in range(2):
    for i, (index,) in enumerate(loader):
        scaler.scale(loss_of(index)).backward()
        if i % 2:
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scheduler.step()
"""

ROUNDS = """
own = torch.Generator().manual_seed(tw.rank())
for number in itertools.chain.from_iterable(tw.rounds(120)):
    optimizer.param_groups[0]["lr"] = 0.05 * (1 - number / 120)
    step(torch.randint(96, (16,), generator=own))
"""


@pytest.fixture(autouse=True)
def in_the_labs_folder(lab, monkeypatch):
    monkeypatch.chdir(lab.folder)
    (lab.folder / "token").write_text(lab.keys.token)


def write(lab, loop, name="train.py"):
    (lab.folder / name).write_text(SCRIPT.replace("LOOP", loop))


def serve(lab, *words, arguments=()):
    options = f"--listen {lab.address} --out run --keys token --page off --timeout 120"
    return lab.process("thinwire", "serve", *options.split(), *words, "train.py", *arguments)


def join(lab, *arguments, options=()):
    words = "join", str(lab.address), "--keys", "token", *options
    return lab.process("thinwire", *words, "train.py", *arguments)


def end(lab, *processes, code=0):
    for each in processes:
        assert each.wait(120) == code, "".join(lab.lines)


@pytest.mark.parametrize("method", ["localsgd", "asgd"])
def test_one_worker_trains_as_the_script_does_alone(lab, monkeypatch, method):
    write(lab, SCALED)
    server = serve(lab, "--method", method)
    end(lab, join(lab, "a.pt"), server)
    monkeypatch.setattr(sys, "argv", ["train.py", "alone.pt"])
    runpy.run_path("train.py")
    alone, served = torch.load("alone.pt")[0], torch.load("run/model.pt")
    del alone["1.num_batches_tracked"], served["1.num_batches_tracked"]
    torch.testing.assert_close(served, alone)


def test_workers_share_the_epochs_and_wrong_ones_are_refused(lab):
    write(lab, EPOCHS)
    server, first = serve(lab, "--wait-for", "2"), join(lab, "a.pt")
    for word, cause in {"wolf": "vocabulary", "wide": "shape of '2.weight'"}.items():
        end(lab, join(lab, "no.pt", word, options=["--own-data"]), code=2)
        lab.wait_for_line(cause, 2)  # on worker and server
    end(lab, join(lab, "b.pt", "base"), first, server)
    (a, seen_a), (b, seen_b) = torch.load("a.pt"), torch.load("b.pt")
    for key in ("0.weight", "2.weight", "1.running_mean"):
        assert a[key].tolist() == b[key].tolist() == torch.load("run/model.pt")[key].tolist()
    assert read_record(lab.folder / "run").runs[0].end.samples == 3 * 96
    assert [lr for _, lr in seen_a[3:]] == [0.05] * 12 + [0.025] * 12 + [0.0125] * 12
    assert len({index for index, _ in seen_a[3:11] + seen_b[3:11]}) == 16


def test_loops_that_count_their_own_steps_end_with_their_schedule(lab):
    loop = "scheduler = LambdaLR(optimizer, lambda step: 1 - step / 32)\n"
    write(lab, loop + "for _ in range(32): step(torch.randint(96, (16,))); scheduler.step()")
    server = serve(lab, "--wait-for", "2")
    end(lab, join(lab, "a.pt"), join(lab, "b.pt"), server)
    assert min(rate for _, rate in torch.load("a.pt")[1]) > 0
    assert read_record(lab.folder / "run").runs[0].end.samples == 32


def test_a_late_joiner_has_the_runs_epoch_also_after_a_restart(lab):
    write(lab, EPOCHS)
    server = serve(lab)
    end(lab, join(lab, "no.pt", "dies"), code=9)
    server.terminate()
    end(lab, server, code=130)
    end(lab, serve(lab, arguments=["base"]), code=2)
    lab.wait_for_line("holds a run with frozen weights")
    end(lab, join(lab, "a.pt"), serve(lab))
    assert [lr for _, lr in torch.load("a.pt")[1][3:]] == [0.05, 0.025] + [0.0125] * 24
    assert read_record(lab.folder / "run").runs[0].end.samples == 3 * 96


@pytest.mark.parametrize("method", ["ashl", "adsp", "backup", "auto:up=int8"])
def test_methods_learn_in_rounds_with_a_computed_rate(lab, method):
    write(lab, ROUNDS)
    server = serve(lab, "--method", method, "--wait-for", "2")
    end(lab, join(lab, "a.pt"), join(lab, "b.pt"), server)
    weight = torch.load("run/model.pt")["2.weight"][0]
    assert weight[0] > 0.5 > 2 * weight[1:].abs().max()
    assert read_record(lab.folder / "run").runs[0].end.samples >= 120
    assert not any("dropped" in line for line in lab.lines)


def test_loops_that_would_train_wrongly_are_refused(lab):
    same = "for i in range(50):\n    step(torch.arange(8))"
    write(lab, same)
    server = serve(lab, "--wait-for", "2")
    first = join(lab, "a.pt")
    lab.wait_for_line("joined from")
    end(lab, join(lab, "b.pt"), code=2)
    lab.wait_for_line("draws the same batches")
    first.kill()
    lab.wait_for_line("left")
    for cause, loop in {
        "sets its learning rate": same + "; optimizer.param_groups[0]['lr'] *= 0.9",
        "StepLR is stepped": "s = StepLR(optimizer, 1)\n" + same + "; i == 9 and s.step()",
        "second optimizer": same + "; i == 9 and torch.optim.SGD(base.parameters()).step()",
        "repeats stored batches": "for (index,) in itertools.cycle(loader): step(index)",
    }.items():
        server.kill()
        server.wait(120)
        shutil.rmtree("run")
        write(lab, loop)
        server = serve(lab)
        end(lab, join(lab, "no.pt"), code=2)
        lab.wait_for_line(cause, 2)
