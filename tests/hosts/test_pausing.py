"""Ctrl-Z and `fg`, sent to a command's process group as a terminal and a shell send them."""

import os
import re
import signal
import time

import psutil
import pytest
from pcs import survivors, with_word

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

RANK = """
import os, signal, subprocess, sys, time
signal.signal(signal.SIGINT, signal.SIG_DFL)
worker = subprocess.Popen(["sleep", "600"], start_new_session=True)
print("training", os.getpid(), worker.pid, flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
worker.kill()
"""


@pytest.fixture
def job(pc):
    def make(name, **options):
        machine = pc(name, **options)
        machine.is_job = True
        return machine

    return make


def await_state(processes, is_stopped):
    until = time.monotonic() + 60
    while any((x.status() == psutil.STATUS_STOPPED) != is_stopped for x in processes):
        assert time.monotonic() < until, [(x, x.status()) for x in processes]
        time.sleep(0.02)


def ctrl_z(machine):
    os.killpg(machine.process.pid, signal.SIGTSTP)
    await_state([psutil.Process(machine.process.pid)], is_stopped=True)


def fg(machine):
    os.killpg(machine.process.pid, signal.SIGCONT)


def training(job, tmp_path, *options, hosts=2, prelude=""):
    """The machines, and all their ranks with a child each. They end at a file named end."""
    first, *others = machines = [job(name, prelude=prelude) for name in "abc"[:hosts]]
    first.write({"t.py": RANK.replace("sys.argv[1]", repr(str(tmp_path / "end")))})
    invitation = first.host(*options, "t.py", hosts=hosts)
    for other in others:
        other.join(invitation)
    numbers = [
        x for machine in machines for x in machine.wait_for(r"training (\d+) (\d+)").groups()
    ]
    return machines, [psutil.Process(int(number)) for number in numbers]


def test_three_hosts_stay_paused_beyond_the_silence_until_all_have_gone_on(job, tmp_path):
    (a, b, c), ranks = training(job, tmp_path, "--silence", 5, hosts=3)
    ctrl_z(b)
    await_state(ranks, is_stopped=True)
    c.wait_for("b paused the run. Type fg there")
    ctrl_z(a)
    fg(b)
    b.wait_for(r"paused the run. Type fg there")
    time.sleep(6)
    assert {rank.status() for rank in ranks} == {psutil.STATUS_STOPPED}
    fg(a)
    await_state(ranks, is_stopped=False)
    (tmp_path / "end").touch()
    for machine in (a, b, c):
        machine.ends_with(0, "the pause is over")
        assert "silent" not in machine.output
    size = len((b.received / "t.py").read_bytes())
    said = re.search(r"files \((\d+) B\) stay in (\S+), .* may delete that folder\n", b.output)
    assert (size <= int(said[1]) < 2 * size, said[2]) == (True, str(b.received))


@pytest.mark.parametrize(
    ("paused", "target", "number", "reason"),
    [
        ("a", "a", signal.SIGTERM, "was stopped by SIGTERM"),  # without the shell's SIGCONT
        ("b", "b", signal.SIGKILL, "the connection to b was closed"),
        ("b", "a", signal.SIGINT, "was stopped by Ctrl-C"),
        ("b", "rank", signal.SIGKILL, "was killed by SIGKILL"),
    ],
)
def test_a_paused_run_that_is_ended_leaves_no_process(
    job, tmp_path, paused, target, number, reason
):
    (a, b), ranks = training(job, tmp_path)
    ctrl_z({"a": a, "b": b}[paused])
    await_state(ranks, is_stopped=True)
    launchers = [psutil.Process(machine.process.pid) for machine in (a, b)]
    processes = [*launchers, *a.descendants(), *b.descendants()]
    {"a": a.process, "b": b.process, "rank": ranks[0]}[target].send_signal(number)
    assert survivors(processes) == []
    (a if target == "b" else b).wait_for(reason)


def test_a_host_whose_system_answers_no_more_during_a_pause_is_lost(job, tmp_path):
    cut = tmp_path / "cut"
    prelude = f"""
import os
from thinwire.hosts import _channel
_channel.is_silent = lambda *_: os.path.exists({str(cut)!r})
"""
    (a, b), ranks = training(job, tmp_path, prelude=prelude)
    ctrl_z(b)
    await_state(ranks, is_stopped=True)
    cut.touch()
    a.ends_with(1, "b has been silent for 90 s")
    assert survivors(ranks) == []


def test_share_pauses_its_joiner_and_goes_on_without_a_paused_one(job, tmp_path):
    a, b = job("a"), job("b")
    a.write({"t.py": f"train(1, until={str(tmp_path / 'end')!r})"})
    b.join(a.share("t.py"))
    a.wait_for("b brings 1")
    script = with_word(b.descendants(), "helper import main")
    assert script
    ctrl_z(a)
    await_state(script, is_stopped=True)
    fg(a)
    await_state(script, is_stopped=False)
    ctrl_z(b)
    await_state(script, is_stopped=True)
    a.wait_for("b is dropped: it is paused")
    (tmp_path / "end").touch()
    a.ends_with(0, "the training is paused on all PCs")
    b.ends_with(0, "You may delete that folder")  # without `fg`, since the run is over


TRAINING = """
import os, sys, time, torch, torch.distributed as dist
model = torch.nn.Linear(4, 1)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
began = time.time() - time.perf_counter()
for step in range(40):
    optimizer.zero_grad(); model(torch.ones(8, 4)).square().mean().backward(); optimizer.step()
    if step == 20:
        print("under way", flush=True)
        while not os.path.exists({end!r}):
            time.sleep(0.02)
print("left out", time.time() - time.perf_counter() - began)
"""


def test_real_ranks_leave_a_pause_out_of_their_clocks(job, tmp_path):
    a, b = job("a", torch=True), job("b", torch=True)
    a.write({"t.py": TRAINING.format(end=str(tmp_path / "end"))})
    b.join(a.host("--method", "ssgd", "t.py"))
    a.wait_for("under way")
    b.wait_for("under way")
    ctrl_z(a)
    b.wait_for("paused the run")
    time.sleep(2)
    fg(a)
    (tmp_path / "end").touch()
    for machine in (a, b):
        machine.ends_with(0)
        assert float(machine.wait_for(r"left out (\S+)")[1]) > 1.9
