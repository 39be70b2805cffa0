"""Only `_base.system` knows the operating system; and Windows and macOS, imitated on Linux.

Windows' own Python runs under `make test-windows`. Wine doesn't have all of its rules on open
files, so those are imitated here.
"""

import ast
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from thinwire._base.system import files, kind
from thinwire._base.system.sockets import keep_alive
from thinwire.errors import InputError

ROOT = Path(__file__).parents[1] / "src/thinwire"
PLATFORM_TESTS = re.compile(
    r"sys\.(platform|getwindowsversion)|os\.(name|uname)|platform\.(system|uname|mac_ver|win32_ver)"
    r"|psutil\.(WINDOWS|POSIX|LINUX|MACOS)|(.*\.)?kind\.(WINDOWS|MACOS|LINUX)"
)
NOT_EVERYWHERE = re.compile(
    r"(fcntl|resource|termios|pty|pwd|msvcrt|winreg)(\..+)?|select\.(e?poll|POLL.+)"
    r"|os\.(fork|replace|killpg|setsid|pwrite|sysconf|statvfs|getloadavg|get[eu]+id|register_at_fork|O_CLOEXEC)"
    r"|signal\.(SIG(HUP|KILL|STOP|ALRM|USR.|PIPE|QUIT|BREAK)|pthread_.+|alarm|setitimer)"
    r"|socket\.(SO_REUSEADDR|AF_UNIX)|tempfile\.NamedTemporaryFile"
)
REFUSED_ON_WINDOWS = (
    *(
        "run/_simulated/guest.py",
        "run/_simulated/_processes.py",
        "wire/virtual/clock_server.py",
    ),  # simulated scripts
    "run/_ssh/launch.py",
)
SENT_AS_TEXT = "run/_ssh/_supervisor.py"
"""It runs on a host of `launch --ssh` before thinwire is known to be there."""

WINDOWS = """
import os, select, socket, sys
import psutil
from thinwire._base.system import kind
kind.WINDOWS, kind.LINUX = True, False
import signal
signal.SIGBREAK = signal.SIGTERM
for module, names in {
    os: "eventfd pread pwrite O_DIRECT sched_yield sched_getaffinity getloadavg",
    select: "epoll poll",
}.items():
    for name in names.split():
        delattr(module, name)
socket.socket.sendmsg = socket.socket.recvmsg_into = None

def in_use(path):
    path = os.path.realpath(path)
    own = psutil.Process()
    held = [file.path for file in (*own.open_files(), *own.memory_maps())]
    return any(name == path or name.startswith(path + "/") for name in held)

def refuse_open_files(event, args):
    paths = {"os.rename": args[:2], "os.remove": args[:1], "shutil.rmtree": args[:1]}.get(event, ())
    if held := [path for path in paths if in_use(path)]:
        print("IN USE:", event, *held, file=sys.stderr)
        raise PermissionError(13, "used by another process", held[0])

sys.addaudithook(refuse_open_files)
"""
MACOS = """
import os, select, socket, sys
for module, names in {
    os: "eventfd pidfd_open sched_getaffinity sched_setaffinity O_DIRECT fdatasync memfd_create",
    select: "epoll",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        vars(module).pop(name, None)  # some builds for Linux lack it too

def absent(path):
    if str(path).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "No such file or directory", str(path))

sys.addaudithook(lambda event, args: event in ("open", "os.listdir") and absent(args[0]))
os.stat = lambda path, *, stat=os.stat, **more: absent(path) or stat(path, **more)
"""
LOOP = """
import torch, thinwire as tw
model = torch.nn.Sequential(torch.nn.Linear(1, 100_000, bias=False), torch.nn.Linear(1, 1))
torch.nn.init.zeros_(model[0].weight)
model[1].requires_grad_(False).weight.fill_(5)
optimizer = torch.optim.SGD(model[0].parameters(), lr=1)
for _ in range(2):
    with tw.distribute(model, optimizer):
        tw.load("saved")
        for _ in range(2):
            optimizer.zero_grad()
            model[0](torch.tensor([1.0 + 2 * tw.rank()])).sum().backward()
            optimizer.step()
            tw.save("saved")
    weight = model[0].weight.unique().item()
    torch.nn.init.zeros_(model[0].weight)  # only the checkpoint brings it back
print("weight", weight)
"""


def sources():
    for path in sorted(ROOT.rglob("*.py")):
        name = path.relative_to(ROOT).as_posix()
        if name != SENT_AS_TEXT:
            yield name, list(ast.walk(ast.parse(path.read_text("utf-8"))))


def dotted(node):
    """`a.b` for a name's attribute, and `.b` for that of anything else."""
    if isinstance(node, ast.Attribute):
        return f"{getattr(node.value, 'id', '')}.{node.attr}"
    return getattr(node, "id", "")


def names_used(nodes):
    """Each imported name, and each attribute of one."""
    imported = set()
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            module = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {alias.asname or alias.name for alias in node.names}
            yield from ((node.lineno, module + alias.name) for alias in node.names)
    for node in nodes:
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in imported:
            yield node.lineno, dotted(node)


