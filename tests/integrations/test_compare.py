"""`thinwire compare` gives its methods to DDP and framework scripts, with or without their line."""

import subprocess
import sys

import pytest

from thinwire.report import compare, read_record

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("frameworks")]

COMMON = """
import sys, torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
torch.manual_seed(0)
rows, net = torch.randn(192, 64), nn.Linear(64, 64)
optimizer = torch.optim.SGD(net.parameters(), lr=2.0)
def loss_of(model, x): return (model(x) - x).square().mean()
"""

DDP = """
torch.distributed.init_process_group("gloo")
model, scaler = nn.parallel.DistributedDataParallel(net), torch.GradScaler("cpu")
for x in DataLoader(rows, 4, sampler=DistributedSampler(rows)):
    optimizer.zero_grad()
    scaler.scale(loss_of(model, x)).backward()
    scaler.step(optimizer)
    scaler.update()
torch.distributed.destroy_process_group()
"""

ACCELERATE = """
import accelerate, thinwire as tw
accelerator = accelerate.Accelerator()
model, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(rows, 4))
tw.ddp_hook(model, method="gtopk", density=0.5)
for x in loader:
    optimizer.zero_grad()
    accelerator.backward(loss := loss_of(model, x))
    optimizer.step()
    tw.log(loss=loss)
"""

FABRIC = """
from lightning.fabric import Fabric
fabric = Fabric(devices=8)
fabric.launch()
model, optimizer = fabric.setup(net, optimizer)
for x in fabric.setup_dataloaders(DataLoader(rows, 4)):
    optimizer.zero_grad()
    fabric.backward(loss_of(model, x))
    optimizer.step()
"""

LIGHTNING = """
import lightning as L
from thinwire.integrations.lightning import ThinwireCallback
class Model(L.LightningModule):
    def training_step(self, x): return loss_of(self.net, x)
    def validation_step(self, x): self.log("val_loss", loss_of(self.net, x), sync_dist=True)
    def configure_optimizers(self): return optimizer
model = Model()
model.net = net
trainer = L.Trainer(max_epochs=1, val_check_interval=8, logger=False,
                    callbacks=[ThinwireCallback(method="gtopk", density=0.5)])
trainer.fit(model, DataLoader(rows, 4), DataLoader(rows[:16], 4))
print("\\nFINAL", float(trainer.callback_metrics["val_loss"]))
"""

TRAINER = """
from transformers import Trainer, TrainingArguments
class Model(nn.Sequential):
    def forward(self, labels): return {"loss": loss_of(self[0], labels)}
data = [{"labels": x} for x in rows]
args = TrainingArguments("trained", num_train_epochs=1, per_device_train_batch_size=4,
                         eval_strategy="steps", eval_steps=8, logging_steps=1)
trainer = Trainer(Model(net), args, train_dataset=data, eval_dataset=data[:16],
                  optimizers=(optimizer, None))
trainer.train()
print("\\nFINAL", [x["eval_loss"] for x in trainer.state.log_history if "eval_loss" in x][-1])
"""

MODEL_BYTES = 4 * 65 * 64
LOCAL = "localsgd:every=8"


def compared(folder, script, methods):
    (folder / "t.py").write_text(COMMON + script)
    line = f"-m thinwire compare office t.py --workers 2 --out out --methods {methods}"
    return subprocess.run(
        [sys.executable, *line.split()], cwd=folder, capture_output=True, text=True, timeout=600
    )


@pytest.mark.parametrize(
    ("script", "methods"),
    [
        pytest.param(DDP, f"alone,ddp,{LOCAL},ssgd,asgd", id="ddp"),
        pytest.param(ACCELERATE, f"alone,{LOCAL}", id="accelerate"),
        pytest.param(FABRIC, LOCAL, id="fabric"),
        pytest.param(LIGHTNING, f"alone,{LOCAL}", id="lightning"),
        pytest.param(TRAINER, f"alone,ddp,{LOCAL}", id="trainer"),
    ],
)
def test_each_method_runs_and_is_judged_by_the_scripts_loss(tmp_path, script, methods):
    done = compared(tmp_path, script, methods)
    assert done.returncode == 0, done.stderr
    record = read_record(tmp_path / "out")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["out", "t.py"]
    logs = sorted(tmp_path.glob("out/logs/*/rank-0.log"))
    for run, log in zip(record.runs, logs, strict=True):
        steps, exchanges = {"alone": (48, 0), "localsgd": (24, 3)}.get(run.start.method, (24, 24))
        assert (run.end.steps, round(run.end.sent[-1] / MODEL_BYTES)) == (steps, exchanges)
        assert not run.notes
        if "FINAL" in script:
            first = 0 if script is TRAINER else 8
            assert [line.step for line in run.evals] == list(range(first, steps + 1, 8))
            final = float(log.read_text().split("FINAL")[1].split()[0])
            assert run.evals[-1].loss == pytest.approx(final)
        else:
            assert run.steps[-1].loss < run.steps[0].loss < 2
    if len(record.runs) > 1:
        assert compare(record).target.metric == ("test_loss" if "FINAL" in script else "loss")


def test_ddps_first_broadcast_is_charged(tmp_path):
    frozen = "net.frozen = nn.Parameter(torch.ones(1_000_000), requires_grad=False)"
    assert compared(tmp_path, frozen + DDP, "ddp").returncode == 0
    sent = read_record(tmp_path / "out").runs[0].end.sent
    assert sent[0] - sent[1] == pytest.approx(4e6, rel=0.01)


def test_a_script_that_starts_its_own_ranks_is_told_what_to_change(tmp_path):
    done = compared(tmp_path, "torch.multiprocessing.spawn(print, nprocs=2)", "ddp")
    assert done.returncode == 1
    assert "RANK and WORLD_SIZE" in done.stderr
