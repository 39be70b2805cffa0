"""The two commands with real ranks: each kind of script ends with its model and a report."""

import importlib.util
import re
import signal
import time

import home_network
import psutil
import pytest
from pcs import survivors

pytestmark = [pytest.mark.slow, pytest.mark.distributed]
needs_frameworks = pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs trl")
needs_namespaces = pytest.mark.skipif(not home_network.is_possible(), reason="needs root and nft")

DDP = """
import os, sys, time, torch, torch.distributed as dist
from shapes import WIDTH

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(dist.get_rank())
for step in range(40):
    x = torch.randn(8, WIDTH)
    optimizer.zero_grad()
    (model(x) - float(open(sys.argv[1]).read())).square().mean().backward()
    optimizer.step()
    if step == 10 and "pause" in sys.argv:
        print("paused", flush=True)
        while not os.path.exists("go"):
            time.sleep(0.05)
    if step == 10 and "fail" in sys.argv and dist.get_rank() == 1:
        raise KeyError("no such column")
torch.save(model.module.state_dict(), "model.pt")
print("bias", round(model.module.bias.item(), 1), dist.get_backend(), dist.group.WORLD.name())
"""
PLAIN = {"t.py": DDP, "shapes.py": "WIDTH = 4", "data/target.txt": "3"}

TRAINER = """
import os, sys, time, peft, torch, transformers as hf
from transformers.trainer_utils import get_last_checkpoint

class Pause(hf.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        print("step", state.global_step, flush=True)
        if state.global_step == 6 and "pause" in sys.argv:
            time.sleep(600)

# The first host would give a script that stands at one line five minutes to go on.
sys.modules["thinwire.run._unedited.lost_hosts._rescue"]._STILL_TURNS = 10

hf.set_seed(0)
model = hf.AutoModelForCausalLM.from_pretrained(sys.argv[1])
lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
model = peft.get_peft_model(model, lora)
rows = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 64
args = hf.TrainingArguments(
    "adapter", max_steps=12, save_steps=4, learning_rate=0.02, per_device_train_batch_size=2,
    report_to="none", disable_tqdm=True,
)
trainer = hf.Trainer(model, args, train_dataset=rows, callbacks=[Pause()])
trainer.train(get_last_checkpoint("adapter") if os.path.isdir("adapter") else None)
trainer.save_model()
"""
SPLIT = TRAINER.replace("hf.AutoModelForCausalLM.from_pretrained", "tw.split_pretrained")
SPLIT = "import thinwire as tw" + SPLIT

SFT = """
model_name_or_path: {folder}/llama
dataset_name: {folder}/texts
output_dir: {folder}/adapter
use_peft: true
lora_target_modules: all-linear
max_steps: 12
per_device_train_batch_size: 2
bf16: false
report_to: none
"""

LIGHTNING = """
import lightning, torch

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, x):
        return self.layer(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

lightning.seed_everything(0)
trainer = lightning.Trainer(max_steps=12, logger=False, enable_progress_bar=False)
trainer.fit(Net(), torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=2))
trainer.save_checkpoint("net.ckpt")
"""

ADAPTER = "adapter/adapter_model.safetensors"
KINDS = {
    "trl": (["trl", "sft", "--config", "sft.yaml"], ADAPTER),
    "lightning": (["net.py"], "net.ckpt"),
    "split": (["split.py", "llama"], ADAPTER),
}


def write_project(machine):
    import tokenizers
    import transformers as hf
    from split_models import save_family

    words = tokenizers.models.WordLevel({x: i for i, x in enumerate("_^.abcdefgh")})
    (inner := tokenizers.Tokenizer(words)).pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token=".", pad_token="_")
    tokenizer.save_pretrained(save_family("llama", machine.folder / "llama"))
    machine.write({"tune.py": TRAINER, "split.py": SPLIT, "net.py": LIGHTNING})
    machine.write({"texts/train.jsonl": '{"text": "a b c d e f g h"}\n' * 64})
    machine.write({"sft.yaml": SFT.format(folder=machine.folder)})


