"""`share` and its `join` as commands. The engine only passes a value on, so none imports torch."""

import os
import re
import signal
import subprocess
import sys

import psutil
import pytest
from pcs import ENGINE, survivors

from thinwire.errors import InputError
from thinwire.hosts import _cards

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

LOOKS_AROUND = """
import atexit, os, signal, sys
print(sys.argv, sys.path, __file__, sorted(globals()), sorted(os.environ.items()), input())
print(sys.stdout.errors, sys.excepthook, signal.getsignal(signal.SIGTERM), "torch" in sys.modules)
atexit.register(lambda: print(sys.modules["__main__"].fail.__name__))
def fail():
    raise eval(sys.argv[1])
fail()
"""


@pytest.mark.parametrize(
    ("program", "error"),
    [("sub/t.py", "EOFError(1)"), ("sub/t.py", "KeyboardInterrupt"), ("-m sub.t", "SystemExit(7)")],
)
def test_a_script_sees_and_ends_as_under_python(project, program, error):
    project({"sub/t.py": LOOKS_AROUND})

    def run(*launcher):
        words = [sys.executable, "-s", *launcher, *program.split(), error, "--hosts", "--", "-h"]
        done = subprocess.run(words, input="typed\n", capture_output=True, text=True, timeout=120)
        return done.returncode, done.stdout, done.stderr.partition("Traceback")[2]

    assert run("-m", "thinwire", "share", "--listen", "127.0.0.1:0") == run()


READS = """
import ctypes, glob, os, sys
os.mkdir("made")
open("made/x", "w").close(), open("made/x").close()
name = "mask"
by_c = ctypes.CDLL(None).open(f"{name}.raw".encode(), 0)
os.close(by_c)
if not os.fork():  # as a loader's worker
    open("rekrow"[::-1]).close()
    os._exit(0)
open("credentials.json") if os.path.exists("credentials.json") else None
value = open("txt.koob"[::-1]).read(), len(glob.glob("data/*/*.jpg")), os.wait()[1]
stop = os.path.abspath("stop")
os.chdir("made")
try:
    train(value, stop)
finally:
    open("after", "w").write(open("../later.txt").read())
"""


BY_WORKER = """
import multiprocessing, sys
def read(name):
    return open(name[::-1]).read()
if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[1]).Pool(1) as pool:
        value = pool.apply(read, ["elpmas"])
    train(value)
"""


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_joiner_gets_what_a_worker_has_read_that_was_not_forked(pc, method):
    a, b = pc("a"), pc("b")
    a.write({"t.py": BY_WORKER, "sample": "seen", "taxes.pdf": ""})
    b.join(a.share("--hosts", 2, "t.py", method)).ends_with(0, "the run has ended well")
    a.ends_with(0, "b brings seen")
    assert not (b.received / "taxes.pdf").exists()


def test_late_joiners_get_what_the_script_has_read_and_never_run_its_end(pc):
    a, b, c = pc("a"), pc("b"), pc("c")
    needed = {"book.txt": "words", "mask.raw": "", "worker": "", "data/x/1.jpg": "", "t.py": READS}
    a.write(needed | dict.fromkeys(["taxes.pdf", "other.raw", "later.txt", "credentials.json"], ""))
    invitation = a.share("t.py")
    a.wait_for("each PC that joins gets")
    a.write({"t.py": "an edit for the next run", "book.txt": "changed"})
    b.join(invitation)
    a.wait_for(r"b brings \('changed', 1, 0\)|could not start")
    folder = b.received
    c.name, c.folder = "b", b.folder  # a second join in one terminal's folder
    c.join(invitation)
    a.wait_for(r"b-2 brings \('changed', 1, 0\)|could not start")
    a.write({"stop": ""})
    for machine in (b, c):
        machine.ends_with(0, "the run has ended well")
    a.ends_with(0)
    files = {str(path.relative_to(folder)) for path in folder.rglob("[!.]*") if path.is_file()}
    assert files == {*needed, "made/x"}
    assert (a.folder / "made/after").exists()


def test_both_pcs_say_why_a_joiner_did_not_start_and_it_may_try_again(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "import os\ntrain(os.environ['HF_TOKEN'], until='stop')"})
    invitation = a.share("--hosts", 2, "t.py", env={"HF_TOKEN": "a's"})
    reason = "b could not start: t.py failed with KeyError: 'HF_TOKEN' (t.py, line 2)"
    b.join(invitation).ends_with(1, reason)
    a.wait_for(re.escape(reason))
    b.join(invitation, env={"HF_TOKEN": "b's"})
    a.wait_for("(?s)no longer waiting for b.*b brings")
    a.write({"stop": ""})
    b.ends_with(0)
    a.ends_with(0, "b brings b's")


OWN_SETTINGS = """
import config
rate = dict(line.strip().split("=") for line in open(".env"))["LR"]
train((rate, open("db.ini").read(), config.WIDTH), until="stop")
"""


