"""A script that calls `fully_shard` keeps its shards inside each host, and takes local steps."""

import signal
import subprocess
import sys

import pytest
import torch

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

NETWORK = """
import torch
from torch import nn
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        # No host divides 63 rows evenly, and one rank gets nothing of the gain.
        self.first, self.last = nn.Linear(16, 63), nn.Linear(63, 16)
        self.gain = nn.Parameter(torch.ones(1))
        self.register_buffer("shift", torch.zeros(16))
    def forward(self, x):
        return self.last(self.first(x).relu()) * self.gain + self.shift.to(x.dtype)
"""

COMMON = """
import copy, os, sys, time, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import *
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from network import Net
from thinwire.loop.auto import _chooser
from thinwire.loop.interface import running
from thinwire.run._unedited.restarts import restart
from thinwire.run._unedited.sharding import _sharding
restart._FIRST_SECONDS = 600.0  # on a busy machine
host = int(os.environ["GROUP_RANK"])
_sharding.loopback_id = lambda: str(host)
_sharding.time_group = lambda: 1e6
_sharding.memory_facts = lambda: (9 << 30, 8 << 30)
def choose(method, advise=_chooser.advise):
    _chooser.advise = lambda situation, *_: advise(situation, lambda x: x.method == method)
choose("continuous")
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")
rank, world = dist.get_rank(), dist.get_world_size()
mesh = dist.init_device_mesh(device, (world,))
torch.manual_seed(0)
def shard(net, **options):
    for part in (net.first, net):
        fully_shard(part, mesh=mesh, **options)
    return net
def train(net, optimizer, steps, generator=torch.Generator().manual_seed(rank)):
    for _ in range(steps):
        x = torch.randn(32, 16, generator=generator).to(device)
        optimizer.zero_grad()
        loss = (net(x) - x).float().square().mean()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
    return loss.item()
def ranks_of(net):
    return net.first.weight.device_mesh.size()
"""

TRAINS = """
net = shard(Net())
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
train(net, optimizer, 12)
print("a mesh of", ranks_of(net), flush=True)
"""

OWN_SHARDING = "the script shards its model, so it trains as under torchrun"


@pytest.fixture
def run(pc):
    first, joiner = pc("first", torch=True), pc("joiner", torch=True)

    def start(script, *options, ranks=(1, 1), env=({}, {})):
        first.write({"train.py": COMMON + script, "network.py": NETWORK})
        invitation = first.host("--processes", ranks[0], *options, "train.py", env=env[0])
        joiner.join(invitation, "--processes", ranks[1], env=env[1])
        return first, joiner

    return start


def plain_loss(weights):
    names = {}
    exec(NETWORK, names)
    net = names["Net"]()
    net.load_state_dict(weights)
    x = torch.randn(500, 16, generator=torch.Generator().manual_seed(9))
    return (net(x) - x).square().mean().item()


SAVES = """
with torch.device("meta"):
    net = Net()
shard(net, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32)).to_empty(device=device)
whole = StateDictOptions(full_state_dict=True)
set_model_state_dict(net, Net().state_dict(), options=whole)
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
kept = dict(zip("mo", get_state_dict(net, optimizer)))  # as torchtitan keeps its state dict
def own_weights():
    # Adding zero makes a tensor that thinwire doesn't know.
    own = {name: (x.detach() + 0).full_tensor().cpu() for name, x in net.named_parameters()}
    everybody = [None] * world
    dist.all_gather_object(everybody, own)
    return everybody[0], everybody[-1]
def gathered():
    return {name: x.detach().full_tensor().cpu() for name, x in net.named_parameters()}
def from_folder():
    dcp.save(kept, checkpoint_id="checkpoint")
    if rank == 0:
        read = {"m": Net().state_dict()}
        dcp.load(read, checkpoint_id="checkpoint", no_dist=True)
        return read["m"]
for take in (lambda: get_model_state_dict(net, options=whole), gathered, from_folder):
    train(net, optimizer, 20)
    ours, theirs = own_weights()
    saved = take()
    for name in ours if rank == 0 else ():
        assert not torch.equal(ours[name], theirs[name]), name
        torch.testing.assert_close(saved[name].cpu(), (ours[name] + theirs[name]) / 2)
assert type(running[0].method).__name__ == "Continuous"
assert type(net.first.weight).__name__ == "DTensor" and ranks_of(net) == world // 2
weights = get_model_state_dict(net, options=whole)
if rank == 0:
    torch.save(weights, "model.pt")
dist.destroy_process_group()
"""