def both_end_with(a, b, model):
    a.ends_with(0)
    b.ends_with(0, "the run has ended well")
    assert (a.folder / model).stat().st_size > 500
    assert (a.folder / re.findall(r"\S+\.html", a.output)[-1]).stat().st_size > 1000


def test_plain_ddp_trains_and_the_store_is_on_loopback_only(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write(PLAIN)
    b.join(a.host("--method", "ssgd", "--out", "record", "t.py", "data/target.txt", "pause"))
    for machine in (a, b):
        machine.wait_for("paused")
        processes = [psutil.Process(machine.process.pid), *machine.descendants()]
        listening = [c for p in processes for c in p.net_connections() if c.status == "LISTEN"]
        assert {c.laddr.ip for c in listening} <= {"127.0.0.1", "::1"}
    for folder in (a.folder, b.received):
        (folder / "go").touch()
    both_end_with(a, b, "model.pt")
    assert "bias 3.0" in a.output
    assert (a.folder / "model.pt").read_bytes() == (b.received / "model.pt").read_bytes()
    assert (a.folder / "record" / "record.jsonl").exists()


COUNTING = """
import gc, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
data, counts = torch.randn(60 * 16, 4), []
for step, x in enumerate(DataLoader(data, 8, sampler=DistributedSampler(data))):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    if step in (12, 59):
        counts.append(sum(type(x) is torch.Tensor for x in gc.get_objects()))
print("new tensors:", counts[1] - counts[0])
"""


def test_no_step_leaves_a_tensor_behind(pc):
    """`_base/ring.py` says what that would cost."""
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": COUNTING})
    b.join(a.host("--method", "ssgd", "t.py"))
    a.ends_with(0)
    assert int(a.wait_for(r"new tensors: (-?\d+)")[1]) < 12


CAUSE_FIRST = """
import os, sys, time, types

_mailbox = sys.modules["thinwire.run._unedited._mailbox"]

def sleep(seconds):
    while seconds == _mailbox._HEAD_START and not _mailbox.Mailbox.of_rank().alone.exists():
        time.sleep(0.01)
    time.sleep(seconds)

if os.environ["RANK"] == "0":
    _mailbox.time = types.SimpleNamespace(sleep=sleep)
"""
"""The head start that rank 0 gives the cause of its error lasts until its launcher knows that."""


def test_a_scripts_error_is_told_on_every_host(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write(PLAIN | {"t.py": CAUSE_FIRST + DDP})
    b.join(a.host("--require-all", "--method", "ssgd", "t.py", "data/target.txt", "fail"))
    for machine in (a, b):
        machine.ends_with(1)
        assert machine.output.endswith("rank 1 on b failed: KeyError: 'no such column'\n")
    assert 'raise KeyError("no such column")' in b.output


def test_an_unknown_method_is_refused_before_anybody_joins(pc):
    (a := pc("a", torch=True)).write(PLAIN)
    a.start("run", "--hosts", 2, "--listen", "127.0.0.1:0", "--method", "diloko", "t.py")
    a.ends_with(2, "did you mean 'diloco'")
    assert "thinwire join" not in a.output


@needs_frameworks
@pytest.mark.support("Starting and ending", "`run --hosts`: Ctrl-C, then resuming", "works")
def test_a_trainer_is_interrupted_and_the_same_run_resumes_it(pc, frameworks):
    a, b = pc("a", torch=True), pc("b", torch=True)
    write_project(a)
    b.join(old := a.host("--require-all", "tune.py", "llama", "pause")).wait_for("step 6")
    a.wait_for("step 6")
    processes = [*a.descendants(), *b.descendants()]
    b.process.send_signal(signal.SIGINT)
    a.ends_with(1, "b was stopped by Ctrl-C")
    b.ends_with(130)
    assert survivors(processes) == []
    assert not re.search("Traceback|SIGTERM|SystemExit", a.output + b.output)
    new = a.host("tune.py", "llama")
    assert new != old
    b.join(new, env={"THINWIRE_VERBOSE": "1"})
    both_end_with(a, b, ADAPTER)
    assert "were already here" in b.output
    for machine in (a, b):
        assert re.findall(r"^step (\d+)$", machine.output, re.M) == list(map(str, range(4, 12)))


@needs_frameworks
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.support("Starting and ending", "`run --hosts`: TRL, Lightning and `--split`", "works")
def test_the_two_commands_end_with_a_model_and_a_report(pc, frameworks, kind):
    a, b = pc("a", torch=True), pc("b", torch=True)
    write_project(a)
    command, model = KINDS[kind]
    b.join(a.host(*command))
    both_end_with(a, b, model)


@needs_namespaces
@pytest.mark.parametrize("behind_nat", ["joiner", "first"])
@pytest.mark.support("Machines and networks", "`run --hosts` with NAT and a firewall", "works")
def test_the_named_port_is_enough_behind_nat_and_a_cut_link_may_return(pc, behind_nat):
    with home_network.HomeNetwork() as network:
        outside = pc("outside", torch=True, prefix=network.outside)
        inside = pc("inside", torch=True, prefix=network.inside)
        a, b = (outside, inside) if behind_nat == "joiner" else (inside, outside)
        a.write(PLAIN)
        options = ["--address", home_network.ROUTER] * (a is inside)
        invitation = a.host(
            *options, "--method", "ssgd", "t.py", "data/target.txt", "pause", listen=None
        )
        assert re.search(r"TCP port 29600\b", a.output)
        (network.firewall if a is outside else network.forward)("29600")
        b.join(invitation).wait_for("paused")
        a.wait_for("paused")
        network.carry(behind_nat == "first")
        for folder in (a.folder, b.received):
            (folder / "go").touch()
        if behind_nat == "joiner":  # for longer than a run under torchrun survives
            for machine in (a, b):
                machine.wait_for("has been silent for 10 s")
            time.sleep(12)
            network.carry(True)
            a.wait_for("inside is back after")
        both_end_with(a, b, "model.pt")
    assert "bias 3.0 gloo thinwire" in b.output
    assert (a.folder / "model.pt").read_bytes() == (b.received / "model.pt").read_bytes()


SERVED = """
import os, sys, time, torch, thinwire as tw
from shapes import WIDTH

torch.manual_seed(0)
model = torch.nn.Linear(WIDTH, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer = tw.distribute(model, optimizer, method="asgd")
for step, x in enumerate(tw.shard(torch.utils.data.DataLoader(torch.randn(320, WIDTH), 8))):
    optimizer.zero_grad()
    (model(x) - float(open(sys.argv[1]).read())).square().mean().backward()
    optimizer.step()
    while step == 10 and not os.path.exists("go"):
        print("paused", flush=True)
        time.sleep(0.2)
tw.finish()
print("bias", round(model.bias.item(), 1))
"""


def test_a_servers_invitation_brings_the_files_and_outlives_a_restart(pc, lasting_address):
    a, b, c = pc("a", torch=True), pc("b", torch=True), pc("c", torch=True)
    a.write(PLAIN | {"t.py": SERVED})
    listen = lasting_address
    serve = "serve", "--listen", listen, "--page", "off", "--out", "lab", "t.py", "data/target.txt"
    invitation = a.start(*serve, env={"PATH": ""}).wait_for(r"invite: thinwire join (\w+)\n")[1]
    assert "shapes.py" in a.output
    b.join(invitation).wait_for("paused")
    assert a.start(*serve).wait_for(r"invite: thinwire join (\w+)\n")[1] == invitation
    c.start("join", "--patience", 0, listen, "--keys", a.folder / "lab/token", "--task", "digits")
    c.ends_with(2, "the server trains t.py")  # the token is still accepted, and brings no files
    (b.received / "go").touch()
    b.ends_with(0, "bias 3.0")
    a.ends_with(0, "0 commits were lost")
    assert "reconnected" in b.output
