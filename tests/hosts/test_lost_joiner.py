"""`run --hosts` with real launchers and ranks goes on without a lost joiner, or rescues."""

import re
import signal
import sys
from pathlib import Path

import pytest
import torch

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks"))

from links._faults_cases import SCRIPT, Case, Fault, outcome

pytestmark = [pytest.mark.distributed, pytest.mark.slow]


def start(pc, script, *words, hosts):
    first = pc("first", torch=True)
    first.write({"train.py": script})
    invitation = first.host(*words, hosts=hosts)
    joiners = []
    for number in range(1, hosts):
        joiners.append(pc(f"pc{number}", torch=True).join(invitation))
        if number < hosts - 1:  # the order in which they are ready gives the ranks
            first.wait_for("waiting for 1 more machine\n")
    return first, *joiners


def with_fault(pc, tmp_path, script, method, fault, *options):
    """Three hosts train for 3 epochs of 32 steps, and one joiner fails in the second."""
    case = Case(script=script, method=method, fault=fault, samples=1536, epochs=3)
    first, *joiners = start(pc, SCRIPT.read_text(), *options, *case.words(tmp_path), hosts=3)
    first.ends_with(0)
    joiners[2 - fault.rank].ends_with(0, f"the run goes on without pc{fault.rank}")
    seen = outcome(case, tmp_path, first.output)
    assert seen["agree"]
    assert (tmp_path / "model.pt").exists()
    assert first.output.count(f"the run goes on without pc{fault.rank} (rank {fault.rank})") == 1
    assert "The others take over its samples" in first.output
    report = next(first.folder.glob("runs/*/report.html")).read_text()
    assert " lost</text>" in report  # the mark in the curves
    assert f"the run went on without pc{fault.rank}" in report
    assert seen["said"] is not None
    assert seen["missing"] < 500  # of more than 500 that the joiner had yet to train on
    return first, seen


# Fixed shares have their trial in the first steps. Measured ones could have it during the fault.


def test_auto_goes_on_without_a_joiner_that_is_killed_in_an_exchange(pc, tmp_path):
    fault = Fault(kind="kill", moment="exchange", posts=1)
    first, seen = with_fault(pc, tmp_path, "ddp", "auto", fault, "--parts", "1:1:2")
    assert "was killed by SIGKILL" in first.output
    assert (seen["twice"], seen["evaluated"]) == (0, [250] * 3)


def test_a_trainer_evaluates_all_samples_although_a_host_dies_in_the_evaluation(
    pc, tmp_path, frameworks
):
    fault = Fault(kind="host", moment="evaluation")
    _, seen = with_fault(pc, tmp_path, "trainer", "continuous", fault, "--parts", "1:1:2")
    assert (seen["twice"], seen["evaluated"]) == (0, [250] * 4)


def test_a_joiners_error_is_not_taken_for_a_break_out_of_the_loop(pc, tmp_path, monkeypatch):
    monkeypatch.setenv("THINWIRE_VERBOSE", "1")
    fault = Fault(kind="exception", moment="step", rank=1, step=2)
    first, _ = with_fault(pc, tmp_path, "ddp", "adsp", fault)
    assert "assigns the loader's batches by speed" in first.output
    assert "RuntimeError: the planned fault" in first.output
    assert not re.search("left the loop early|its own model", first.output)


TWO_HOSTS = """
import os, signal, sys, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
rank, habit = dist.get_rank(), sys.argv[1]
torch.manual_seed(0)
data = torch.randn(800, 16)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16))
optimizer = torch.optim.SGD(model.parameters(), 0.5)

def fail_if_due(steps=[]):
    steps.append(None)
    if rank == 1 and len(steps) == 30 and habit == "sleep":
        os.kill(os.getppid(), signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
    if rank == 1 and len(steps) == 12 and habit in ("exit", "gather", "statistic", "stage", "part"):
        os._exit(9)

samples = 0
for x in DataLoader(data, 4, sampler=DistributedSampler(data)):
    time.sleep(0.02)
    fail_if_due()
    output = model(x)
    if habit == "sleep" and len(x) == 8:
        raise torch.OutOfMemoryError("out of memory")
    optimizer.zero_grad()
    (output - x.roll(1, 1)).square().mean().backward()
    optimizer.step()
    samples += len(x)
print("samples", samples)
with torch.no_grad():  # on all samples, so it lacks none
    for x in DataLoader(data, 400):
        model.eval().module(x)
if habit == "gather":
    dist.all_gather([torch.empty(4, 16), torch.empty(4, 16)], torch.ones(4, 16))
if habit == "statistic":
    dist.all_reduce(data.mean(0))
if habit == "part":
    for x in DataLoader(data, 400, sampler=DistributedSampler(data)):
        torch.save(model.module(x), f"{rank}.predictions")
if habit == "stage":
    second = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16), init_sync=False)
    optimizer = torch.optim.SGD(second.parameters(), 0.5)
    second(data).sum().backward()
    optimizer.step()
if habit == "late":
    import thinwire
    thinwire.finish()  # as a Trainer does before its last evaluation
    assert rank == 0
    dist.barrier()
torch.save(model.module.state_dict(), "model.pt")
"""


