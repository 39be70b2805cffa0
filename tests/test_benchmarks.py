"""The index of benchmarks/ has every script, and each script finds its parts."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[1] / "benchmarks"

# As `python FILE` begins: only its own folder is on the path, and none of its parts is loaded.
LOAD = """
import os, runpy, sys
path = sys.path[1:]
for file in sys.argv[2:]:
    sys.path[:] = [os.path.dirname(file), *path]
    runpy.run_path(file)
    for name, module in list(sys.modules.items()):
        if sys.argv[1] in repr(getattr(module, "__dict__", {}).get("__spec__")):
            del sys.modules[name]
"""


def test_the_index_names_the_scripts():
    named = re.findall(r"`([\w/]+\.py)`", (FOLDER / "README.md").read_text())
    assert sorted(FOLDER / name for name in named) == sorted(FOLDER.rglob("[!_]*.py"))


@pytest.mark.slow
@pytest.mark.distributed
def test_every_script_can_be_loaded(tmp_path):
    scripts = [file for file in sorted(FOLDER.rglob("*.py")) if '== "__main__"' in file.read_text()]
    command = [sys.executable, "-c", LOAD, str(FOLDER), *map(str, scripts)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
