"""Two ranks as `run --hosts` starts them, each in its own folder. The test plays the launchers."""

import contextlib
import json
import os
import re
import subprocess
import sys

import pytest
import torch

from thinwire.loop.interface import UnequalDataWarning
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder import _folder_order
from thinwire.wire.store import host_store

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

COMMON = """
import glob, json, os, random, time, numpy, torch, torch.distributed as dist
from pathlib import Path
from torch.utils.data import DataLoader, DistributedSampler, random_split
from thinwire.run._unedited.lost_hosts import _rescue
from thinwire.run._unedited._mailbox import Mailbox
_rescue._WAITING_TURNS = 5
rank = int(os.environ["RANK"])
def report(**values): Path("report.json").write_text(json.dumps(values))
def await_file(path):
    while not os.path.exists(path): time.sleep(0.01)
"""

DDP = """
dist.init_process_group("gloo")
net = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(net.weight)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
def train(steps):
    for _ in range(steps):
        optimizer.zero_grad()
        (-model(torch.ones(1, 1))).sum().backward()
        optimizer.step()
"""


def hosts(folder, script, *flags):
    """Return rank 0's exit code and output, and the ranks' reports."""
    store = host_store("127.0.0.1")
    variables = dict(
        WORLD_SIZE=2, LOCAL_WORLD_SIZE=1, LOCAL_RANK=0, MASTER_ADDR="127.0.0.1",
        MASTER_PORT=store.port, TORCHELASTIC_USE_AGENT_STORE=True, TORCHELASTIC_RUN_ID="none",
        THINWIRE_HOSTS=1, THINWIRE_STORE=f"127.0.0.1:{store.port}", THINWIRE_SEED=5,
        THINWIRE_INTERFACE="127.0.0.1", THINWIRE_SILENCE=830,
    )  # fmt: skip
    mailbox = Mailbox(str(folder))
    ranks = []
    with contextlib.ExitStack() as stack:
        for rank, name in enumerate("ab"):
            (home := folder / name).mkdir(exist_ok=True)
            (home / "t.py").write_text(COMMON + script)
            variables |= dict(RANK=rank, GROUP_RANK=rank, THINWIRE_HOST_ID=name)
            variables |= mailbox.variables(rank)
            env = os.environ | {key: str(value) for key, value in variables.items()}
            log = stack.enter_context((home / "log").open("w"))
            command = [sys.executable, "-m", "thinwire", "run", *flags, "t.py"]
            ranks.append(subprocess.Popen(command, cwd=home, env=env, stdout=log, stderr=log))
            stack.callback(ranks[-1].kill)
        code = ranks[0].wait(300)
        if not mailbox.alone.exists():
            ranks[1].wait(300)
    reports = [json.loads(file.read_text()) for file in sorted(folder.glob("*/report.json"))]
    return code, (folder / "a/log").read_text(), reports


def test_ranks_prepare_their_data_alike_and_draw_their_own_batches(tmp_path):
    for host in "ab":
        for name in ("owl", "cat", "yak", "dog"):
            (tmp_path / host / "data" / name).mkdir(parents=True)
    script = f"""
if rank == 0:  # another file system
    os.listdir = lambda path, plain=os.listdir: plain(path)[::-1]
    Path("../reversed").touch()
await_file("../reversed")  # rank 0 answers from before its script's first line
listings = [os.listdir("data"), glob.glob("*", root_dir="data"), next(os.walk("data"))[1]]
def draws(): return [torch.rand(1).item(), numpy.random.rand(), random.random()]
before = draws()
{DDP}
rows, _ = random_split(torch.arange(40.0)[:, None], [32, 8])
before += [rows.indices, numpy.random.rand()]
random.seed(1)
during = []
for x in DataLoader(rows, 4, sampler=DistributedSampler(rows)):
    during = during or draws()
    train(1)
from thinwire.loop.interface import running
timeout = dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout.total_seconds()
waits = [running[0].comm._run.deadline, timeout]
report(listings=listings, before=before, during=during, waits=waits)
"""
    code, output, (first, second) = hosts(tmp_path, script)
    assert code == 0, output
    assert second["listings"] == [first["listings"][0]] * 3
    assert first["before"] == second["before"]
    pairs = zip(first["during"], second["during"], strict=True)
    assert [a == b for a, b in pairs] == [False, False, True]  # the script has seeded the last
    assert list(map(round, first["waits"])) == [830, 24 * 86400]  # torch reports it as a float32
    assert "have 8 samples together. An epoch has 4 batches\n" in output
    assert "Warning" not in output


def test_a_joiner_that_lists_before_the_first_host_has_unpacked_asks_again_and_warns(tmp_path):
    script = f"""
if rank == 0:
    await_file("../listed")
    backwards = json.loads(Path("../b/report.json").read_text())["early"][::-1]
    os.listdir = lambda path, plain=os.listdir: (
        backwards if str(path).endswith("data") else plain(path))
else:
    for name in ("data/owl", "data/cat", "data/yak", "private/x", "private/y"):
        os.makedirs(name)
    report(early=(early := os.listdir("data")), private=os.listdir("private"))
    Path("../listed").touch()
{DDP}
if rank: report(early=early, late=os.listdir("data"))
train(1)
"""
    code, output, (joiner,) = hosts(tmp_path, script)
    assert code == 0, output
    assert joiner["late"] == joiner["early"][::-1]
    assert re.findall(r"(\w+) before the first host", (tmp_path / "b/log").read_text()) == ["data"]


