"""The signals that tell a process to end.

On Windows, Ctrl-C interrupts `time.sleep` but no other wait: not one for a lock, an event, a queue,
a thread, a process or a socket. A main thread waits for those in turns of `interruptible(seconds)`.
"""

from __future__ import annotations

import contextlib
import ctypes
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

from thinwire._base.system import kind

TERMINATE: signal.Signals = getattr(signal, "SIGBREAK", signal.SIGTERM)
"""What a launcher asks its processes to end with. Windows can't send a SIGTERM that is handled."""

ENDINGS: tuple[signal.Signals, ...] = (
    (signal.SIGTERM, TERMINATE) if kind.WINDOWS else (signal.SIGTERM, signal.SIGHUP)
)
"""The signals besides Ctrl-C that ask for the end: a launcher's, and a closed terminal's."""

CAN_INTERRUPT = not kind.WINDOWS
"""Whether a launcher can send Ctrl-C to a process that the terminal's doesn't reach."""

_TURN = 0.2


def unignored_endings() -> list[signal.Signals]:
    """Those of `ENDINGS` that this process wasn't started to ignore, as by `nohup`."""
    return [number for number in ENDINGS if signal.getsignal(number) != signal.SIG_IGN]


def ignores_hangup() -> bool:
    """Whether this process was started to outlive its terminal, as by `nohup`."""
    return not kind.WINDOWS and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


def accept_interrupts() -> None:
    """Undo `without_interrupts` in a process that was started within it."""
    if sys.platform == "win32":
        ctypes.WinDLL("kernel32").SetConsoleCtrlHandler(None, False)
    else:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def interrupt(process: subprocess.Popen[Any]) -> None:
    """Send Ctrl-C to one process. Windows can't, and ends the process instead."""
    process.send_signal(signal.SIGTERM if kind.WINDOWS else signal.SIGINT)


def interruptible(seconds: float | None) -> float | None:
    """How long one turn of a wait may block, so that Ctrl-C is noticed. None is without end."""
    if not kind.WINDOWS:
        return seconds
    return _TURN if seconds is None else min(seconds, _TURN)


@contextlib.contextmanager
def without_interrupts() -> Iterator[None]:
    """Ctrl-C reaches all processes of a terminal. Those started within are never to see it: until
    they can say so themselves, importing torch, each would print its own traceback."""
    if sys.platform == "win32":
        ignore = ctypes.WinDLL("kernel32").SetConsoleCtrlHandler
        ignore(None, True)  # processes inherit this
        try:
            yield
        finally:
            ignore(None, False)
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def describe_exit(code: int) -> str:
    """How a process ended, from `Popen.returncode`.

    >>> describe_exit(2), describe_exit(-15), describe_exit(0xC0000005)
    ('ended with exit code 2', 'was killed by SIGTERM', 'crashed with status 0xC0000005')
    """
    if code < 0:
        with contextlib.suppress(ValueError):
            return f"was killed by {signal.Signals(-code).name}"
        return f"was killed by signal {-code}"
    if code == 0xC000013A:
        return "was ended by Ctrl-C or Ctrl-Break"
    if code >= 0xC0000000:
        return f"crashed with status 0x{code:08X}"
    return f"ended with exit code {code}"
