"""A joiner's start copes with the script, and one that fails costs the run nothing."""

import contextlib
import os
import re
import signal
import sqlite3
import time
from types import SimpleNamespace

import pytest
from pcs import with_word

from thinwire.hosts._share import disk
from thinwire.hosts._share.helper import CONNECTED
from thinwire.hosts._share.helping import Restarts


def with_processes(test):
    return pytest.mark.slow(pytest.mark.distributed(test))


@pytest.fixture
def temporary(tmp_path_factory):
    """The variables for a temporary folder of the test's own, whose path fits a Unix socket."""
    # With the second one the program starts afresh. A warm one has chosen its folder long ago.
    return {"TMPDIR": str(tmp_path_factory.mktemp("t")), "PYTHONNOUSERSITE": "1"}


def test_only_deaths_in_quick_succession_end_the_restarts(tmp_path):
    restarts = Restarts()

    def after(seconds):
        (tmp_path / CONNECTED).touch()
        os.utime(tmp_path / CONNECTED, (0, time.time() - seconds))
        return restarts.allow(tmp_path)

    assert all(after(3600) for _ in range(10))
    assert [after(0), after(0), after(0)] == [True, True, False]


def test_a_private_folder_is_searched_only_when_it_could_be_too_large(tmp_path, monkeypatch):
    state = SimpleNamespace(free=100 << 20, used=0, searches=0)

    def size_of(_):
        state.searches += 1
        return state.used

    monkeypatch.setattr(disk, "size_of", size_of)
    monkeypatch.setattr("shutil.disk_usage", lambda _: state)
    allowance = disk.DiskAllowance(tmp_path)
    for megabytes in range(25):
        state.used, state.free = megabytes << 20, (100 - megabytes) << 20
        assert not allowance.shortage()
    assert state.searches == 1
    state.free = 60 << 20  # the first host has saved
    assert "TMPDIR" in allowance.shortage()


ASKS = """
import click, getpass, os
is_joiner = "WANDB_MODE" in os.environ
answers = [input("Only here?")] if is_joiner else []
answers += [input("Size?"), input("Size?"), getpass.getpass("Token?"), click.confirm("Start?")]
train([answer and str(answer)[::-1] for answer in answers], until="stop")
"""


@with_processes
def test_answers_reach_a_local_joiner_also_after_a_restart_and_no_file(pc, temporary):
    a = pc("a", prefix=["setsid"])  # without a terminal, getpass reads the standard input
    a.write({"t.py": ASKS})
    words = ["share", "--listen", "127.0.0.1:0", "--devices", "cpu,cpu", "t.py"]
    a.start(*words, answer="12\n34\nmade-up\ny\n", env=temporary)
    brings = re.escape("cpu:1 brings ['', '21', '43', 'pu-edam', 'eurT']")
    a.wait_for(brings)
    helpers = with_word(a.descendants(), "helper")
    assert "made-up" not in str([(x.cmdline(), x.environ()) for x in helpers])
    for folder in (temporary["TMPDIR"], a.home, a.folder):
        assert os.system(f"grep -rqs made-up {folder}")
    helpers[0].kill()
    a.wait_for(f"(?s)Starting it again.*{brings}")
    a.write({"stop": ""})
    a.ends_with(0)


@with_processes
def test_a_question_on_another_pc_gets_a_remedy_and_the_run_waits_no_more(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "if input('Start?') == 'y':\n    train(1)"})
    a.start("share", "--listen", "127.0.0.1:0", "--hosts", 2, "t.py", answer="y\n")
    b.join(a.wait_for(r"tw1\w+")[0]).ends_with(1, "take that answer from an argument or a file")
    a.ends_with(0, "no longer waiting for b")
    assert "take that answer from an argument" in a.output


@with_processes
def test_a_joiner_that_its_user_stops_is_still_waited_for(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "import os, time\ntime.sleep(int(os.getenv('PAUSE', 0)))\ntrain(1)"})
    invitation = a.share("--hosts", 2, "t.py")
    b.join(invitation, env={"PAUSE": "600"})
    a.wait_for("b starts t.py")
    b.process.send_signal(signal.SIGINT)
    a.wait_for("b was stopped by Ctrl-C")
    b.join(invitation).ends_with(0)
    a.ends_with(0, "b brings 1")
    assert "no longer waiting" not in a.output


