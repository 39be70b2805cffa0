"""What `_base.system` promises, on whichever system runs this. `make test-windows` runs it too."""

import json
import mmap
import subprocess
import sys
import time

import psutil
import pytest

from thinwire._base.system import memory, names
from thinwire._base.system.kind import LINUX, WINDOWS
from thinwire._base.system.processes import ProcessTree, end_trees, files_in_use, is_running
from thinwire._base.system.shell import command_line, quote

FAMILY = """
import os, signal, subprocess, sys, time
for name in ("SIGTERM", "SIGBREAK"):
    if hasattr(signal, name):
        signal.signal(getattr(signal, name), {handler})
sleep = [sys.executable, "-c", "import time; time.sleep(600)"]
children = [subprocess.Popen(sleep, start_new_session=own) for own in (False, True)]
print(os.getpid(), *(child.pid for child in children), flush=True)
time.sleep(600)
"""
LAUNCHER = """
import sys
from thinwire._base.system.processes import ProcessTree
ProcessTree([sys.executable, "-c", sys.argv[1]], stdout=sys.stdout).wait()
"""


def survivors(pids):
    until = time.monotonic() + 60
    while (alive := list(filter(is_running, pids))) and time.monotonic() < until:
        time.sleep(0.05)
    for pid in alive:
        psutil.Process(pid).kill()
    return alive


def family(handler):
    tree = ProcessTree(
        [sys.executable, "-c", FAMILY.format(handler=handler)], stdout=subprocess.PIPE
    )
    with tree.process.stdout as output:
        pids = list(map(int, output.readline().split()))
    assert [is_running(pid) for pid in pids] == [True] * 3
    return tree, pids


@pytest.mark.slow
def test_a_tree_is_asked_to_end_and_leaves_nothing():
    tree, pids = family("lambda *_: os._exit(7)")
    assert tree.wait(0) is None
    code = tree.end(grace=60)
    assert survivors(pids) == []
    assert code == 7 or WINDOWS  # without a console, Windows can't ask


@pytest.mark.slow
def test_a_tree_that_does_not_listen_is_killed():
    tree, pids = family("signal.SIG_IGN")
    end_trees([tree], grace=0.1)
    assert survivors(pids) == []


@pytest.mark.slow
def test_a_tree_ends_with_its_killed_launcher():
    command = [sys.executable, "-c", LAUNCHER, FAMILY.format(handler="signal.SIG_IGN")]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as launcher:
        pids = list(map(int, launcher.stdout.readline().split()))
        launcher.kill()
    assert len(pids) == 3
    assert survivors(pids) == []


@pytest.mark.slow
def test_a_missing_program_is_an_oserror():
    with pytest.raises(FileNotFoundError):
        ProcessTree(["no-such-program-of-thinwire"])


@pytest.mark.slow
def test_a_printed_command_gives_its_words_back():
    words = ["a b", "", "it's", 'say "a&b"', "$HOME", "%PATH%", "C:\\My runs\\", "a,b;c|d"]
    program = [sys.executable, "-c", "import json, sys; print(json.dumps(sys.argv[1:]))"]
    line = command_line([*program, *words], shell="cmd" if WINDOWS else "posix")
    assert json.loads(subprocess.check_output(line, shell=True)) == words


@pytest.mark.parametrize(
    ("word", "powershell", "pwsh"),
    [
        ("--out=C:\\runs\\a.1", "--out=C:\\runs\\a.1", "--out=C:\\runs\\a.1"),
        ("topk:density=0.1,feedback=0", *["'topk:density=0.1,feedback=0'"] * 2),
        ("it's $5", "'it''s $5'", "'it''s $5'"),
        ("@all", "'@all'", "'@all'"),
        ("-o.txt", "'-o.txt'", "'-o.txt'"),
        ('{"a":1}', "'{\\\"a\\\":1}'", "'{\"a\":1}'"),
        ("", "'\"\"'", "''"),
    ],
)
def test_powershell_gets_words_as_text(word, powershell, pwsh):
    assert (quote(word, "powershell"), quote(word, "pwsh")) == (powershell, pwsh)


def test_powershell_calls_a_quoted_program():
    line = command_line(["C:\\Program Files\\python.exe", "-V"], shell="powershell")
    assert line == "& 'C:\\Program Files\\python.exe' -V"


@pytest.mark.parametrize(
    "path",
    [
        *("a:b", "C:/a", "a\\b", "what?", "a*", 'a"', "a\tb", "a.", "a /b", "/a", "a/../b"),
        *("nul", "NUL.tar.gz", "data/Com1/a", "lpt².txt", "aux .txt", "x" * 256, "a\udcff"),
    ],
)
def test_a_name_that_windows_cannot_store_is_found(path):
    assert list(names.unstorable(["train.py", path])) == [path]


def test_names_that_are_one_on_windows_or_macos_are_found():
    paths = ["a/b.txt", "a/B.txt", "A/c.txt", "caf\u00e9", "cafe\u0301"]
    assert list(names.unstorable(paths)) == ["a/B.txt", "A/c.txt", "cafe\u0301"]


def test_ordinary_names_pass():
    assert names.unstorable(["a b/c.d.e", "a b/f", "console.py", "com10", "null", "书.txt"]) == {}


def test_memory_is_known():
    total, available = memory.memory_facts()
    assert 0 < available <= total <= memory.installed_memory()
    assert 1e6 < memory.process_memory() <= memory.process_memory(peak=True)


@pytest.mark.skipif(not LINUX, reason="Linux has a reader of its own")
def test_a_mapped_file_is_in_use(tmp_path):
    path = tmp_path.resolve() / "two  words.bin"
    path.write_bytes(b"1")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0):
        assert str(path) in files_in_use()
    assert str(path) not in files_in_use()