RESUMES = """
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import *
from torch.distributed.fsdp import fully_shard
from network import Net
dist.init_process_group("gloo")
net = fully_shard(Net(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
state = dict(zip("mo", get_state_dict(net, optimizer)))
dcp.load(state, checkpoint_id="checkpoint")
set_state_dict(net, optimizer, model_state_dict=state["m"], optim_state_dict=state["o"])
saved = torch.load("model.pt")
for name, param in net.named_parameters():
    assert torch.equal(param.full_tensor(), saved[name]), name
    assert optimizer.state[param]["step"] >= 60
    assert optimizer.state[param]["exp_avg_sq"].full_tensor().sum() > 0
"""

GOES_ON = """
optimizer.zero_grad()
x = torch.randn(32, 16)
loss = (net(x) - x).square().mean()
loss.backward()
optimizer.step()
assert loss < 0.2 and net.gain.device_mesh.size() == 1
"""


def check_saves(first, joiner):
    first.ends_with(0, "each host holds the whole model")
    joiner.ends_with(0)
    assert "starts again" not in first.output
    assert "Warning: thinwire" not in first.output + joiner.output
    assert first.output.count("Report: runs/") == 1
    assert plain_loss(torch.load(first.folder / "model.pt", map_location="cpu")) < 0.2


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_each_way_to_save_gives_the_mean_of_the_hosts(run, num_ranks):
    first, joiner = run(SAVES, ranks=(num_ranks, num_ranks))
    check_saves(first, joiner)
    if num_ranks == 1:
        first.write({"resume.py": RESUMES})
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--local-addr", "127.0.0.1"]
        words = ["--standalone", "--nproc-per-node", "3", "resume.py"]
        subprocess.run([*torchrun, *words], cwd=first.folder, check=True, timeout=600)
    else:
        first, joiner = run(RESUMES.replace('dist.init_process_group("gloo")', "") + GOES_ON)
        first.ends_with(0, "each host holds the whole model")
        joiner.ends_with(0)
        assert "starts again" not in first.output


def test_a_joiner_gets_the_checkpoint_that_lightning_would_open_natively(pc):
    first, joiner = pc("first", torch=True), pc("joiner", torch=True)
    torch.save(torch.ones(500_000), first.folder / "last.ckpt")
    reads = "assert torch.PyTorchFileReader('last' + '.ck' + 'pt').has_record('data.pkl')"
    first.write({"train.py": COMMON + reads + TRAINS, "network.py": NETWORK})
    joiner.join(first.host("train.py"))
    first.ends_with(0, "a mesh of 1")
    joiner.ends_with(0)


@pytest.mark.device(standin="4090,4090,4090,4090")
def test_two_gpus_on_each_host_save_the_mean(run):
    env = {"CUDA_VISIBLE_DEVICES": "0,1"}, {"CUDA_VISIBLE_DEVICES": "2,3"}
    check_saves(*run(SAVES, ranks=(2, 2), env=env))


