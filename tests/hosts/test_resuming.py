"""Real ranks on hosts without a common disk find their data, resume, and read the best model."""

import importlib.util
import re

import pytest
import torch

from thinwire.run._unedited.start._resuming import Load, Outcome, different_starts

needs_accelerate = pytest.mark.skipif(
    not importlib.util.find_spec("accelerate"), reason="needs accelerate"
)


def with_ranks(test):
    return pytest.mark.slow(pytest.mark.distributed(test))


DDP = """
import glob, os, sys, torch, torch.distributed as dist
from pathlib import Path
sys.path.append("..")
from model.sizes import WIDTH

dist.init_process_group("gloo")
data = torch.stack([torch.tensor([float(x.read_text())]) for x in Path("clips").glob("*.txt")])
net = torch.nn.Linear(WIDTH, 1)
start = 0
if found := glob.glob("trial/*.pth"):
    state = torch.load(max(found))
    net.load_state_dict(state["net"])
    start = state["epoch"] + 1
print("begins at", start)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
for epoch in range(start, int(sys.argv[1])):
    optimizer.zero_grad()
    (model(data) - 3).square().mean().backward()
    optimizer.step()
    if dist.get_rank() == 0:
        os.makedirs("trial", exist_ok=True)
        state = {"net": net.state_dict(), "epoch": epoch, "too large to go unasked": "0" * 10**6}
        torch.save(state, f"trial/{epoch}.pth")
        torch.save(torch.tensor(epoch), "best.pt")
    dist.barrier()
if os.path.exists("best.pt"):
    best = torch.load("best.pt")
    dist.all_reduce(best)
    print("best", best.item() / 2)
dist.destroy_process_group()
"""
PROJECT = {"t.py": DDP, "../model/sizes.py": "WIDTH = 1", "clips/1.txt": "1", "clips/2.txt": "0"}

ACCELERATE = """
import os, sys, torch
from accelerate import Accelerator

steps, dies = map(int, sys.argv[1:3])
accelerator = Accelerator(cpu=True)
net = torch.nn.Linear(4, 4)
model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters(), 0.01))
os.makedirs("out", exist_ok=True)
start = max((int(name.split("-")[1]) for name in os.listdir("out")), default=0)
if start:
    accelerator.load_state(f"out/checkpoint-{start}")
elif os.path.exists("state/step"):
    accelerator.load_state("state")
    start = int(open("state/step").read())
print("begins at", start)
for step in range(start + 1, steps + 1):
    if step == dies and accelerator.process_index:
        os._exit(9)
    optimizer.zero_grad()
    accelerator.backward(model(torch.randn(8, 4)).square().mean())
    optimizer.step()
    if step % 10 == 0:
        accelerator.save_state("state" if dies else f"out/checkpoint-{step}")
        if dies and accelerator.is_main_process:
            print(step, file=open("state/step", "w"))
accelerator.end_training()
"""


def both_fail_with(pattern, *machines):
    for machine in machines:
        assert machine.process.wait(600) != 0
        assert re.search(pattern, machine.output.splitlines()[-1]), machine.output


def both_begin_at(step, *machines):
    for machine in machines:
        machine.ends_with(0, f"begins at {step}\n")


