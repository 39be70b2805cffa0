"""A tool's training has the length that was asked for, and its figures count only for that."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmark runs on Linux"),
]

SHARING = Path(__file__).parents[2] / "benchmarks/sharing"

# In a process of its own, since importing the benchmark changes the allocator.
ONLY_PYTHON = f"""
import sys
sys.path.insert(0, {str(SHARING)!r})
import tools

both = tools.Script.time
tools.Script.time = lambda script, ways, is_warm: both(script, {{"python": "python"}}, is_warm)
sys.modules["public"].measured_code = dict  # which would compile the package
tools.leave_the_network = lambda: None
tools.main()
"""


@pytest.mark.parametrize("command", ["-c print({length})", "train.py"])
def test_each_length_is_measured_anew_and_stored(tmp_path: Path, command: str) -> None:
    project = tmp_path / "cases/litgpt/project"
    project.mkdir(parents=True)
    (project / "train.py").write_text("print({length})", "utf-8")
    case = {"command": command, "length": 48, "length_in": "train.py"}
    case |= {"is_long": False, "last_loss": r" (\d+)\n"}
    (project.parent / "case.json").write_text(json.dumps(case), "utf-8")
    results = tmp_path / "results.jsonl"

    for options in ([], ["--length", "5"], []):
        words = ["time", tmp_path, "litgpt", "--results", results, *options]
        subprocess.run([sys.executable, "-c", ONLY_PYTHON, *words], check=True)

    rows = [json.loads(line) for line in results.read_text("utf-8").splitlines()]
    assert [row["settings"].get("length") for row in rows] == [None, 5, None]
    assert [row["result"]["length"] for row in rows] == [48, 5, 48]
    assert [row["result"]["ways"]["python"]["loss"] for row in rows] == [48, 5, 48]
