"""`share` of a program whose training is another process. Most tests' engine needs no torch."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from pcs import ENGINE, survivors, with_word

from thinwire.errors import InputError
from thinwire.hosts._share.command import outside_command, python_command
from thinwire.run.program import without_python

TRAINING = """
import os, sys
print("training in", os.getpid(), flush=True)
train(open(sys.argv[1]).read(), *sys.argv[2:])
"""

GUI = """
open(__import__("os").environ["HOME"] + "/gui has run", "w").close()
import os, subprocess, sys, time
def train(click):
    return subprocess.run([sys.executable, *open(click).read().split()], capture_output=True)
for click in map(str, range(1, int(sys.argv[1]) + 1)):
    while not os.path.exists(click):
        time.sleep(0.02)
    print("GUI: training", click, "ended with", train(click).returncode, flush=True)
"""


def processes(test):
    return pytest.mark.slow(pytest.mark.distributed(test))


@pytest.fixture
def env(pc):
    """Gives each Python the engine without torch, by a `sitecustomize` of the user's own."""
    site = pc("site")
    site.write({"sitecustomize.py": ENGINE})
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(site.folder), os.getenv("PYTHONPATH")])),
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
        "PYTHONNOUSERSITE": "1",  # so not warm
    }


def click(first, number, command):
    first.write({"click": command})
    (first.folder / "click").rename(first.folder / str(number))


@processes
@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("python t.py book.txt", ""),
        ("python3 -X utf8 -um t book.txt", ""),
        ("start.py", "os.execvpe('python', ['python', 't.py', 'book.txt'], os.environ)"),
        ("start.py", "os.chdir('sub'); os.execlp('sh', 'sh', '../run.sh', '..')"),
        ("start.py", "os.environ['PYTHONPATH'] += ':.'; os.system('python t.py book.txt')"),
        ("start.py", "subprocess.run(['python', 't.py', 'book.txt'], env=dict(os.environ))"),
        ("run.sh .", ""),
        ("bash path.sh", ""),
    ],
)
def test_a_joiner_gets_the_command_that_trains_however_that_is_started(pc, env, command, code):
    a, b = pc("a"), pc("b")
    a.write({"t.py": TRAINING, "book.txt": "words", "start.py": f"import os, subprocess\n{code}"})
    a.write({"run.sh": 'cd "$1"\npython -c "print(1)"\npython t.py book.txt', "sub/x": ""})
    a.write({"path.sh": f"PYTHONPATH={env['PYTHONPATH']} python t.py book.txt"})
    b.join(a.share("--hosts", 2, *command.split(), env=env)).ends_with(0, "the run has ended well")
    a.ends_with(0, "b brings words")
    assert {path.name for path in b.received.glob("[!._]*")} == {"t.py", "book.txt"}


@processes
def test_a_guis_trainings_are_shared_in_turn_also_after_one_was_killed(pc, env):
    a, b = pc("a"), pc("b")
    a.write({"gui.py": GUI, "t.py": TRAINING, "one.txt": "one", "two.txt": "two"})
    b.join(a.share("--hosts", 2, "gui.py", 3, env=env))
    b.wait_for("waiting until")
    click(a, 1, "t.py one.txt never")
    a.wait_for("(?s)sharing the training of t.py one.txt never.*b brings one")
    (child,) = with_word(a.descendants(), " never")
    child.kill()
    a.write({"fails.py": "train('a failure')\nraise ValueError"})
    click(a, 2, "fails.py")
    click(a, 3, "t.py two.txt")
    b.ends_with(0, "the script has failed on")
    a.ends_with(0, "GUI: training 3 ended with 0")
    assert re.findall("b brings (.*)", a.output) == ["one", "a failure", "two"]
    assert "gui.py" not in b.output
    assert [path.parents[1].name for path in a.home.parents[1].glob("*/home/gui has run")] == ["a"]


