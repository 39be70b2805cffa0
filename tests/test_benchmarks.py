"""The index of benchmarks/ has every script, and each script finds its parts."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

HOUSE = Path(__file__).parents[1]
FOLDER = HOUSE / "benchmarks"

# As `python FILE` begins: only its own folder is on the path, and none of its parts is loaded.
LOAD = """
import os, pathlib, runpy, sys
path = sys.path[1:]
for file in sys.argv[2:]:
    sys.path[:] = [os.path.dirname(file), *path]
    for name, value in runpy.run_path(file).items():
        if isinstance(value, pathlib.Path) and value.is_relative_to(os.path.dirname(sys.argv[1])):
            assert value.exists() or "build" in value.parts, f"{file}: {name} is {value}"
    for name, module in list(sys.modules.items()):
        if sys.argv[1] in repr(getattr(module, "__dict__", {}).get("__spec__")):
            del sys.modules[name]
"""


def is_script(file):
    """By its code. A module may hold another program's script in a string."""
    tests = [node.test for node in ast.parse(file.read_text()).body if isinstance(node, ast.If)]
    return "__name__ == '__main__'" in map(ast.unparse, tests)


def test_the_index_names_the_scripts():
    named = re.findall(r"`([\w/]+\.py)`", (FOLDER / "README.md").read_text())
    assert sorted(FOLDER / name for name in named) == sorted(FOLDER.rglob("[!_]*.py"))


def test_make_bench_runs_the_scripts_that_say_so_and_need_no_argument():
    recipe = subprocess.check_output(["make", "-n", "-o", ".venv/.ready", "bench"], cwd=HOUSE)
    run = [HOUSE / name for name in re.findall(r"benchmarks/\S+\.py", recipe.decode())]
    assert {FOLDER / "accelerator.py", FOLDER / "overheads/codecs.py"} <= set(run)
    assert [file for file in run if needs_an_argument(file)] == []
    left_out = set(FOLDER.glob("*/[!_]*.py")) - set(run)
    silent = [file for file in left_out if "`make bench` leaves" not in file.read_text()]
    assert {file.parent.name for file in silent} <= {"common"}


def needs_an_argument(script: Path) -> bool:
    calls = re.findall(r'add(?:_argument)?\(\s*"(.*)', script.read_text())
    positional = [call for call in calls if call[0] != "-" and not re.search('nargs="[?*]"', call)]
    return bool(positional) or any("required=True" in call for call in calls)


def test_every_script_that_a_page_or_a_docstring_names_exists():
    files = [*HOUSE.glob("*.md"), HOUSE / "Makefile"]
    for folder in ("benchmarks", "docs", "examples", "src", "tools"):
        files += [*(HOUSE / folder).rglob("*.md"), *(HOUSE / folder).rglob("*.py")]
    text = "".join(file.read_text(encoding="utf-8") for file in files)
    # A path at the start of a string may be a script's output, which is yet to be written.
    named = set(re.findall(r'(?<!")\bbenchmarks/([\w/]+\.(?:py|jsonl))', text))
    named |= set(re.findall(r'"benchmarks/([\w/]+\.py)', text))
    named |= set(re.findall(r"`([\w/]+\.py)", (FOLDER / "RESULTS.md").read_text(encoding="utf-8")))
    assert "links/wire.py" in named
    assert sorted(name for name in named if not (FOLDER / name).exists()) == []


@pytest.mark.slow
@pytest.mark.distributed
def test_every_script_can_be_loaded(tmp_path):
    scripts = [file for file in sorted(FOLDER.rglob("*.py")) if is_script(file)]
    command = [sys.executable, "-c", LOAD, str(FOLDER), *map(str, scripts)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
