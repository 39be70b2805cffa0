"""Windows' own Python under Wine, beside Linux's. `make test-windows` runs these tests."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

WINE = os.environ.get("THINWIRE_WINE")
"""The folder that tools/wine.sh has set up. That script also keeps the tests off the network."""

LONG = 1800.0
"""Seconds that only a broken test waits."""

collect_ignore_glob = [] if WINE else ["*.py"]


class Program:
    """Python on a system, with its output so far, which is also in a file beside its folder."""

    def __init__(self, system, words, folder, variables):
        self.system, self.output = system, ""
        folder.mkdir(parents=True, exist_ok=True)
        env = os.environ | {"HF_HUB_OFFLINE": "1", "FLWR_TELEMETRY_ENABLED": "0"} | variables
        if system == "Windows":
            env = {k: v for k, v in env.items() if k not in ("PYTHONPATH", "PYTHONUTF8")}
            env["LC_ALL"] = "C.UTF-8"  # for Wine's file names; the code page is then 1252
        python = f"{WINE}/python" if system == "Windows" else sys.executable
        self.process = subprocess.Popen(
            [python, "-u", *map(str, words)],
            cwd=folder,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self._changed, self._ended = threading.Condition(), False
        threading.Thread(target=self._read, args=[f"{folder}.log"], daemon=True).start()

    def _read(self, log):
        with open(log, "ab", buffering=0) as file, self.process.stdout as lines:
            for line in lines:
                file.write(line)
                with self._changed:
                    self.output += line.decode(errors="replace").replace("\r\n", "\n")
                    self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def wait_for(self, pattern):
        """The first match in the output, as soon as there is one."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or re.search(pattern, self.output), LONG)
        match = re.search(pattern, self.output)
        assert match, f"{self.system} has not printed {pattern}:\n{self.output}"
        return match

    def finish(self, code=0):
        """Its whole output, once it has ended with this exit code and nothing of it is left."""
        with self._changed:
            closed = self._changed.wait_for(lambda: self._ended, LONG)
        assert closed, f"{self.system} has not ended:\n{self.output}"
        assert self.process.wait(LONG) == code, f"{self.system}:\n{self.output}"
        return self.output

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)

    def kill(self):
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        self.process.stdin.close()


@contextlib.contextmanager
def starting(root):
    with contextlib.ExitStack() as stack:

        def start(system, *words, folder=None, **variables):
            """Start Python on "Linux" or "Windows", by default in a folder of that name."""
            program = Program(system, words, Path(root, folder or system), variables)
            stack.callback(program.kill)
            return program

        yield start


@pytest.fixture
def start(tmp_path):
    with starting(tmp_path) as start:
        yield start


@pytest.fixture(scope="module")
def module_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("programs")


@pytest.fixture(scope="module")
def start_for_module(module_folder):
    with starting(module_folder) as start:
        yield start