def test_ashl_trains_to_the_end_and_saves_without_its_only_joiner(pc):
    first, _ = start(pc, TWO_HOSTS, "--method", "ashl", "train.py", "exit", hosts=2)
    first.ends_with(0, "the run goes on without pc1 (rank 1)")
    weight = torch.load(first.folder / "model.pt")["weight"]
    assert (weight - torch.eye(16).roll(1, 0)).abs().max() < 0.1
    assert int(re.search(r"samples (\d+)", first.output)[1]) > 650
    assert not list(first.folder.glob("rescued-*"))


def test_a_joiners_error_after_the_training_keeps_nobody_from_saving(pc):
    first, _ = start(pc, TWO_HOSTS, "--method", "adsp", "train.py", "late", hosts=2)
    first.ends_with(0, "The training is over, so no samples were left out")
    assert (first.folder / "model.pt").exists()


@pytest.mark.parametrize(
    ("habit", "name"),
    [("gather", "all_gather"), ("statistic", "all_reduce"), ("part", "evaluation")],
)
def test_what_needs_the_lost_ranks_data_ends_the_run_with_the_rescue(pc, habit, name):
    options = "--method", "continuous:pace=equal", "--parts", "equal"
    first, _ = start(pc, TWO_HOSTS, *options, "train.py", habit, hosts=2)
    first.ends_with(1, "needs the lost rank's values")
    assert f"rank 1 is lost, and the script's {name}" in first.output
    assert "can't take over its samples, because their batches must stay equal" in first.output
    assert [file.name[:7] for file in first.folder.glob("*.pt")] == ["rescued"]


def test_a_second_stage_that_waits_for_the_lost_joiner_ends_the_run_with_the_rescue(pc):
    first, _ = start(pc, TWO_HOSTS, "--method", "ashl", "train.py", "stage", hosts=2)
    first.ends_with(1, "the script waits for all ranks, but")
    assert list(first.folder.glob("rescued-*.pt"))


def test_too_little_memory_for_a_silent_joiners_samples_ends_the_run_with_the_rescue(pc):
    options = "--method", "continuous", "--parts", "3:1", "--silence", "12"
    first, _ = start(pc, TWO_HOSTS, *options, "train.py", "sleep", hosts=2)
    first.ends_with(1, "batch has grown to 8 samples")
    assert re.search("goes on without pc1 .* silent", first.output)
    assert [file.name[:7] for file in first.folder.glob("*.pt")] == ["rescued"]


HANGS = """
from thinwire.wire import _deadlock, _transport
_deadlock.STANDSTILL, _transport.STALL, _transport._EVERY = 1.0, 3.0, 0.25
""" + TWO_HOSTS.replace(
    "    steps.append(None)\n",
    """    steps.append(None)
    if rank == int(habit) and len(steps) == 20:
        time.sleep(600)
""",
)


@pytest.mark.parametrize(
    ("method", "hosts", "cure"),
    [
        ("continuous:pace=equal", 3, "the run goes on without that machine\n"),
        ("ashl", 2, "the run goes on without that machine\n"),
        ("ssgd", 2, "the run ends with its weights saved on"),
    ],
)
def test_a_script_that_hangs_on_a_joiner_is_named_with_a_cure_that_holds(pc, method, hosts, cure):
    options = "--method", method, "--parts", "equal"
    first, *joiners = start(pc, HANGS, *options, "train.py", hosts - 1, hosts=hosts)
    name = joiners[-1].name
    line = (
        rf"the script on {name} \(rank {hosts - 1}\), which stands at train.py:\d+: "
        rf"time.sleep\(600\). If it hangs, press Ctrl-C on {name}, and {cure}"
    )
    for machine in (first, *joiners):
        machine.wait_for(line)
    joiners[-1].process.send_signal(signal.SIGINT)
    goes_on = "goes on" in cure
    first.ends_with(0 if goes_on else 1)
    assert [file.name[:5] for file in first.folder.glob("*.pt")] == [
        "model" if goes_on else "rescu"
    ]
    assert ("Report: " in first.output) == goes_on, first.output
    assert "(tag " not in first.output.partition("If it hangs")[0]


