"""Each host's log, through the real commands."""

import re

import pytest
from survived_errors import logs_in

pytestmark = [pytest.mark.slow, pytest.mark.distributed, pytest.mark.survives("KeyError")]

FAILS_ON_JOINER = """
import logging.config, os, time, torch
logging.config.dictConfig({"version": 1})
logging.basicConfig(level=0, format="the script's log: %(name)s")
answer = input()
class Net(torch.nn.Linear):
    def forward(self, x):
        if self.step > 6 and "WANDB_MODE" in os.environ:
            raise KeyError(75, answer, x)
        return super().forward(x)
net = Net(8, 4)
for net.step in range(12):
    net(torch.randn(12, 8)).square().mean().backward()
    net.zero_grad()
while not os.path.exists("stop"):
    time.sleep(0.02)
"""


def log_of(machine):
    """The file that the terminal has named, once."""
    [name] = re.findall(r"an error's details are in (\S+)", machine.output)
    [file] = [file for file in logs_in() if str(file) == name]
    return file.read_text("utf-8")


@pytest.mark.parametrize("is_local", [False, True], ids=["other PC", "--devices"])
def test_a_joiners_error_is_in_both_logs_without_secrets(pc, is_local):
    machines = [a := pc("a", torch=True)]
    a.write({"t.py": FAILS_ON_JOINER})
    devices = ["--devices", "cpu,cpu"] if is_local else []
    words = ["share", "--listen", "127.0.0.1:0", "--parts", "1:1", *devices, "t.py"]
    a.start(*words, answer="made-up\n")
    invitation = a.wait_for(r"join (tw1\w+)")[1]
    if not is_local:
        machines.append(pc("b", torch=True).join(invitation))
    a.wait_for("an error's details", 120)
    a.write({"stop": ""})
    for machine in machines:
        machine.ends_with(0)
        text = log_of(machine)
        assert 't.py", line 9, in forward\n  KeyError: (75, ' in text
        assert re.search(r"\[(b|cpu:1)\] device: CPU.*torch 2", text)
        assert not re.search(rf"{invitation}|made-up|tensor\(\[", text), text
        assert "the script's log: thinwire" not in machine.output


def test_a_joiners_script_that_never_connects_is_in_the_first_hosts_log(pc):
    a, b = pc("a"), pc("b")
    a.write({"t.py": "import os\nos.environ['ONLY_THERE']\ntrain(1)"})
    b.join(a.share("--hosts", 2, "t.py", env={"ONLY_THERE": "1"})).ends_with(1)
    a.ends_with(0)
    [text] = [file.read_text("utf-8") for file in logs_in() if "-share-" in file.name]
    assert re.search(r'from b: \[b\] .* failed\n(  .*\n)*.*t\.py", line 2', text)


def test_a_ranks_error_is_in_both_logs(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": "import os, time\n{'0': time.sleep}[os.environ['RANK']](600)"})
    b.join(a.host("t.py"))
    for machine in (a, b):
        machine.ends_with(1)
        text = log_of(machine)
        assert "1 rank on b (CPU)" in text
        assert "[rank 1] imported: torch 2" in text
        assert "t.py\", line 2, in <module>\n  KeyError: '1'" in text