EXACT = """
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.tensor import distribute_tensor
choose("ssgd")
net, teacher = Net(), Net().requires_grad_(False)
net.last.weight.requires_grad_(False)
whole, whole_teacher = copy.deepcopy(net), copy.deepcopy(teacher)
net.first = checkpoint_wrapper(net.first)
shard(net), shard(teacher)
with torch.no_grad():  # only rank 0 has the true weights
    for param, true in zip(teacher.parameters(), whole_teacher.parameters()):
        param.copy_(distribute_tensor(true * (rank == 0), param.device_mesh, param.placements))
for part in (net.first, net):
    part.set_gradient_divide_factor(1.0)
    part.set_force_sum_reduction_for_comms(True)
net.last.compile(backend="aot_eager")
batches = torch.randn(14, 2, 8, 16)
for model, target, rows in ((net, teacher, slice(rank, None, 2)), (whole, whole_teacher, slice(8))):
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
    for step, passes in enumerate(batches):
        for index, x in enumerate(passes[:, rows]):
            if model is net:
                net.set_requires_gradient_sync(index == 1 or step % 3 == 0)
            ((model(x) - target(x)).square().sum() / 8).backward()
        if step % 2:
            assert torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1) > 0.1
        optimizer.step()
        (model if step % 4 < 2 else optimizer).zero_grad()
assert ranks_of(net) == 1
for ours, true in zip(net.parameters(), whole.parameters()):
    torch.testing.assert_close(ours.full_tensor(), true)
"""


def test_exact_steps_on_the_hosts_meshes_are_those_of_one_process(run):
    first, joiner = run(EXACT)
    first.ends_with(0, "each host holds the whole model")
    joiner.ends_with(0)
    assert "starts again" not in first.output


EVALUATES = """
net = shard(Net())
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
x = torch.ones(1, 16)
train(net, optimizer, 12)
with torch.no_grad():
    outputs = [None] * world
    dist.all_gather_object(outputs, net.eval()(x))
assert torch.equal(*outputs)
used = []
net.last.register_forward_pre_hook(lambda layer, _: used.append(layer.weight.detach().clone()))
net.train()(x).sum().backward()
assert torch.equal(used[0], net.last.weight.to_local()), "a step has used the mean"
# A second stage, with another optimizer.
train(net, torch.optim.SGD(net.parameters(), 0.1), 12)
assert [type(loop.optimizer).__name__ for loop in running] == ["SGD"] and running[0].steps == 12
"""


def test_an_evaluation_has_the_mean_and_a_second_optimizer_gets_the_method(run):
    first, joiner = run(EVALUATES, "--method", "continuous")
    first.ends_with(0)
    joiner.ends_with(0)


CLOSURES = """
choose("ssgd")
net = shard(Net())
optimizer = torch.optim.SGD(net.parameters(), 0.1)
data = torch.randn(96, 16)
sampler = torch.utils.data.DistributedSampler(data)
for x in torch.utils.data.DataLoader(data, 4, sampler=sampler):
    assert len(x) == 4
    optimizer.zero_grad()
    optimizer.step(lambda: net(x).square().mean().backward())
both = [None, None]
dist.all_gather_object(both, net.gain.to_local().item())
assert both[0] == both[1] != 1 and running[0].steps == 12
"""


def test_the_first_step_of_a_closure_is_the_methods_too(run):
    first, joiner = run(CLOSURES)
    first.ends_with(0, "each host holds the whole model")
    joiner.ends_with(0)
    assert "starts again" not in first.output


BY_HAND = """
net = shard(Net())
for _ in range(12):
    net(torch.randn(4, 16)).sum().backward()
    with torch.no_grad():
        for param in net.parameters():
            param -= 0.01 * param.grad
    net.zero_grad()
print("a mesh of", ranks_of(net), flush=True)
"""

KILLED = """
net = shard(Net())
if host == 1 and ranks_of(net) == 1:
    os.kill(os.getpid(), 9)
"""

TWO_ROOTS = """
net, other = shard(Net()), shard(Net())
optimizer = torch.optim.AdamW([*net.parameters(), *other.parameters()], 0.01)
train(torch.nn.Sequential(net, other), optimizer, 12)
print("a mesh of", ranks_of(net), flush=True)
"""


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (
            "_sharding.memory_facts = lambda: (9 * 10**9, (8 - 6 * host) * 10**9)" + TRAINS,
            "the whole model leaves only 2 GB of rank 1's 9 GB free",
        ),
        (KILLED + TRAINS, "rank 1"),
        (BY_HAND, "without torch.optim"),
        (TWO_ROOTS, "not a parameter of the model"),
    ],
    ids=["memory", "killed", "by hand", "two roots"],
)
def test_what_a_host_cannot_train_alone_starts_again_with_its_own_sharding(run, script, reason):
    first, joiner = run(script)
    first.ends_with(0, "a mesh of 2")
    joiner.ends_with(0)
    line = first.wait_for("the script starts again, and shards its model over all hosts: .*")[0]
    assert reason in line
    assert "--keep-sharding" in line
    assert "on this link" in first.output