def test_a_joiner_without_an_answer_says_that_it_keeps_its_own_order(tmp_path, monkeypatch):
    monkeypatch.setattr(_folder_order, "_PATIENCE", 0)
    order = _folder_order.FirstHostsOrder(torch.distributed.HashStore(), [tmp_path])
    with pytest.warns(UnequalDataWarning, match="doesn't answer"):
        assert order._listdir(lambda _: ["owl", "cat"], tmp_path) == ["owl", "cat"]


def test_an_unedited_loop_is_stopped_before_it_trains_on_other_labels(tmp_path):
    script = """
rows = [(torch.tensor([float(i)]), (i + rank) % 2) for i in range(20)]
for _ in DataLoader(rows, 4, sampler=DistributedSampler(rows)):
    train(1)
    report()
"""
    code, output, reports = hosts(tmp_path, DDP + script)
    assert (code, reports) == (2, [])
    message, _, _ = Mailbox(str(tmp_path)).error(0).read()
    assert "the ranks number their labels differently" in message
    assert message not in output  # the launcher prints it


SLEEPS = "Mailbox.of_rank().alone.write('b is silent'); time.sleep(300)"


@pytest.mark.parametrize(
    ("fault", "then", "method"),
    [
        ("os._exit(1)", "train(1)", "ssgd"),
        (SLEEPS, "dist.barrier()", "localsgd:every=5"),
        (f"time.sleep(2); {SLEEPS}", "train(1)", "ssgd"),
    ],
    ids=["dies", "sleeps", "sleeps while its buckets are awaited"],
)
def test_the_first_host_saves_its_weights_when_it_misses_a_joiner(tmp_path, fault, then, method):
    script = f"train(5)\ndist.barrier()\nif rank: {fault}\n{then}"
    code, output, _ = hosts(tmp_path, DDP + script, "--method", method)
    (file,) = tmp_path.glob("a/rescued-*.pt")
    assert (code, torch.load(file)["weight"].item()) == (1, 5.0)
    assert f'load_state_dict(torch.load("{file.name}"' in output
    state = file.with_suffix(".optimizer.pth")
    assert torch.load(state)["param_groups"][0]["params"] == [0]
    assert f'optimizer.load_state_dict(torch.load("{state.name}"' in output


def test_a_joiners_error_after_the_last_step_ends_nothing(tmp_path):
    script = "train(5)\ndist.barrier()\nreport(weight=net.weight.item())\nassert rank == 0"
    code, output, (first, joiner) = hosts(tmp_path, DDP + script)
    assert (code, first) == (0, joiner), output
    assert "the script has run to its end on this host, although rank 1" in output
    # If only one rank has merged the last average, their mean is off by a quarter of their lead.
    assert first["weight"] == pytest.approx(5, abs=5 / 4)
    assert not list(tmp_path.glob("a/rescued*"))


@pytest.mark.usefixtures("frameworks")
def test_lightning_predicts_and_tests_all_rows(tmp_path):
    script = """
import lightning as L, torchmetrics
class Model(L.LightningModule):
    def training_step(self, x): return self.net(x).mean()
    def predict_step(self, x): return x[:, 0]
    def test_step(self, x):
        self.total(x)
        self.log_dict({"mean": x.mean(), "total": self.total})
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), lr=0.1)
model = Model()
model.net, model.total = torch.nn.Linear(1, 1), torchmetrics.SumMetric()
loader = DataLoader(torch.arange(8.0)[:, None], 2)
trainer = L.Trainer(devices=1, max_epochs=1, logger=False, enable_checkpointing=False)
trainer.test(model, loader)
trainer.fit(model, loader)
report(rows=torch.cat(trainer.predict(model, loader)).tolist(), test=trainer.test(model, loader))
"""
    code, output, reports = hosts(tmp_path, script)
    assert code == 0, output
    assert reports == [{"rows": list(range(8)), "test": [{"mean": 3.5, "total": 28.0}]}] * 2
    assert "An epoch has 2 steps, where one rank would take 4 with its batch. If the" in output


@pytest.mark.usefixtures("frameworks")
def test_a_trainer_for_a_gpu_trains_on_a_cpu_and_its_adapter_is_rescued(tmp_path):
    script = """
import gc, peft, transformers as t
size = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
base = t.LlamaForCausalLM(t.LlamaConfig(vocab_size=32, **size))
model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM"))
rows = [{"input_ids": row, "labels": row} for row in torch.randint(32, (32, 4))]
args = t.TrainingArguments("out", max_steps=3, bf16=True, tf32=True, save_strategy="no")
trainer = t.Trainer(model, args, train_dataset=rows)
gc.freeze()  # as Unsloth does
trainer.train()
report(total=sum(p.sum().item() for p in model.parameters() if p.requires_grad))
dist.barrier()
if rank: os._exit(1)
trainer.evaluate(rows)
"""
    from safetensors.torch import load_file

    _, output, reports = hosts(tmp_path, script)
    assert "have 16 samples together. The script's 3 steps stay" in output
    assert "saved no time" in output
    assert "DDP sends the whole model" not in output
    (file,) = tmp_path.glob("a/rescued-*/adapter_model.safetensors")
    total = sum(weight.sum().item() for weight in load_file(file).values())
    assert total == pytest.approx(reports[0]["total"], abs=1e-6)
