"""The new Python in which a rank runs one worker of the program.

On one machine, a spawned worker finds nothing that the program or an earlier worker has left in a
module, in torch or on the GPU. Only a new process gives that. It is a whole rank, with the method,
the files and the rescue (`run_worker` in `rank.py`), while its parent only waits.
"""

from __future__ import annotations

import contextlib
import multiprocessing.spawn
import os
import pickle
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from thinwire.run._unedited._mailbox import TURN
from thinwire.run._unedited.one_machine._variables import Changes
from thinwire.run.program import Program

_COMMAND = (sys.executable, "-m", "thinwire", "run", "--worker")


@dataclass
class Order:
    """What a spawned process gets from its parent. Paths are relative to the ranks' first folder.

    Attributes:
        call: The function with its arguments, from `pack`.
        variables: Those that the program has changed.
        folder: The working folder.
        path: The folders that the program has put on Python's path.
        argv: `sys.argv`.
        main_name: The name of the main module; empty for a file.
        main_file: That file.
    """

    call: bytes
    variables: Changes
    folder: str
    path: list[str]
    argv: list[str]
    main_name: str
    main_file: str

    def prepare(self, first_folder: Path, path: list[str]) -> None:
        """Import the program here, as a spawned process does. `path` is Python's own."""
        for name, value in self.variables.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        added = [os.path.normpath(first_folder / entry) for entry in self.path]
        data: dict[str, object] = {
            "sys_path": [*added, *path],
            "sys_argv": self.argv,
            "dir": str(first_folder / self.folder),
        }
        if self.main_name:
            data["init_main_from_name"] = self.main_name
        else:
            data["init_main_from_path"] = os.path.normpath(first_folder / self.main_file)
        multiprocessing.spawn.prepare(data)


@dataclass
class Job:
    """What the new process gets from its rank.

    Attributes:
        order: From rank 0.
        program: The rank's.
        handover: The folder of the rank's `Handover`.
        authkey: That of `multiprocessing`, with which it fetches tensors in shared memory.
    """

    order: Order
    program: Program
    handover: str
    authkey: bytes

    def run(self, variables: dict[str, str], folder: Path) -> None:
        """Start the process, and wait for it. If it fails, this one ends in the same way."""
        # Not by a file, since the order may hold secrets. A spawned worker has no input anyway.
        process = subprocess.Popen(_COMMAND, stdin=subprocess.PIPE, env=variables, cwd=folder)
        assert process.stdin is not None
        try:
            with contextlib.suppress(OSError), process.stdin:  # its exit code tells why
                pickle.dump(self, process.stdin)
            _await(process)
        except BaseException:
            # The launcher's signal reaches both, and the worker needs its time to save.
            _await(process)
            raise
        if process.returncode:
            _end_with(process.returncode)

    @staticmethod
    def receive() -> Job:
        """In the new process."""
        job = pickle.load(sys.stdin.buffer)
        multiprocessing.current_process().authkey = job.authkey
        return job


def _await(process: subprocess.Popen[bytes]) -> None:
    while process.poll() is None:  # on Windows, no signal interrupts `wait`
        time.sleep(TURN)


def _end_with(code: int) -> NoReturn:
    """The worker has told its error. After a crash, the launcher reads the cause from this code."""
    if code < 0:
        with contextlib.suppress(OSError, ValueError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(code - (1 << 32) if code >= 1 << 31 else code)  # it takes a signed number
