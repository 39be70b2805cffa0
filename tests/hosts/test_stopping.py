"""However a run of `run --hosts` is stopped, the work is kept and the right host is named."""

import contextlib
import re
import signal
import subprocess

import pytest
import torch
from pcs import survivors

from thinwire.run._unedited import _disk

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SCRIPT = """
import os, signal, sys, time, torch, torch.distributed as dist
from thinwire.run._unedited.lost_hosts import _stopping

def save(*_):
    time.sleep(float(os.environ.get("SAVING", 0.5)))
    torch.save(net.state_dict(), "own.pt")
    sys.exit()

habit, rank = sys.argv[1], int(os.environ["RANK"])
if habit == "has a handler":
    signal.signal(signal.SIGTERM, save)
if habit == "ignores":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    _stopping.TIME_TO_SAVE = 0.1
dist.init_process_group("gloo")
net = torch.nn.Linear(64, 64)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(net.parameters(), 0.01)
try:
    for step in range(100_000):
        optimizer.zero_grad()
        model(torch.randn(4, 64)).square().mean().backward()
        optimizer.step()
        time.sleep(0.01)
        if step == 20 and habit == "fills the disk" and rank == 0:
            os.system("head -c 9000000 /dev/zero > filler")
            save()
        if step == 20 and habit == "has no handler":
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if step == 20:
            print("training", flush=True)
except KeyboardInterrupt:
    if habit == "catches":
        save()
    torch.save({"step": torch.tensor(step)}, "step.bin")
    raise
"""


def training(pc, habit, method, env=None):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": SCRIPT})
    b.join(a.host("--method", method, "t.py", habit, env=env))
    return a, b


@pytest.mark.parametrize(
    ("habit", "number", "method", "kept"),
    [
        ("catches", signal.SIGINT, "ashl", "own"),
        ("has a handler", signal.SIGTERM, "diloco", "own"),
        ("saves no weights", signal.SIGINT, "continuous", "rescued"),
        ("has no handler", signal.SIGTERM, "ssgd", "rescued"),
    ],
)
def test_a_stopped_script_saves_or_its_weights_are_rescued(pc, habit, number, method, kept):
    # Ranks used to be killed after 5 s.
    a, b = training(pc, habit, method, env={"SAVING": "6"} if habit == "has a handler" else None)
    for machine in (a, b):
        machine.wait_for("(?m)^training")
    processes = [*a.descendants(), *b.descendants()]
    a.process.send_signal(number)
    a.ends_with(130)
    b.ends_with(1, "was stopped by")
    (file,) = a.folder.glob("*.pt")
    assert file.name.startswith(kept), a.output
    assert torch.load(file)["weight"].shape == (64, 64)
    assert re.search(f"the weights are saved on .*, in {re.escape(str(file))}", b.output), b.output
    assert not list(b.folder.rglob("rescued-*"))
    assert (b.received / "own.pt").exists() == (kept == "own")
    assert "Traceback" not in a.output + b.output
    assert survivors(processes) == []


def test_a_child_that_trains_has_time_to_save_after_ctrl_c(pc):
    """`swift sft` starts its training by `subprocess.run`, which soon kills it."""
    a, b = pc("a", torch=True), pc("b", torch=True)
    parent = "import subprocess, sys; subprocess.run([sys.executable, 't.py', 'catches'])"
    a.write({"t.py": SCRIPT, "parent.py": parent})
    b.join(a.host("parent.py", env={"SAVING": "2"}))
    a.wait_for("(?m)^training")
    a.process.send_signal(signal.SIGINT)
    a.ends_with(130)
    assert torch.load(a.folder / "own.pt")["weight"].shape == (64, 64)


def test_the_weights_of_a_script_that_trains_on_are_rescued_and_ctrl_c_ends_it(pc):
    a, b = training(pc, "ignores", "ashl")
    a.wait_for("(?m)^training")
    a.process.terminate()
    a.wait_for("the script has not saved since, so the weights of Linear are saved")
    a.process.send_signal(signal.SIGINT)
    a.ends_with(130)
    b.ends_with(1, "was stopped by SIGTERM")
    assert len(list(a.folder.glob("rescued-*.pt"))) == 1


@contextlib.contextmanager
def small_disk(folder):
    command = ["mount", "-t", "tmpfs", "-o", "size=6m", "small", folder]
    try:
        subprocess.run(command, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs the right to mount a file system")
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.survives("No space left on device")
def test_a_full_disk_is_named_with_its_host_and_the_weights_go_to_another(pc, tmp_path):
    a, b = pc("a", torch=True), pc("b", torch=True)
    with small_disk(a.folder):
        a.write({"t.py": SCRIPT, ".tmp/keep": ""})
        env = {"TMPDIR": str(a.folder / ".tmp")}
        b.join(a.host("--method", "ashl", "t.py", "fills the disk", env=env))
        for machine in (a, b):
            machine.ends_with(1)
            last = machine.output.splitlines()[-1]
            assert last.startswith("error: rank 0 on")
            assert last.endswith(f"The disk of {a.folder} is full")
        assert not list(a.folder.glob("rescued*"))
        (file,) = a.home.glob("rescued-*.pt")
        assert torch.load(file)["weight"].shape == (64, 64)

        # A script's checkpoints may lie on another disk than its folder.
        with pytest.raises(RuntimeError) as caught:
            torch.save(torch.ones(9000), a.folder / "model.pt")
        assert _disk.full_disk_behind(caught.value) == f"The disk of {a.folder} is full"
        assert _disk.full_disk([tmp_path, "/proc", "no such\0file"]) == ""


def test_a_killed_rank_leaves_no_folder(pc, tmp_path):
    a = pc("a", torch=True)
    a.write({"t.py": "import os; os.kill(os.getpid(), 9)"})
    (temporary := tmp_path / "tmp").mkdir()
    a.start("run", "--hosts", 1, "--processes", 1, "t.py", env={"TMPDIR": str(temporary)})
    a.ends_with(1, "was killed by SIGKILL")
    assert [*temporary.glob("thinwire*"), *a.folder.glob("runs/*")] == []
