"""The index of benchmarks/ has every script, and only those."""

import re
from pathlib import Path

FOLDER = Path(__file__).parents[1] / "benchmarks"


def test_the_index_names_the_scripts():
    named = re.findall(r"`(\w+\.py)`", (FOLDER / "README.md").read_text())
    assert sorted(named) == sorted(file.name for file in FOLDER.glob("[!_]*.py"))