def test_secrets_stay_and_the_copies_that_a_joiner_is_told_to_put_in_their_place_too(pc):
    a, b = pc("a"), pc("b")
    secrets = {
        ".env": "LR=3\nHF_TOKEN=made-up",
        "config.py": "WIDTH = 8\nDB_PASSWORD = 'made-up'",
        "db.ini": "password = made-up",
    }
    a.write({"t.py": OWN_SETTINGS} | secrets)
    invitation = a.share("--hosts", 2, "t.py")
    b.join(invitation).ends_with(1, "a secret: .env, config.py, db.ini. If the script needs")
    a.wait_for(f"could not start.*{re.escape(str(b.received))}")
    assert "Install that package" not in b.output
    assert not any((b.received / name).exists() for name in secrets)
    own = {".env": "LR=3", "config.py": "WIDTH = 8", "db.ini": "b's"}
    b.write({f"{b.received.name}/{name}": text for name, text in own.items()})
    b.join(invitation)
    a.wait_for("b brings")
    a.write({"stop": ""})
    b.ends_with(0)
    a.ends_with(0, """b brings ('3', "b's", 8)""")
    assert {name: (b.received / name).read_text() for name in own} == own


def test_what_the_command_would_give_away_or_cannot_send_is_refused_before_the_invitation(pc):
    a = pc("a")
    a.write({"t.py": "", ".env": "", "a.yaml": "hub_token: made-up"})
    a.start("share", "--send", ".env", "t.py").ends_with(2, "put a copy into each joiner's folder")
    a.start("share", "t.py", "a.yaml", "--password", "made-up")
    a.ends_with(2, "password in the argument --password, a.yaml, which")
    assert "thinwire join" not in a.output
    a.write({"t.py": "import hub", "hub.py": "def enter(password='made-up'): ..."})
    a.start("share", "--hosts", 2, "t.py").ends_with(2, "by --send hub.py")


def test_files_that_cannot_be_sent_do_not_end_the_training(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "train(1, until='stop')"})
    b.write({"mine.py": "train(2)"})
    invitation = a.share("--hosts", 2, "--send", "*.txt", "t.py")
    b.join(invitation).ends_with(1, "the files can't be sent: --send *.txt")
    b.join(invitation, "mine.py")
    a.wait_for("b brings")
    a.write({"stop": ""})
    b.ends_with(0)
    a.ends_with(0, "b brings 2")


def test_a_joiner_returns_after_a_lost_connection_and_a_death_and_ends_with_the_first_host(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "import os\nprint('pid', os.getpid())\ntrain('hang up once', 'stop')"})
    b.join(a.share("--hosts", 2, "t.py"))
    a.wait_for("(?s)(b brings.*){2}")
    psutil.Process(int(b.wait_for(r"pid (\d+)")[1])).kill()
    a.wait_for("(?s)(b brings.*){3}")
    a.wait_for("the script on b was killed by SIGKILL")
    assert "no longer waiting" not in a.output
    processes = [*a.descendants(), *b.descendants()]
    a.process.send_signal(signal.SIGKILL)
    b.ends_with(1, "is over")
    assert survivors(processes) == []


NOISY = """
import os, wandb, webbrowser
os.environ["WANDB_MODE"] = "online"
os.environ["CUDA_VISIBLE_DEVICES"] = "1"
webbrowser.register("own", None, wandb, preferred=True)
seen = [wandb.init(mode="online"), wandb.login(), webbrowser.open("page"), input("Go on?")]
print(seen := [*seen, os.environ["WANDB_MODE"], os.environ["CUDA_VISIBLE_DEVICES"]])
print("terminal:", os.popen("stty size").read().split(), repr(os.sys.stdin.read()))
train(seen)
"""


def test_only_the_first_host_starts_trackers_windows_and_prompts(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": NOISY, "wandb.py": "init = lambda mode: mode\nlogin = open = lambda *_: True"})
    a.start("share", "--listen", "127.0.0.1:0", "--hosts", 2, "t.py", answer="yes\n")
    b.join(a.wait_for(r"tw1\w+")[0], "--device", "cpu").ends_with(0, "terminal: ['24', '80'] ''")
    a.ends_with(0, "['online', True, True, 'yes', 'online', '1']")
    assert "b brings ['disabled', None, None, '', 'disabled', '-1']" in a.output


def test_a_tools_child_python_is_shared(pc):
    a, b, site = pc("a"), pc("b"), pc("site")
    start = "subprocess.run([sys.executable, *sys.argv[1:]], check=True).returncode"
    site.write(
        {
            "sitecustomize.py": ENGINE,
            "tool.py": f"import subprocess, sys\nmain = lambda: {start}",
            "tool-1.dist-info/METADATA": "Name: tool\nVersion: 1",
            "tool-1.dist-info/entry_points.txt": "[console_scripts]\ntool = tool:main",
        }
    )
    a.write({"t.py": "train(5)"})
    env = {"PYTHONPATH": os.pathsep.join(filter(None, [str(site.folder), os.getenv("PYTHONPATH")]))}
    b.join(a.share("--hosts", 2, "tool", "t.py", env=env), env=env).ends_with(0)
    a.ends_with(0, "b brings 5")


def test_each_join_takes_a_card_that_no_other_has(monkeypatch):
    monkeypatch.setattr(_cards, "card_names", lambda: ["T4", "T4"])
    monkeypatch.setitem(os.environ, name := "CUDA_VISIBLE_DEVICES", "3,5")
    with _cards.one_card(None) as one, _cards.one_card(None) as other:
        assert (one[name], other[name]) == ("3", "5")
    with _cards.one_card("cuda:1") as one, _cards.one_card(None) as other:
        assert (one[name], other[name]) == ("5", "3")
    with pytest.raises(InputError, match="on this machine is 2"), _cards.one_card("cuda:2"):
        pass
