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

def measure(script, mode):
    seconds = tools.seconds(script, "python")
    return {{"seconds": seconds, "log": script.log("python")}}

tools.measure = measure
tools.time_cells = lambda rows: []
tools.leave_the_network = lambda: None
tools.main()
"""


@pytest.mark.parametrize("command", ["-c print({length})", "train.py"])
def test_each_length_is_run_and_stored_once(tmp_path: Path, command: str) -> None:
    project = tmp_path / "cases/litgpt/project"
    project.mkdir(parents=True)
    (project / "train.py").write_text("print({length})", "utf-8")
    case = {"command": command, "length": 48, "length_in": "train.py"}
    (project.parent / "case.json").write_text(json.dumps(case), "utf-8")
    results = tmp_path / "results.jsonl"

    for options in ([], ["--length", "5"], ["--length", "48"]):
        words = ["time", tmp_path, "litgpt", "--results", results, *options]
        subprocess.run([sys.executable, "-c", ONLY_PYTHON, *words], check=True)

    rows = [json.loads(line) for line in results.read_text("utf-8").splitlines()]
    assert [row["settings"]["length"] for row in rows] == [48, 5]
    assert [int(row["result"]["log"]) for row in rows] == [48, 5]