LOADS = """
import os, sys, time, torch, torch.distributed as dist
from thinwire.methods.continuous import _jumps

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = torch.nn.Linear(16, 16, bias=False)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
if rank == 1:  # whose weights the others are about to get
    _jumps.collectives.broadcast = lambda *_, **__: os._exit(9)
for step in range(80):
    if step == 20 and rank:
        net.weight.data.fill_(rank)
    time.sleep(0.01)
    optimizer.zero_grad()
    model(torch.randn(4, 16)).mean().backward()
    optimizer.step()
dist.destroy_process_group()
print("weights", round(net.weight.min().item(), 1), round(net.weight.max().item(), 1))
"""


def test_the_survivors_agree_on_loaded_weights_although_their_sender_is_lost(pc):
    options = "--method", "continuous:pace=equal", "--parts", "equal"
    first, _, survivor = start(pc, LOADS, *options, "train.py", hosts=3)
    first.ends_with(0, "weights 2.0 2.0")
    survivor.ends_with(0, "weights 2.0 2.0")
    assert "All of them go on from those of rank 2" in first.output


THIN = """
import os, time, torch, torch.distributed as dist
from thinwire.methods.continuous import _coded_changes, _steering

_steering.choose_form = lambda **_: _steering.RoundForm(bits=0.5, height=11)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = torch.nn.Linear(64, 64, bias=False)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 0.2)
torch.manual_seed(rank)
for step in range(150):
    if step == 20 and rank == 1:  # the others then wait for the part that it owns
        _coded_changes.Changes.add_up = lambda *_: os._exit(9)
    time.sleep(0.01)
    optimizer.zero_grad()
    x = torch.randn(64, 64)
    (model(x) - x).square().sum(1).mean().backward()
    optimizer.step()
dist.destroy_process_group()
print("has learnt", (net.weight - torch.eye(64)).abs().max().item() < 0.02)
"""


def test_rounds_of_signs_go_on_without_the_owner_of_a_part(pc):
    options = "--method", "continuous:pace=equal", "--parts", "equal"
    first, _, survivor = start(pc, THIN, *options, "train.py", hosts=3)
    first.ends_with(0, "has learnt True")
    assert "the run goes on without pc1" in first.output
    survivor.ends_with(0, "has learnt True")


SHARP = """
import os, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = torch.nn.Linear(16, 64, bias=False)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 2.6, momentum=0.9)  # DDP bears 3.8
schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [60], 0.02)
torch.manual_seed(rank)
for step in range(140):
    if step == 30 and rank == 1:
        os._exit(9)
    optimizer.zero_grad()
    ((model(torch.eye(16)) - 1 - 0.1 * torch.randn(16, 64)).square().sum() / 2).backward()
    optimizer.step()
    schedule.step()
dist.destroy_process_group()
print("has learnt", (net.weight - 1).square().mean().item() < 0.01)
"""


def test_steps_that_wait_for_their_rounds_go_on_without_a_joiner(pc):
    options = "--method", "continuous:pace=equal", "--parts", "equal"
    first, _, survivor = start(pc, SHARP, *options, "train.py", hosts=3)
    first.ends_with(0, "has learnt True")
    survivor.ends_with(0, "has learnt True")
    assert "waits for its own round" in first.output
    assert "waits for its own round" in survivor.output


FRAMEWORK = """
import os, time, torch
from torch.utils.data import DataLoader
data, held_out = torch.randn(240, 4), torch.arange(22)

def fail_if_due(step=10, steps=[]):
    steps.append(None)
    time.sleep(0.02)
    if os.environ["RANK"] == "1" and len(steps) == step:
        os._exit(9)
"""

ACCELERATE = """
from accelerate import Accelerator
accelerator = Accelerator()
net = torch.nn.Linear(4, 4)
model, optimizer, loader, validation = accelerator.prepare(
    net, torch.optim.SGD(net.parameters(), 0.1), DataLoader(data, 4), DataLoader(held_out, 4)
)
for x in loader:
    fail_if_due()
    optimizer.zero_grad()
    accelerator.backward(model(x).square().mean())
    optimizer.step()
    rows, more = accelerator.gather_for_metrics((x, {"rank": x * 0 + accelerator.process_index}))
    names = accelerator.gather_for_metrics([accelerator.process_index] * len(x))
    assert names == more["rank"][:, 0].tolist() and len(rows) == len(names)
print("last step", names)
model.eval()
for index in validation:
    with torch.no_grad():
        output = accelerator.pad_across_processes(model(data[index]), dim=1)
    print("evaluated", accelerator.gather_for_metrics(output))
"""