def knows_the_system(name, nodes):
    # `Path.replace` has one argument. It gives up when a virus scanner looks at the file.
    calls = [node for node in nodes if isinstance(node, ast.Call) and len(node.args) == 1]
    hasty = [call for call in calls if getattr(call.func, "attr", "") == "replace"]
    hasty = [call for call in hasty if not call.keywords]
    return [f"{name}:{call.lineno}: use system.files.replace" for call in hasty] + [
        f"{name}:{line}: {used}"
        for line, used in names_used(nodes)
        if PLATFORM_TESTS.fullmatch(used)
        or (NOT_EVERYWHERE.fullmatch(used) and name not in REFUSED_ON_WINDOWS)
    ]


def lacks_encoding(call):
    """Whether a call reads or writes text in the encoding of the locale."""
    function = dotted(call.func)
    keywords = {keyword.arg: keyword.value for keyword in call.keywords}
    if "encoding" in keywords:
        return False
    if function.endswith((".read_text", ".write_text")):
        return len(call.args) == function.endswith(".write_text")
    if function.startswith("subprocess."):
        return "text" in keywords
    if function in ("open", "os.fdopen"):
        mode = (*call.args[1:], keywords.get("mode", ast.Constant("r")))[0]
        return isinstance(mode, ast.Constant) and "b" not in mode.value
    mode = repr(call.args[0].value) if call.args and isinstance(call.args[0], ast.Constant) else ""
    return function.endswith(".open") and bool(re.fullmatch(r"'[rwax]t?\+?'", mode))


@pytest.mark.slow
def test_one_package_knows_the_system_and_all_text_names_its_encoding():
    problems = []
    for name, nodes in sources():
        if not name.startswith("_base/system/"):
            problems += knows_the_system(name, nodes)
        calls = [node for node in nodes if isinstance(node, ast.Call)]
        problems += [f"{name}:{call.lineno}: no encoding" for call in calls if lacks_encoding(call)]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    "code",
    [
        "import sys; sys.platform == 'linux'",
        "from os import name",
        "import fcntl",
        "partial.replace(path)",
        "import signal; signal.SIGKILL",
        "from thinwire._base.system import kind; kind.WINDOWS",
        "from thinwire._base.system.kind import MACOS",
    ],
)
def test_knowledge_of_the_system_is_found(code):
    assert knows_the_system("a.py", list(ast.walk(ast.parse(code))))


@pytest.mark.parametrize(
    "code", ["p.read_text()", "p.write_text(t)", "open(p)", "p.open('a')", "open(p, mode='w')"]
)
def test_a_missing_encoding_is_found(code):
    assert lacks_encoding(ast.parse(code).body[0].value)


@pytest.mark.parametrize(("refusals", "patience"), [(2, 60), (2, -1)])
def test_on_windows_a_held_file_is_replaced_once_it_is_free(
    tmp_path, monkeypatch, refusals, patience
):
    outcomes = iter([PermissionError] * refusals)
    (new := tmp_path / "new").write_bytes(b"new")

    def replace(source, target):
        for error in outcomes:
            raise error
        os.rename(source, target)

    monkeypatch.setattr(kind, "WINDOWS", True)
    monkeypatch.setattr(os, "replace", replace)
    monkeypatch.setattr(files, "PATIENCE", patience)
    if patience > 0:
        assert files.replace(new, tmp_path / "old").read_bytes() == b"new"
    else:
        with pytest.raises(PermissionError, match="another program has it open"):
            files.replace(new, tmp_path / "old")


@pytest.mark.parametrize(
    "words", ["launch hosts.toml a.py", "energy restore", "simulate office a.py", "compare a.py"]
)
def test_on_windows_a_verb_that_cannot_work_says_so_in_one_line(words, tmp_path, monkeypatch):
    from thinwire.cli.main import app

    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.py").touch()
    monkeypatch.setattr(kind, "WINDOWS", True)
    with pytest.raises(InputError, match=r"^.* doesn't run on Windows: .*wsl --install\)$"):
        app(words.split(), standalone_mode=False)
    assert os.listdir(tmp_path) == ["a.py"]


@pytest.mark.parametrize("seconds", [15, 90, 3600])
def test_an_idle_connection_lasts_for_the_allowed_silence(seconds):
    with socket.socket() as sock:
        keep_alive(sock, seconds)
        options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
        idle, interval, count = (sock.getsockopt(socket.IPPROTO_TCP, o) for o in options)
    assert 0.85 * seconds <= idle + interval * count <= seconds


@pytest.fixture
def start(tmp_path):
    """Starts Python on a system, as all the processes that it starts in turn."""
    (tmp_path / "loop.py").write_text(LOOP)

    def start(system, arguments, **variables):
        site = Path(tempfile.mkdtemp(dir=tmp_path))
        (site / "sitecustomize.py").write_text(system)
        path = os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])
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
    output, _ = process.communicate(timeout=400)
    return process.returncode, output


@pytest.mark.slow
def test_a_rank_on_windows_and_one_on_macos_train_save_and_load(start):
    with socket.create_server(("127.0.0.1", 0)) as free:
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    ranks = [
        start(system, "loop.py", RANK=str(rank), WORLD_SIZE="2", **place)
        for rank, system in enumerate([WINDOWS, MACOS])
    ]
    while not any(codes := [rank.poll() for rank in ranks]) and None in codes:
        time.sleep(0.1)  # the ranks have deadlines of their own
    for rank in ranks:
        rank.kill()
    for code, output in sorted(map(ended, ranks), reverse=True):
        assert code == 0, output
        assert "weight -8.0\n" in output
        assert "IN USE" not in output
