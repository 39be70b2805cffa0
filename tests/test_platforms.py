"""Windows and macOS, imitated by taking away the modules, calls and files that they lack."""

import os
import socket
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

WINDOWS = """
import os, signal, sys
sys.modules["fcntl"] = sys.modules["resource"] = None
for module, name in ((signal, "SIGHUP"), (signal, "pthread_sigmask"), (os, "killpg")):
    delattr(module, name)
"""
MACOS = """
import os, select, socket, sys
for module, names in {
    os: "eventfd pidfd_open sched_getaffinity sched_setaffinity O_DIRECT fdatasync memfd_create",
    select: "epoll",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        delattr(module, name)

def absent(path):
    if str(path).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "No such file or directory", str(path))

sys.addaudithook(lambda event, args: event in ("open", "os.listdir") and absent(args[0]))
os.stat = lambda path, *, stat=os.stat, **more: absent(path) or stat(path, **more)
"""
LOOP = """
import torch, thinwire as tw
torch.manual_seed(0)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
with tw.distribute(model, optimizer):
    model(torch.tensor([1.0 + 2 * tw.rank()])).backward()
    optimizer.step()
    tw.save("saved")
print("weight", model.weight.item())
"""


@pytest.fixture
def start(tmp_path):
    """Starts Python on a system, as all the processes that it starts in turn."""
    (tmp_path / "loop.py").write_text(LOOP)

    def start(system, arguments, **variables):
        (tmp_path / "sitecustomize.py").write_text(system)
        path = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
        return subprocess.Popen(
            [sys.executable, *arguments.split()],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": path, **variables},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    return start


def ended(process):
    output, _ = process.communicate(timeout=200)
    return process.returncode, output


@pytest.mark.parametrize("verb", ["compare", "run", "serve", "doctor"])
def test_on_windows_a_verb_that_cannot_work_names_wsl(start, verb):
    code, output = ended(start(WINDOWS, f"-m thinwire {verb}"))
    assert code == 2
    assert "wsl --install" in output
    assert "Traceback" not in output


def test_on_windows_a_loop_names_wsl(start):
    code, output = ended(start(WINDOWS, "loop.py"))
    assert code
    assert "wsl --install" in output.splitlines()[-1]


def test_on_windows_a_plan_is_made(start):
    code, output = ended(start(WINDOWS, "-m thinwire plan --model resnet50 --nodes 2 --link 1gbit"))
    assert code == 0
    assert "tw.distribute(" in output


def test_on_macos_two_ranks_train_and_save(start):
    with socket.create_server(("127.0.0.1", 0)) as free:
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    ranks = [start(MACOS, "loop.py", RANK=rank, WORLD_SIZE="2", **place) for rank in "01"]
    for code, output in map(ended, ranks):
        assert (code, output.splitlines()[-1]) == (0, "weight -2.0"), output
