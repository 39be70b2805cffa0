"""Without `--method`, a script that works under torchrun works here, and no restart loses work."""

import re
import signal

import pytest
import torch

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

COMMON = """
import os, sys, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from thinwire.loop.core._timing import StepTimer
from thinwire.run._unedited.restarts import restart
restart._FIRST_SECONDS = 600.0  # on a busy machine
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.busy = 0.0  # in a variable of the script, it would be a number that grows with the batch
torch.manual_seed(0)
net = torch.nn.Linear(16, 16)
def step(model, optimizer, x):
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    torch.busy += len(x) * (1, 3)[rank]
    optimizer.step()
"""

DDP = """
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
"""

UNEVEN = """
StepTimer._busy = lambda _: torch.busy
data = TensorDataset(torch.randn(2560, 16))
loader = DataLoader(data, 32, sampler=DistributedSampler(data))
"""


@pytest.fixture
def run(pc):
    first, joiner = pc("first", torch=True), pc("joiner", torch=True)

    def start(script, *options):
        first.write({"train.py": COMMON + script})
        joiner.join(first.host(*options, "train.py"))
        return first, joiner

    start.first = first
    return start


SHARDED = """
from torch.distributed.fsdp import fully_shard
import copy
net = torch.nn.Sequential(net, torch.nn.Linear(16, 16))
whole, mesh = copy.deepcopy(net), dist.init_device_mesh("cpu", (2,))
for module in (*net, net):
    fully_shard(module, mesh=mesh)
optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in (net, whole)]
batches = torch.randn(15, 8, 16)
for x in batches:
    step(net, optimizers[0], x[rank::2])
for x in batches:
    step(whole, optimizers[1], x)
torch.testing.assert_close(net[0].weight.full_tensor(), whole[0].weight)
"""


def test_a_sharded_model_trains_as_under_torchrun(run):
    first, joiner = run(SHARDED)
    first.ends_with(0, "the script shards its model, so it trains as under torchrun")
    joiner.ends_with(0)
    assert "starts again" not in first.output


def test_a_stopped_sharded_model_is_not_said_to_be_saved(run):
    first, joiner = run(SHARDED + "print('asleep', flush=True); time.sleep(100)")
    first.wait_for("(?m)^asleep")
    first.process.send_signal(signal.SIGINT)
    first.ends_with(130)
    joiner.ends_with(1)
    assert "are saved" not in first.output + joiner.output
    assert not list(first.folder.glob("rescued-*"))


COMPARES = """
for number in range(1, 31):
    step(model, optimizer, torch.randn(8, 16) + rank)
    if number == {saves_at} and rank == 0:
        torch.save(net.state_dict(), "snapshot.pt")
    if number == 20:
        dist.all_reduce(torch.ones(1))
        from thinwire.loop.interface import open_hooks
        assert not (open_hooks and rank == {failing}), "the ranks differ"
dist.barrier()
print("rank", rank, "has finished")
"""


def test_a_script_that_fails_early_under_the_method_starts_once_more_without_one(run):
    first, joiner = run(DDP + COMPARES.format(saves_at=1, failing=1))
    for rank, host in enumerate((first, joiner)):
        host.ends_with(0, f"rank {rank} has finished")
        (line,) = re.findall(".*starts again.*", host.output)
        assert re.search(r"as under torchrun: rank 1 .*the ranks differ, at train.py:\d+", line)
        assert "Traceback" not in host.output


STARTS_CHILD = """
import subprocess, sys
sys.exit(subprocess.run([sys.executable, "child.py"]).returncode)
"""


def test_a_child_that_fails_early_under_the_method_starts_once_more_too(pc):
    """As that of `swift sft` or `accelerate launch`."""
    first, joiner = pc("first", torch=True), pc("joiner", torch=True)
    child = COMMON + DDP + COMPARES.format(saves_at=1, failing=1)
    first.write({"train.py": STARTS_CHILD, "child.py": child})
    joiner.join(first.host("train.py"))
    for rank, host in enumerate((first, joiner)):
        host.ends_with(0, f"rank {rank} has finished")
        assert host.output.count("starts again") == 1


def test_a_bug_of_the_script_fails_twice_and_no_more(run):
    first, joiner = run(DDP + "step(model, optimizer, torch.ones(2, 16)); assert rank, 'a bug'")
    first.ends_with(1, "It ran without a method")
    joiner.ends_with(1)
    assert first.output.count("starts again") == 1


@pytest.mark.parametrize("failing", [0, 1])
def test_a_late_failure_keeps_the_weights_and_names_exact_gradients(run, failing):
    script = DDP + COMPARES.format(saves_at=10, failing=failing)
    first, joiner = run(script, "--require-all", "--method", "localsgd:every=7")
    for host in (first, joiner):
        host.ends_with(1, "If the script needs them equal, as to compare them, start it with")
    (file,) = first.folder.glob("rescued-*.pt")
    assert torch.load(file).keys() == {"weight", "bias"}


def test_no_rank_starts_again_after_another_has_saved(run):
    first, _ = run(DDP + COMPARES.format(saves_at=10, failing=1), "--require-all")
    first.ends_with(1, "are saved in")
    assert "starts again" not in first.output
    assert (first.folder / "snapshot.pt").exists()


GATHERS = """
for epoch in range(2):
    torch.seen = []  # as in a library, where the check of totals doesn't look
    for (x,) in loader:
        step(model, optimizer, x)
        dist.all_reduce(torch.ones(1))
        torch.seen.append(x[:, 0])
    parts = [torch.empty_like(torch.cat(torch.seen)) for _ in range(2)]
    dist.all_gather(parts, torch.cat(torch.seen))
    print("epoch", epoch, "has", len(torch.cat(parts)))
"""


def test_an_epochs_gather_after_the_trial_starts_again_with_equal_batches(run):
    first, joiner = run(DDP + UNEVEN + GATHERS)
    first.ends_with(0, "epoch 1 has 2560")
    joiner.ends_with(0, "starts again with equal ones")


ROTATES = """
saved = torch.load("last.pt") if os.path.exists("last.pt") else {"step": 0}
print("rank", rank, "begins at", saved["step"])
dist.barrier()
for number, (x,) in enumerate(loader, saved["step"]):
    step(model, optimizer, x.view(32, 16))
    if rank == 0 and number % 20 == 0:
        os.replace("last.pt", "previous.pt")
        torch.save({"model": net.state_dict(), "step": number + 1}, "last.pt")
    dist.all_reduce(torch.ones(1))
"""


def test_the_second_start_resumes_where_the_first_did(run):
    torch.save({"step": 5000}, run.first.folder / "last.pt")
    first, joiner = run(DDP + UNEVEN + ROTATES)
    for host in (first, joiner):
        host.ends_with(0, "starts again")
        assert re.findall(r"begins at (\d+)", host.output) == ["5000", "5000"]
    assert torch.load(first.folder / "last.pt")["step"] == 5021
    assert not list(first.folder.glob(".set-aside/originals-*"))