@processes
def test_a_joiner_asks_about_each_new_command_and_runs_none_that_is_declined(pc, env):
    a, b = pc("a"), pc("b")
    a.write({"gui.py": GUI, "t.py": TRAINING, "one.txt": "one", "two.txt": "two"})
    invitation = a.share("--hosts", 2, "gui.py", 4, env=env)
    for number, name in enumerate(["one.txt", "one.txt", "two.txt", "two.txt other"], start=1):
        click(a, number, f"t.py {name}")
    a.write({"other": ""})
    b.start("join", "--name", "b", invitation, answer="y\ny\nn\n").ends_with(2, "declined")
    asked = re.findall(r"  (t\.py .*)\nRun it\?", b.output)
    assert asked == ["t.py one.txt", "t.py two.txt", "t.py two.txt other"]
    assert b.output.count("training in") == 3


@processes
def test_a_paired_joiner_that_fails_in_one_training_takes_part_in_the_next(
    pc, env, lasting_address
):
    a, b = pc("a"), pc("b")
    a.write({"gui.py": GUI, "t.py": TRAINING, "two.txt": "two"})
    a.write({"bad.py": "import os\ntrain(os.environ['ONLY_HERE'], 'stop')"})
    click(a, 1, "bad.py")
    here = env | {"ONLY_HERE": "1"}
    b.join(a.share("--pair", "gui.py", 3, listen=lasting_address, env=here), "--stay")
    b.wait_for("(?s)KeyError.*waiting for the next run")
    a.write({"stop": ""})
    click(a, 2, "t.py two.txt never")
    a.wait_for("b brings two")


@processes
@pytest.mark.parametrize(
    ("ending", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGKILL, -9)]
)
def test_a_signal_ends_the_command_that_has_replaced_the_program(pc, env, ending, code):
    a = pc("a")
    start = "import os, sys\nos.execv(sys.executable, [sys.executable, 't.py', 't.py', 'never'])"
    a.write({"t.py": TRAINING, "start.py": start})
    a.share("start.py", env=env)
    training = psutil.Process(int(a.wait_for(r"(?s)training in (\d+).*sharing the")[1]))
    a.process.send_signal(ending)
    a.ends_with(code)
    assert survivors([training]) == []


@processes
def test_a_training_stays_shared_when_the_program_that_started_it_ends(pc, env):
    a, b = pc("a"), pc("b")
    script = "(while [ ! -e go ]; do sleep 0.05; done; python t.py book.txt stop) &"
    a.write({"t.py": TRAINING, "book.txt": "words", "run.sh": script})
    invitation = a.share("--hosts", 2, "run.sh", env=env)
    a.wait_for("run.sh has ended, and has left")
    b.join(invitation).wait_for("waiting until")
    a.write({"go": ""})
    a.ends_with(0, "goes on in the background")
    b.wait_for("training in")
    a.write({"stop": ""})
    b.ends_with(0, "the run has ended well")
    assert "b brings words" in a.output


LOOP = """
import os, sys, time, torch
def loop():
    model = torch.nn.Linear(4, 1)
    for _ in range(3):
        model(torch.ones(8, 4)).sum().backward()
    print("trained", flush=True)
"""

UNSHARED = """
import multiprocessing, socketserver, subprocess, threading
from loop import *
def python(*words, **variables):
    subprocess.run([sys.executable, *words], env=os.environ | variables, check=True)
python("-c", "import loop; loop.loop()")
python("t.py", RANK="0", WORLD_SIZE="2")
(fork := multiprocessing.get_context("fork").Process(target=loop)).start()
fork.join()
server = socketserver.BaseServer(None, lambda *_: loop())
server.finish_request(None, None)
"""


