"""benchmarks/accelerator.py raises no false alarm. test_doctor.py covers the cases of part 7."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"

SHORTER = """
from thinwire.api._doctor.checks import CASES as SHARE_CASES
SHARE_CASES.clear()
ROUNDS = 1
CASES = [case for case in CASES if case != "compiled"]
"""

WRONG_ON_THE_GPU = """
def backward(loss):
    torch.autograd.backward(1.5 * loss if loss.is_cuda else loss)
torch.Tensor.backward = backward
PARITY = {"ssgd": {}, "qsgd": {}}
from sys import exit as print_checks
"""


def output_of(folder: Path, changes: str = "") -> str:
    """The changes go into a copy of the script, since each rank loads its file."""
    head, guard, tail = (BENCHMARKS / "accelerator.py").read_text("utf-8").partition("if __name__")
    script = folder / "changed.py"
    script.write_text(head + SHORTER + changes + guard + tail, "utf-8")
    (folder / "devices").symlink_to(BENCHMARKS / "devices")
    command = [sys.executable, script, "--small", "--json", "results.json"]
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True)
    print(done.stdout)
    assert done.returncode == 0
    return done.stdout


@pytest.mark.device(gpus=2)
def test_every_part_runs_without_an_alarm(frameworks, tmp_path):
    checks, assumptions = output_of(tmp_path).split("\n8. ")
    assert not re.search("FAILED|TOO LARGE|DIFFER|WRONG|fails in plain torch", checks)
    assert re.search(r"qsgd +\S+ ok", checks)
    assert len(re.findall(r"(Trainer|Lightning) .*: ok\n", checks)) == 4
    assert len(re.findall(r"split model, .*: ok;", checks)) == 3
    # Most of these go by times, or tell how this GPU differs from the simulated one.
    assert "FAILED: " not in assumptions
    assert re.search("side streams wait for their values +as simulated", assumptions)


@pytest.mark.device
def test_a_wrong_gradient_shows_also_under_random_rounding(tmp_path):
    output = output_of(tmp_path, WRONG_ON_THE_GPU)
    assert re.search(r"ssgd +\S+ TOO LARGE", output)
    assert re.search(r"qsgd +\S+ DIFFERS", output)
