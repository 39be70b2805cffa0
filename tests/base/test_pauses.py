"""The clock that leaves pauses out. It replaces that of `time`, so it runs in another process."""

import ast
import subprocess
import sys
import time
from pathlib import Path

import pytest

import thinwire
from thinwire._base.system.processes import ProcessTree, resume_trees, suspend_trees

WAITS = """
import multiprocessing, pickle, queue, threading, time
from thinwire._base import pauses
pauses.follow_launcher()

class Keeps:
    clock = time.monotonic

def timed(wait):
    began = Keeps().clock()
    started.release()
    try:
        wait(timeout=1.0)
    except queue.Empty:
        pass
    seconds.append(time.monotonic() - began)

seconds, started = [], threading.Semaphore(0)
# The last two are those of a loader, without and with pin_memory.
waits = [threading.Event().wait, multiprocessing.Queue().get, queue.Queue().get]
threads = [threading.Thread(target=timed, args=[wait]) for wait in waits]
began = time.time() - time.perf_counter()
for thread in threads:
    thread.start(), started.acquire()
print("waiting", flush=True)
input()
for thread in threads:
    thread.join()
assert pickle.loads(pickle.dumps(time.perf_counter)) is time.perf_counter
print(time.time() - time.perf_counter() - began, *seconds)
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_no_timeout_passes_while_a_launcher_has_stopped_the_process(tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-s", "-c", WAITS]
    with ProcessTree(command, pause_file=tmp_path / "pauses", **pipes) as tree:
        assert tree.process.stdout.readline() == "waiting\n"
        suspend_trees()
        time.sleep(1.5)
        resume_trees()
        left_out, *seconds = map(float, tree.process.communicate("\n")[0].split())
    assert left_out > 1.4
    assert [waited > 0.99 for waited in seconds] == [True] * 3


@pytest.mark.slow
def test_no_module_of_a_run_keeps_the_systems_clock():
    """It would count pauses, and differ from `time.monotonic()` after the first."""
    root = Path(thinwire.__file__).parent
    packages = ("collectives", "wire", "loop", "run", "hosts", "share", "methods")
    kept = []
    for path in (path for package in packages for path in (root / package).rglob("*.py")):
        if "time" not in (text := path.read_text("utf-8")):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        called = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
        for node in nodes:
            names = []
            if isinstance(node, ast.ImportFrom) and node.module == "time":
                names = [alias.name for alias in node.names]
            elif isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "time":
                names = [] if id(node) in called else [node.attr]
            if any(name.startswith(("monotonic", "perf_counter")) for name in names):
                kept.append(f"{path.relative_to(root)}:{node.lineno}")
    assert kept == [], "take the function of thinwire._base.pauses"