@processes
def test_a_training_that_cannot_be_shared_is_named_when_it_begins_and_waits_for_nobody(pc):
    a = pc("a", torch=True)
    a.write({"loop.py": LOOP, "t.py": "import loop\nloop.loop()", "gui.py": UNSHARED})
    a.share("--hosts", 2, "gui.py")
    a.ends_with(0)
    causes = ["comes from -c", "2 ranks", "multiprocessing has started", "GUI or server"]
    *before_each, after = a.output.split("trained\n")
    assert [cause in text for cause, text in zip(causes, before_each, strict=True)] == [True] * 4
    assert after == ""


@processes
def test_of_two_trainings_at_once_the_second_goes_on_alone(pc):
    a = pc("a", torch=True)
    waits = "import loop, os, subprocess, sys\nloop.loop()\n"
    start = "subprocess.run([sys.executable, 't.py'], env=os.environ, check=True)"
    a.write({"loop.py": LOOP, "t.py": "import loop\nloop.loop()", "first.py": waits + start})
    a.share("first.py")
    a.ends_with(0, "t.py trains on")
    assert "the joiners belong to first.py until its process ends" in a.output


RANK = """
import os, torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(20):
    optimizer.zero_grad()
    (model(torch.randn(8, 4)) - 1).square().mean().backward()
    optimizer.step()
print("weights", *model.weight[0].tolist())
"""

TWICE = """
import os, subprocess, sys
place = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "localhost", "MASTER_PORT": "0"}
for _ in range(2):
    subprocess.run([sys.executable, "t.py"], env=os.environ | place, check=True)
"""


@processes
def test_each_training_of_a_single_rank_is_divided_and_has_its_own_report(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": RANK, "twice.py": TWICE})
    b.join(a.share("--parts", "1:1", "--bits", 32, "--out", "out", "twice.py")).ends_with(0)
    a.ends_with(0)
    parts = re.findall(r"b \(.*?\) computed (\d+) %", a.output)
    assert [int(part) > 0 for part in parts] == [True, True], a.output
    assert (a.folder / "out/report.html").exists()
    assert (a.folder / "out/2/report.html").exists()
    weights = [float(x) for x in re.findall("weights (.*)", a.output)[1].split()]
    alone = subprocess.check_output([sys.executable, "twice.py"], cwd=a.folder, text=True)
    assert weights == pytest.approx(list(map(float, alone.split()[1:5])), abs=1e-6)


@processes
def test_a_python_that_thinwire_cannot_reach_is_named_while_it_runs(pc):
    a = pc("a")
    waits = "import os, time, torch\nwhile not os.path.exists('stop'):\n    time.sleep(0.05)"
    a.write({"t.py": waits, "run.sh": f"env -u PYTHONPATH {sys.executable} t.py"})
    a.share("run.sh")
    a.wait_for("t.py uses torch, and would train on this PC alone: .* new PYTHONPATH")
    a.write({"stop": ""})
    a.ends_with(0)


@pytest.mark.parametrize(
    ("line", "program"),
    [
        ("-u -W ignore -Xutf8 t.py -m x", "t.py -m x"),
        ("-Bmpackage.train -c", "-m package.train -c"),
        ("--check-hash-based-pycs never -c pass", "-c pass"),
        ("-i", ""),
    ],
)
def test_the_interpreters_options_are_no_part_of_a_trainings_command(line, program):
    assert python_command(["python", *line.split()]) == program.split()


def test_the_word_python_is_this_interpreter_unless_it_names_another(project):
    project({"t.py": "", "train": "#!/usr/bin/env python\n", "run": "#!/bin/sh -e\r\n"})
    for word in ("python", "python3", "py", "PYTHON.EXE", sys.executable):
        assert without_python([word, "-m", "t"]) == ["-m", "t"]
    for word in ("python2.7", "/other/bin/python"):
        assert without_python([word, "t.py"]) == [word, "t.py"]
    with pytest.raises(InputError, match="needs a script"):
        without_python(["python"])
    assert outside_command(["train"]) is None
    assert outside_command(["run", "x"]) == ["/bin/sh", "-e", str(Path.cwd() / "run"), "x"]
