"""numba loads in an interpreter that the script owns, or else the run does without it."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import builtins, functools, sys
assert "numba" not in sys.modules
{habit}
own_print = builtins.print
from thinwire._base.compiling import load_kernels
kernels = load_kernels("kernels")
assert builtins.print is own_print
assert kernels is None or kernels.twice(4) == 8
{afterwards}
sys.stdout.write("without" if kernels is None else "with")
"""

KERNELS = 'import numba\n@numba.njit("int64(int64)")\ndef twice(x): return 2 * x\n'

TRAINS = "open('ran', 'a').write('once'); OWN = True"


def outcome(folder, habit="", afterwards="", files=None, env=None):
    script = SCRIPT.format(habit=habit, afterwards=afterwards)
    for name, text in {"train.py": script, "kernels.py": KERNELS, **(files or {})}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, "utf-8")
    command = [sys.executable, "train.py"]
    variables = os.environ | (env or {})
    run = subprocess.run(command, cwd=folder, env=variables, capture_output=True, timeout=300)
    assert run.returncode == 0, run.stderr.decode()
    assert (b"kernels don't load" in run.stderr) == (run.stdout == b"without")
    return run.stdout.decode()


@pytest.mark.parametrize("replacement", ["lambda *_: None", "functools.partial(print, flush=True)"])
def test_a_replaced_print_doesnt_cost_the_kernels(tmp_path, replacement):
    assert outcome(tmp_path, f"builtins.print = {replacement}") == "with"


def test_the_scripts_files_arent_run_for_numba_and_stay_its_own(tmp_path):
    files = {"coverage.py": TRAINS, "yaml/__init__.py": TRAINS}
    afterwards = "import coverage, yaml; assert coverage.OWN and yaml.OWN"
    assert outcome(tmp_path, afterwards=afterwards, files=files) == "with"
    assert (tmp_path / "ran").read_text("utf-8") == "onceonce"


def test_without_a_writable_cache_the_kernels_are_kept_in_a_temporary_folder(tmp_path):
    (temporary := tmp_path / "tmp").mkdir()
    # Root may write anywhere, but can't make a folder in a file's place.
    files = {"kernels.py": KERNELS.replace('")', '", cache=True)'), "__pycache__": "", "home": ""}
    env = dict.fromkeys(("HOME", "XDG_CACHE_HOME"), str(tmp_path / "home"))
    env |= {"TMPDIR": str(temporary), "NUMBA_CACHE_DIR": ""}
    assert outcome(tmp_path, files=files, env=env) == "with"
    is_cached = "assert kernels.twice.stats.cache_hits"
    assert outcome(tmp_path, afterwards=is_cached, files=files, env=env) == "with"
    (folder,) = temporary.glob("thinwire-kernels*")
    assert folder.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    "cause",
    [
        {"files": {"llvmlite.py": TRAINS}},
        {"habit": "import llvmlite", "files": {"llvmlite.py": ""}},
        {
            "habit": "sys.path.insert(1, 'tools')",
            "files": {"tools/numba.py": "raise SystemExit(2)"},
        },
        {"env": {"NUMBA_DISABLE_JIT": "1"}},
    ],
    ids=["hidden", "hidden and imported", "exits", "turned off"],
)
def test_the_run_goes_on_whatever_keeps_numba_from_loading(tmp_path, cause):
    assert outcome(tmp_path, **cause) == "without"
    assert not (tmp_path / "ran").exists()
