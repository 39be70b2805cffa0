"""Makes a process slower, by having the system stop it for a part of every moment."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

import psutil

_TURN = 0.005
"""Seconds for which the process runs at a time. A step must hold several turns, or the stops would
make some steps much slower and leave others out."""

_SEARCH = 0.1
"""Seconds between two looks for a process that hasn't started yet."""


@contextlib.contextmanager
def slowed(launcher: int, word: str, speed: float) -> Iterator[None]:
    """Within, the launcher's descendants whose commands have this word run only part of the time.

    Args:
        launcher: A process id.
        word: An argument of the commands, such as the script's name.
        speed: The fraction of the time in which they may run, above 0 and at most 1.
    """
    is_over = threading.Event()

    def slow_down() -> None:
        while not is_over.wait(_SEARCH):
            with contextlib.suppress(psutil.Error):  # one has ended, and a restart brings others
                children = psutil.Process(launcher).children(recursive=True)
                processes = [child for child in children if word in _command_of(child)]
                if processes:
                    _take_turns(processes, speed, is_over)

    thread = threading.Thread(target=slow_down, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _command_of(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def _take_turns(processes: list[psutil.Process], speed: float, is_over: threading.Event) -> None:
    began = time.monotonic()
    running = 0.0
    while not is_over.is_set():
        resumed = time.monotonic()
        time.sleep(_TURN)
        with contextlib.ExitStack() as stack:
            for process in processes:
                process.suspend()
                stack.callback(process.resume)
            now = time.monotonic()
            running += now - resumed
            # Each sleep ends late, which the next stop makes up for.
            time.sleep(max(began + running / speed - now, 0.0))
