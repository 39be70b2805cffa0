"""A joiner saves its weights when the first host's are lost, and only then."""

import os
import re
import signal

import pytest
import torch

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

TRAINS = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
def main():
    net = torch.nn.Linear(8, 1, bias=False)
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.2)
    for step in range(100_000):
        optimizer.zero_grad()
        x = torch.randn(32, 8)
        (model(x) - 3 * x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        time.sleep(0.01)
        if step == 60:
            print("training", os.getpid(), flush=True)
main()
"""


def training(pc, script, *options, torch=False):
    a, b = pc("a", torch=torch), pc("b", torch=torch)
    a.write({"t.py": script})
    b.join(a.host(*options, "t.py"))
    for machine in (a, b):
        machine.rank = int(machine.wait_for(r"training (\d+)")[1])
    return a, b


@pytest.mark.parametrize(("victim", "method"), [("launcher", "continuous"), ("rank", "ssgd")])
def test_a_joiner_saves_trained_weights_that_outlast_its_next_join(pc, victim, method):
    a, b = training(pc, TRAINS, "--method", method, torch=True)
    os.kill(a.rank if victim == "rank" else a.process.pid, signal.SIGKILL)
    b.ends_with(1, "copy them to the script's folder on the next run's first host")
    (file,) = b.folder.glob("rescued-*.pt")
    assert f"are saved in {file}" in b.output
    assert "Traceback" not in b.output
    a.write({"t.py": "print('again')"})
    b.join(a.host("t.py")).wait_for("(?m)^again")
    assert (torch.load(file, weights_only=True)["weight"] - 3).abs().max() < 0.3


ANSWERS = """
import os, time
from thinwire.run._unedited._mailbox import Mailbox
mailbox = Mailbox.of_rank()
mailbox.started.write()
if mailbox.rank == 0:
    mailbox.go_on.write()
print("training", os.getpid(), flush=True)
while not (mailbox.rescue.read() or os.path.exists("fail")):
    for file in mailbox.all_lost():
        print("lost", file.read()[0], flush=True)
        file.remove()
    time.sleep(0.05)
if mailbox.rescue.read():
    print("asked to save in", mailbox.rescue.read()[0], flush=True)
raise SystemExit(3)
"""
"""Plays a rank, without torch."""


def test_a_silent_first_host_counts_as_lost(pc):
    a, b = training(pc, ANSWERS, "--silence", 2)
    a.process.send_signal(signal.SIGSTOP)
    b.ends_with(1, f"asked to save in {b.folder}\n")


def test_a_script_that_gives_up_on_the_first_host_has_nothing_rescued(pc):
    a, b = training(pc, ANSWERS)
    a.write({"fail": ""})
    b.ends_with(1, "ended with exit code 3")
    assert not re.search("asked to save|weights are saved", b.output)


HANGS_UP = """
import socket
from thinwire.hosts._channel import Channel
Channel.end = lambda channel, *_, **__: channel.socket.shutdown(socket.SHUT_RDWR)
"""
"""The first host's last word never arrives, as when the joiner has slept for long."""


@pytest.mark.parametrize("is_told", [True, False])
def test_a_dropped_joiner_saves_nothing_and_learns_how_to_take_part_again(pc, is_told):
    a, b = pc("a", prelude="" if is_told else HANGS_UP), pc("b")
    a.write({"t.py": ANSWERS})
    b.join(a.host("--silence", 3, "t.py")).wait_for("training")
    a.wait_for("training")
    b.process.send_signal(signal.SIGSTOP)
    a.wait_for("lost b")
    b.process.send_signal(signal.SIGCONT)
    b.ends_with(1, "resumes from its checkpoint, and join with the new invitation")
    assert "without this machine" in b.output
    assert "asked to save" not in b.output