@with_processes
@pytest.mark.parametrize(("hosts", "gives_up"), [(2, False), (3, True)])
def test_a_run_waits_for_no_local_joiner_that_has_failed(pc, hosts, gives_up):
    a = pc("a")
    script = """
import os
if "WANDB_MODE" in os.environ:
    os.close(os.open("/dev/shm/" + os.environ["SEAT"], os.O_CREAT | os.O_EXCL))
train(1, until="stop")
"""
    a.write({"t.py": script})
    seat = f"thinwire-test-{os.getpid()}"  # the only place that all local joiners may write
    try:
        a.share("--devices", "cpu,cpu,cpu", "--hosts", hosts, "t.py", env={"SEAT": seat})
        a.wait_for("could not start")
        a.write({"stop": ""})
        a.ends_with(0, "brings 1")
    finally:
        os.unlink(f"/dev/shm/{seat}")
    assert ("no longer waiting for cpu:" in a.output) == gives_up


@with_processes
def test_a_local_joiner_gets_its_own_database_and_the_run_says_one_line_on_other_pcs(pc):
    a, b = pc("a"), pc("b")
    script = """
import sqlite3
db = sqlite3.connect("losses.db")
db.executescript("pragma journal_mode=wal; create table losses(loss)")
sqlite3.connect("runs.db").executescript("insert into runs values('second')")
train(1, until="stop")
"""
    a.write({"t.py": script})
    with contextlib.closing(sqlite3.connect(a.folder / "runs.db")) as earlier:
        earlier.execute("create table runs(name unique)")
    invitation = a.share("--devices", "cpu,cpu", "t.py")
    a.wait_for("cpu:1 brings 1")
    assert a.output.splitlines()[1:] == [
        f"other PCs can join too: thinwire join {invitation}",
        "cpu:1 brings 1",
    ]
    b.join(invitation)
    a.wait_for("(?s)each PC that joins gets 2 files.*b brings 1")
    a.process.send_signal(signal.SIGINT)
    b.ends_with(0, "the run is over, since")
    assert "error" not in b.output


SMALL_DISK = """
import shutil, types
from thinwire.hosts._share.disk import size_of
shutil.disk_usage = lambda folder: types.SimpleNamespace(free=(6 << 20) - size_of(folder))
"""


@with_processes
@pytest.mark.parametrize("pause", [0, 600])
def test_a_local_joiner_that_writes_too_much_is_stopped_and_its_files_go(pc, temporary, pause):
    a = pc("a")
    script = f"""
import glob, os, time
open("cache", "wb").write(os.urandom(2 << 20))
time.sleep({pause} * ("WANDB_MODE" in os.environ))
train(1)
print("left:", glob.glob(os.environ["TMPDIR"] + "/*/upper"))
"""
    a.write({"t.py": SMALL_DISK + script})
    a.share("--devices", "cpu,cpu", "--hosts", 2, "t.py", env=temporary)
    a.ends_with(0, "left: []")
    assert re.search("cpu:1 was stopped: its private copies need 2.*Set TMPDIR", a.output)


@with_processes
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL])
def test_a_killed_run_leaves_no_temporary_folder(pc, temporary, ending):
    a = pc("a")
    script = "import os\nos.makedirs('out/in', exist_ok=True)\nos.chmod('out', 0o500)\n"
    a.write({"t.py": script + "train(1, until='never')"})
    a.share("--devices", "cpu,cpu", "t.py", env=temporary)
    a.wait_for("cpu:1 brings")
    assert os.listdir(temporary["TMPDIR"])
    a.process.send_signal(ending)
    until = time.monotonic() + 60
    while os.listdir(temporary["TMPDIR"]) and time.monotonic() < until:
        time.sleep(0.05)
    assert os.listdir(temporary["TMPDIR"]) == []