def test_accelerate_gathers_a_steps_rows_from_the_survivors_but_no_evaluations(pc, frameworks):
    options = "--method", "continuous:pace=equal", "--parts", "equal"
    first, *_ = start(pc, FRAMEWORK + ACCELERATE, *options, "train.py", hosts=3)
    first.ends_with(1, "needs the lost rank's values")
    assert f"last step {[0] * 4 + [2] * 4}" in first.output
    assert "evaluated tensor" not in first.output
    assert list(first.folder.glob("rescued-*.pt"))


LIGHTNING = """
import lightning as L, torchmetrics

class Model(L.LightningModule):
    def training_step(self, x):
        fail_if_due()
        self.log("loss", loss := self.net(x).square().mean(), sync_dist=True)
        return loss
    def validation_step(self, index):
        self.matrix.update(index % 3, index % 3)
    def on_validation_epoch_end(self):
        print("evaluated", self.matrix.compute().diagonal().tolist())
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

model = Model()
model.net = torch.nn.Linear(4, 4)
model.matrix = torchmetrics.ConfusionMatrix("multiclass", num_classes=3)
trainer = L.Trainer(
    max_epochs=2, check_val_every_n_epoch=2, logger=False, num_sanity_val_steps=0,
    enable_progress_bar=False,
    callbacks=L.pytorch.callbacks.ModelCheckpoint(save_on_train_epoch_end=True),
)
trainer.fit(model, DataLoader(data, 4), DataLoader(held_out, 4))
"""


def test_lightning_logs_and_saves_until_a_validation_would_lack_samples(pc, frameworks):
    options = "--method", "continuous:pace=equal", "--parts", "equal"
    first, _ = start(pc, FRAMEWORK + LIGHTNING, *options, "train.py", hosts=2)
    first.ends_with(1, "needs the lost rank's values")
    assert "evaluated [" not in first.output
    assert list(first.folder.glob("checkpoints/epoch=0-*"))
    assert list(first.folder.glob("rescued-*.pt"))


TRL = """
import datasets, math, statistics, tokenizers, transformers, trl
torch.manual_seed(0)
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(16)}, "0"))
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1")
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
    vocab_size=16, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
))
sizes = []
model.get_input_embeddings().register_forward_pre_hook(
    lambda _, inputs: fail_if_due(32) or sizes.append(len(inputs[0]))
)
settings = trl.SFTConfig(
    "out", per_device_train_batch_size=4, num_train_epochs=1, logging_steps=5, use_cpu=True,
    bf16=False, gradient_checkpointing=False, include_num_input_tokens_seen="all",
    disable_tqdm=True, max_grad_norm=100,
)
rows = datasets.Dataset.from_dict({"input_ids": torch.randint(2, 16, (480, 8)).tolist()})
trainer = trl.SFTTrainer(model, settings, train_dataset=rows, processing_class=tokenizer)
trainer.train()
logs = [log for log in trainer.state.log_history if "loss" in log]
before, last = logs[-2:]
assert sizes[-1] == 8, sizes
for name in "num_tokens", "num_input_tokens_seen":
    assert last[name] - before[name] == 8 * sum(sizes[-5:]), logs  # each text has 8 tokens
for name in "loss", "entropy":
    assert all(abs(log[name] / math.log(16) - 1) < 0.05 for log in logs[-5:]), logs
print("norms", *(statistics.mean(x["grad_norm"] for x in part) for part in (logs[3:6], logs[-5:])))
"""


@pytest.mark.parametrize("method", ["auto", "continuous:pace=equal"])
def test_a_language_models_trainer_logs_its_true_loss_and_tokens(pc, frameworks, method):
    first, _ = start(pc, FRAMEWORK + TRL, "--method", method, "--parts", "3:1", "train.py", hosts=2)
    first.ends_with(0, "The others take over its samples")
    if method == "auto":  # whose norms are those of all ranks' gradient
        before, after = map(float, re.search(r"norms (\S+) (\S+)", first.output).groups())
        assert after == pytest.approx(before, rel=0.25)