@with_ranks
def test_a_ddp_script_gets_its_data_its_newest_checkpoint_and_the_best_model(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write(PROJECT)
    for start, end in (0, 3), (3, 5):
        b.join(a.host("--method", "ssgd", "t.py", end))
        both_begin_at(start, a, b)
        assert f"best {end - 1}.0" in a.output
    assert [path.name for path in b.received.glob("work/trial/*")] == ["2.pth"]
    b.write(PROJECT)
    b.join(a.host("--no-send", "t.py", 7), "t.py", 7)
    both_fail_with("trial/4.pth and has epoch = 5, but rank 1 has epoch = 0.*don't get trial", a, b)


@with_ranks
def test_a_joiners_failure_names_the_folder_that_it_lacks(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    # Rank 0 doesn't read that folder, so nothing speaks for sending it.
    script = DDP.replace(
        'Path("clips")', '(Path("spilc"[::-1]) if dist.get_rank() else Path("own"))'
    )
    a.write(PROJECT | {"t.py": script, "own/1.txt": "1"})
    b.join(a.host("t.py", 3))
    both_fail_with("current work/clips.*start the run with --send clips$", a, b)


BROADCASTS = """
import os, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
net = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
start = [0]
if dist.get_rank() == 0 and os.path.exists("last.pt"):
    start[0], weights, state = torch.load("last.pt")
    net.load_state_dict(weights)
    optimizer.load_state_dict(state)
dist.broadcast_object_list(start)
print("begins at", start[0])
model = torch.nn.parallel.DistributedDataParallel(net)
for step in range(start[0], start[0] + 4):
    optimizer.zero_grad()
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
if dist.get_rank() == 0:
    torch.save((step + 1, net.state_dict(), optimizer.state_dict()), "last.pt")
dist.destroy_process_group()
"""


@with_ranks
def test_rank_0_alone_may_load_a_checkpoint_and_broadcast_it(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": BROADCASTS})
    for start in (0, 4):
        b.join(a.host("--method", "localsgd:every=2", "t.py"))
        both_begin_at(start, a, b)
    assert "so the method starts anew" in a.output


@with_ranks
@needs_accelerate
def test_accelerate_resumes_from_the_newest_checkpoint_or_says_why_not(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": ACCELERATE})
    for start, end in (0, 20), (20, 30):
        b.join(a.host("--method", "continuous", "t.py", end, 0))
        both_begin_at(start, a, b)
    assert "restarts from the loaded weights" not in a.output
    assert not (b.received / "out/checkpoint-10/optimizer.bin").exists()
    b.write({"t.py": ACCELERATE})
    b.join(a.host("t.py", 40, 0), "t.py", 40, 0)
    both_fail_with("rank 0 resumes from out/checkpoint-30, and rank 1 has gone on", a, b)


@with_ranks
@needs_accelerate
def test_accelerate_resumes_on_all_hosts_after_a_lost_joiner(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": ACCELERATE})
    b.join(a.host("--method", "continuous", "t.py", 30, 15))
    a.ends_with(0)
    assert (b.received / "state/thinwire_1.pt").exists()
    b.join(a.host("--method", "continuous", "t.py", 40, 99))
    both_begin_at(30, a, b)
    assert (a.folder / "state/step").read_text() == "40\n"
    assert torch.load(a.folder / "state/thinwire_0.pt")["part"]["state"][0]["steps"] == 40


NEW, OLD = Load("last.pt", (("step", 80),)), Load("last.pt", (("step", 40),))


@pytest.mark.parametrize(
    ("loads", "outcomes", "text"),
    [
        ([[NEW], []], [(True, {}), (False, {})], "the optimizer of rank 1 starts anew"),
        ([[NEW], [OLD]], [(True, {"step": 80}), (True, {"step": 40})], "rank 1 has step = 40"),
        ([[], [OLD]], [(False, {"epoch": 0}), (False, {"epoch": 1})], "rank 0 has epoch = 0"),
        # Rank 0 loads weights for DDP to broadcast, or broadcasts the whole checkpoint itself.
        ([[NEW], []], [(False, {"epoch": 0}), (False, {"epoch": 0})], ""),
        ([[NEW], []], [(True, {"step": 80}), (True, {"step": 80})], ""),
        # Each rank has its own shard, and counts in strides.
        ([[Load("0.pt")], [Load("1.pt")]], [(False, {"step": 0}), (False, {"step": 1})], ""),
    ],
)
def test_ranks_are_judged_by_where_they_begin_and_not_by_what_they_load(loads, outcomes, text):
    difference = different_starts(loads, [Outcome(*outcome) for outcome in outcomes])
    assert (bool(difference), difference.endswith(text)) == (bool(text), True)
