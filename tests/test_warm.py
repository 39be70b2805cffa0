"""A program that starts warm cannot be told from one in an interpreter of its own."""

from __future__ import annotations

import locale
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.warm,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="elsewhere all programs start afresh"),
]

SEEN = """
import os, signal, sys
print(__name__, sys.argv, sys.path[0], sys.orig_argv[1:], os.getcwd(), os.environ["ASKED"])
print(os.getppid(), os.getpgrp() == os.getpid(), signal.getsignal(signal.SIGINT))
print(sys.stdin.read(), file=sys.stderr)
print(signal.pthread_sigmask(signal.SIG_BLOCK, []), sys.stdout.line_buffering)
"""
ENDS = {
    "well": "import atexit; atexit.register(print, 'last'); print('first', end=' ')",
    "by a code": "import sys; sys.exit(7)",
    "by a word": "import sys; sys.exit('no')",
    "by an exception": "def fail():\n    1 / 0\nfail()",
    "by ctrl-c": "import os, signal; os.kill(os.getpid(), signal.SIGINT); signal.pause()",
    "by sigterm": "import os, signal; os.kill(os.getpid(), signal.SIGTERM)",
    "by another program": "import os, sys; print('x', flush=True); "
    "os.execve(sys.executable, [sys.executable, '-c', 'print(5); exit(3)'], os.environ)",
    "after a child": "import os, subprocess, sys; "
    "ask = 'import os, sys; sys.exit(os.getppid() != int(sys.argv[1]))'; "
    "print(subprocess.call([sys.executable, '-c', ask, str(os.getpid())]))",
}


def both(folder: Path, *words: str) -> list[tuple[int, str, str]]:
    """What the program comes to in an interpreter of its own, and warm."""
    found, programs = [], sys.modules["warm"].programs
    for programs.active in (False, True):
        done = subprocess.run(
            [sys.executable, *words, "--", "ü"],
            cwd=folder,
            env={**os.environ, "ASKED": "so"},
            input="given",
            capture_output=True,
            text=True,
            timeout=100,
            start_new_session=True,
        )
        found.append((done.returncode, done.stdout, done.stderr))
    return found


@pytest.mark.parametrize("how", ["script", "module", "text"])
def test_it_finds_itself_in_the_same_place(how: str, tmp_path: Path):
    (tmp_path / "seen.py").write_text(SEEN)
    words = {"script": ["seen.py"], "module": ["-u", "-m", "seen"], "text": ["-c", SEEN]}[how]
    cold, warm = both(tmp_path, *words)
    assert cold[0] == 0, cold
    assert warm == cold


@pytest.mark.parametrize("end", ENDS)
def test_it_ends_alike(end: str, tmp_path: Path):
    cold, warm = both(tmp_path, "-c", ENDS[end])
    assert warm == cold


def test_a_signal_that_comes_before_it_has_begun_ends_it():
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    process.terminate()
    assert process.wait(30) == -signal.SIGTERM


def test_a_folder_on_the_path_is_found_alike_and_may_hide_a_library(tmp_path: Path, monkeypatch):
    (folder := tmp_path / "site").mkdir()
    (folder / "sitecustomize.py").write_text("import sys; print('first', sys.orig_argv[1])")
    path = filter(None, [str(folder), os.environ.get("PYTHONPATH")])
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path))
    ask = "import sys; print(sys.path[1]); sys.exit('torch' in sys.modules)"
    shown = f"first -c\n{folder}\n"
    assert both(tmp_path, "-c", ask) == [(0, shown, ""), (1, shown, "")]
    (folder / "pytest.py").touch()
    assert both(tmp_path, "-c", ask) == [(0, shown, "")] * 2


def test_settings_of_the_hub_reach_its_library(tmp_path: Path, monkeypatch):
    ask = "from huggingface_hub import constants; print(constants.HF_HUB_CACHE)"
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    assert both(tmp_path, "-c", ask) == [(0, f"{tmp_path}\n", "")] * 2


def test_torch_is_there_and_settings_of_the_interpreter_are_kept():
    ask = "import sys; print('torch' in sys.modules, sys.flags.optimize)"
    for level, known in ("", "True 0"), ("1", "False 1"):
        env = {**os.environ, "PYTHONOPTIMIZE": level} if level else None
        said = subprocess.run([sys.executable, "-c", ask], env=env, capture_output=True, text=True)
        assert said.stdout.strip() == known


@pytest.mark.parametrize(("threads", "is_warm"), [("1", True), ("7", False)])
def test_a_local_joiner_is_warm_if_its_variables_change_nothing(threads: str, is_warm: bool):
    if os.environ.get("OMP_NUM_THREADS") != "1" or locale.getencoding() != "UTF-8":
        pytest.skip("needs the variables of `make test`, and UTF-8")
    env = {**os.environ, "MKL_NUM_THREADS": threads, "PYTHONUTF8": "1"}
    ask = "import sys; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", ask], env=env).returncode == is_warm
