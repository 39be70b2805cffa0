"""Commands that are timed in turns don't notice it, and the tables count all their rounds."""

import importlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks run on Linux")

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"

WITH_CHILD = """
import os, time
if not os.fork():
    os.setsid()
    print("pids", os.getppid(), os.getpid(), flush=True)
while True:
    print("clock", time.perf_counter(), flush=True)
    time.sleep(0.01)
"""


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    return importlib.import_module


@pytest.fixture
def turns(load, monkeypatch):
    monkeypatch.setattr(module := load("common._turns"), "TURN", 0.05)
    return module


@pytest.fixture
def command(turns, tmp_path):
    def make(name, code):
        # Through `env`, so that it is a new Python, which loads the probe.
        words = ["env", sys.executable, "-c", code]
        env = {"PATH": os.environ["PATH"]}
        launch = turns.Launch(words=words, folder=tmp_path, env=env, log=tmp_path / f"{name}.log")
        made.append(turns.Command(name, [launch]))
        return made[-1]

    made = []
    yield make
    for one in made:
        one.close()


def started(command):
    """The ids of WITH_CHILD's two processes."""
    while not (command.runs and (printed := command.runs[0].find("pids (.*)"))):
        command.take_turn(60)
        assert not command.is_over
    return list(map(int, printed[0][1].split()))


def reaches(pid, status):
    """A process that is gone counts as a zombie."""
    for _ in range(2000):
        try:
            if psutil.Process(pid).status() == status:
                return True
        except psutil.NoSuchProcess:
            return status == psutil.STATUS_ZOMBIE
        time.sleep(0.01)
    return False


def test_a_stop_holds_children_in_other_sessions_and_their_clocks(command):
    timed = command("a", WITH_CHILD)
    pids = started(timed)
    assert all(reaches(pid, psutil.STATUS_STOPPED) for pid in pids)
    (run,) = timed.runs
    time.sleep(0.3)
    count = len(run.lines)
    while len(run.lines) < count + 6:
        timed.take_turn(60)
    assert all(os.sched_getaffinity(pid) == os.sched_getaffinity(0) for pid in pids)
    readings = [float(text) - run.began for _, text in run.find("clock (.*)")]
    timed.take_turn(60)
    assert 0 < max(readings) <= timed.seconds <= time.monotonic() - run.began - 0.3


def test_an_interrupt_leaves_no_process_behind(turns, command):
    timed = command("a", WITH_CHILD)
    pids = started(timed)
    other = command("b", "")
    other.take_turn = lambda _: signal.raise_signal(signal.SIGTERM)  # which acts as Ctrl-C does
    with pytest.raises(KeyboardInterrupt):
        turns.take_turns([timed, other])
    assert all(reaches(pid, psutil.STATUS_ZOMBIE) for pid in pids)


def test_a_failure_is_shown_and_the_others_go_on(turns, command, monkeypatch):
    said = []
    monkeypatch.setattr(turns, "say", lambda *lines, **_: said.extend(lines))
    commands = [command("a", "exit('no data')"), command("b", "import time; time.sleep(0.2)")]
    turns.take_turns(commands)
    assert [(x.failure, x.runs[0].code) for x in commands] == [("exit code 1", 1), ("", 0)]
    assert any("no data" in line for line in said)


def test_unequal_commands_end_together_and_a_slow_half_hits_both_alike(turns):
    plain, shared, pair = commands = [turns.Command(x, [], is_sampled=x == "c") for x in "abc"]
    paces = {plain: 1.0, shared: 1.6, pair: 0.9}
    done = {plain: -5.0, shared: -16.0, pair: -5.0}  # their starts
    now = 0.0
    while one := turns.next_in_turn(commands, now):
        if one.seconds and not one.is_sampled:
            assert now - one.stopped_at < turns.LONGEST_STOP + 1.5
        done[one] += 0.7 * paces[one] * (0.5 if now > 500 else 1)
        one.stopped_at = now = now + 0.7
        one.seconds += 0.7
        one.num_steps = max(0, int(done[one]))
        one.is_over = one.num_steps >= 500
    assert (plain.seconds - 5) / (shared.seconds - 10) == pytest.approx(1.6, rel=0.01)
    assert abs(plain.stopped_at - shared.stopped_at) < 5
    assert pair.seconds == pytest.approx(turns.SAMPLE * plain.seconds, abs=1)


def test_a_table_counts_each_round_of_the_latest_code(load, monkeypatch, tmp_path):
    tables = load("sharing.tables")
    monkeypatch.setattr(tables, "RESULTS", tmp_path)
    store = tables.StoredRows(tmp_path / tables.FILES[0])

    def add(case, code, shared, **settings):
        result = {
            "commit": code,
            "code": code,
            "ways": {"python": {"seconds": 60}, "share": shared},
        }
        store.add({"table": "long", "case": case, **settings}, result)

    for code, seconds in [("old", 10), ("new", 120), ("new", 40), ("new", 30)]:
        add("nanogpt", code, {"seconds": seconds})
    add("nanogpt", "new", {"failure": "exit code 1"})
    add("nanogpt", "newer", {"seconds": 1}, length=3)
    page = tables.filled("<!-- table: long --><!-- end -->")
    assert "| nanoGPT | 60.0 | 40.0 (30.0 to 120.0) **1 failed** | 1.50 (0.50 to 2.00) |" in page
    assert "Not timed yet: SmolLM" in page
    for case in tables.LONG:
        add(case, "newer", {"seconds": 50})
    page = tables.filled(page)
    assert "of these 5 is 1.20. Each was timed once." in page
    assert "Not timed yet" not in page


def test_the_pages_have_the_stored_rounds(load):
    for path, text in load("sharing.tables").pages().items():
        assert path.read_text("utf-8") == text, "run benchmarks/sharing/tables.py"


def test_only_a_change_of_the_sources_makes_other_code(load, tmp_path):
    def commit():
        author = ["-c", "user.name=test", "-c", "user.email="]
        for words in (["init"], ["add", "."], [*author, "commit", "--allow-empty", "-m", "a"]):
            subprocess.run(["git", *words], cwd=tmp_path, check=True, capture_output=True)
        return measured_code(tmp_path)

    measured_code = load("common._code").measured_code
    (tmp_path / ".gitignore").write_text("*.pyc")
    (tmp_path / "src").mkdir()
    (tmp_path / "src/a.py").write_text("a = 1")
    first = commit()
    second = commit()
    (tmp_path / "src/a.py").write_text("a = 22")
    edited = measured_code(tmp_path)
    assert first["commit"] != second["commit"]
    assert first["code"] == second["code"] != edited["code"]
    assert edited["commit"] == f"{second['commit']}-dirty"