LARGE = """
net = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(6)))
for part in (*net, net):
    fully_shard(part, mesh=mesh)
optimizer = torch.optim.AdamW(net.parameters())
for _ in range(3):
    net(torch.ones(1, 1024, device=device)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
print("a mesh of", net[0].weight.device_mesh.size())
"""


@pytest.mark.device(standin="4090,4090:1:190")
def test_the_smallest_gpu_decides(run):
    first, joiner = run(LARGE, env=({"CUDA_VISIBLE_DEVICES": "0"}, {"CUDA_VISIBLE_DEVICES": "1"}))
    first.ends_with(0, "a mesh of 2")
    joiner.ends_with(0)
    first.wait_for("starts again, .* the whole model leaves only .* of rank 1's 199 MB free")


@pytest.mark.parametrize(
    ("prelude", "options", "ranks", "line"),
    [
        ("", ["--keep-sharding"], (1, 1), "at least 8.38 kB in each step, which takes 8.38 ms"),
        ("_sharding.time_group = lambda: 1e10", [], (1, 1), "weights if a host is lost\n"),
        ("", ["--method", "ssgd"], (1, 1), OWN_SHARDING),
        ("", [], (2, 1), "the hosts have 2 and 1 ranks"),
        (
            "both = dist.init_device_mesh('cpu', (1, 2), mesh_dim_names=('dp_shard', 'cp'))",
            [],
            (1, 1),
            OWN_SHARDING,
        ),
    ],
    ids=["flag", "fast link", "ssgd", "unequal hosts", "context parallelism"],
)
def test_the_scripts_own_sharding_stays(run, prelude, options, ranks, line):
    first, joiner = run(prelude + TRAINS, *options, ranks=ranks)
    first.ends_with(0, f"a mesh of {sum(ranks)}")
    joiner.ends_with(0)
    assert OWN_SHARDING in first.output
    assert line in first.output
    assert "starts again" not in first.output


LONG = """
net = shard(Net())
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
train(net, optimizer, 60)
"""


def rescued_loss(folder):
    (file,) = folder.glob("rescued-*")
    return plain_loss(torch.load(file))


def test_a_later_shortage_saves_the_weights_and_names_the_flag(run):
    fails = "if rank == 1: raise torch.OutOfMemoryError('CUDA out of memory')\n"
    script = LONG + "restart._FIRST_SECONDS = 0.0\n" + fails + "train(net, optimizer, 9999)"
    first, joiner = run(script, ranks=(2, 2))
    first.ends_with(1, "pass --keep-sharding")
    joiner.ends_with(1)
    assert "--split" not in first.output
    assert rescued_loss(first.folder) < 0.2


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_a_lost_joiner_leaves_the_whole_weights(run, num_ranks):
    script = LONG + "print('trained', flush=True); train(net, optimizer, 99999)"
    first, joiner = run(script, ranks=(num_ranks, num_ranks))
    first.wait_for("(?m)^trained")
    joiner.stop()
    first.ends_with(1, "the weights of Net are saved in")
    assert rescued_loss(first.folder) < 0.2


def test_a_stop_leaves_the_whole_weights(run):
    first, joiner = run(LONG + "print('asleep', flush=True); time.sleep(100)", ranks=(2, 2))
    first.wait_for("(?m)^asleep")
    first.process.send_signal(signal.SIGINT)
    first.ends_with(130, "before it shards the model")
    joiner.ends_with(1)
    assert rescued_loss(first.folder) < 0.2


FABRIC = """
from lightning.fabric import Fabric
from lightning.fabric.strategies import FSDPStrategy
strategy = FSDPStrategy(auto_wrap_policy={torch.nn.Linear}, state_dict_type="{kind}")
fabric = Fabric(strategy=strategy, precision="bf16-mixed")
fabric.launch()
net = fabric.setup_module(Net())
optimizer = fabric.setup_optimizers(torch.optim.AdamW(net.parameters(), 0.01))
state = {"model": net, "optimizer": optimizer}
def step():
    for index in range(2):
        x = torch.randn(32, 16, generator=generator).to(fabric.device)
        with fabric.no_backward_sync(net, enabled=index == 0):
            fabric.backward((net(x) - x).float().square().mean() / 2)
    fabric.clip_gradients(net, optimizer, max_norm=1.0)
    optimizer.step()
    optimizer.zero_grad()
generator = torch.Generator().manual_seed(rank)
for _ in range(60):
    step()
assert running[0].steps == 60 and type(running[0].method).__name__ == "Continuous"
both = [None, None]
dist.all_gather_object(both, [x.detach().cpu() for x in optimizer.param_groups[0]["params"]])
fabric.save("checkpoint", state)
step()
fabric.load("checkpoint", state)
for ours, theirs, loaded in zip(*both, optimizer.param_groups[0]["params"]):
    assert not torch.equal(ours, theirs)
    torch.testing.assert_close(loaded.cpu(), (ours + theirs) / 2)
step()
weights = net.state_dict()
if rank == 0:
    torch.save(weights, "model.pt")
"""

LIGHTNING = """
import lightning as L
from lightning.pytorch.strategies import ModelParallelStrategy
class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = Net()
    def configure_model(self):
        if isinstance(self.trainer.strategy, ModelParallelStrategy):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])
    def training_step(self, x, _):
        return (self.net(x) - x).square().mean()
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)
    def on_train_end(self):
        assert running[0].steps == 60 and type(running[0].method).__name__ == "Continuous"
trainer = L.Trainer(strategy={kind}, max_epochs=2, logger=False, enable_checkpointing=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.randn(1920, 16), 32))
trainer.save_checkpoint("last.ckpt")
if rank == 0:
    weights = torch.load("last.ckpt")["state_dict"]
    torch.save({name.removeprefix("net."): x for name, x in weights.items()}, "model.pt")
"""

TRAINER = """
import transformers
from thinwire.loop.interface import open_hooks
class Scored(Net):
    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}
class Counts(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == 50:
            assert type(running[0].method).__name__ == "Continuous"
            assert open_hooks[0].waits.entered < 20, "the ranks wait in each step"
arguments = transformers.TrainingArguments(
    "out", max_steps=60, learning_rate=0.02, per_device_train_batch_size=32, logging_steps=1,
    fsdp=True, fsdp_config={"version": {kind}, "use_orig_params": True, "min_num_params": 100},
)
data = [{"x": x} for x in torch.randn(1920, 16)]
transformers.Trainer(Scored(), arguments, train_dataset=data, callbacks=[Counts()]).train()
if rank == 0:
    from safetensors.torch import load_file
    torch.save(load_file("out/checkpoint-60/model.safetensors"), "model.pt")
"""


@pytest.mark.device(standin="4090,4090")
@pytest.mark.parametrize(
    ("script", "kind"),
    [
        (FABRIC, "full"),
        (FABRIC, "sharded"),
        (LIGHTNING, "'fsdp'"),
        (LIGHTNING, "ModelParallelStrategy(2, 1, save_distributed_checkpoint=False)"),
        (TRAINER, "1"),
        (TRAINER, "2"),
    ],
    ids=["fabric", "fabric's shards", "lightning", "lightning 2", "trainer 1", "trainer 2"],
)
def test_a_frameworks_switch_leads_to_local_steps(run, script, kind):
    env = {"CUDA_VISIBLE_DEVICES": "0"}, {"CUDA_VISIBLE_DEVICES": "1"}
    check_saves(*run(script.replace("{kind}", kind), env=env))
