"""Ctrl-Z and `fg`: a process that prepares for its stop, and then stops as the shell expects.

Windows has no Ctrl-Z, so nothing here acts there.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from thinwire._base.interrupts import handling
from thinwire._base.system import kind

_CROSSED = 0.05
"""Python handles signals late, and then by their numbers. So a SIGCONT that is handled at most so
many seconds before Ctrl-Z may have come after it."""

_WAKER = """# thinwire: continues a paused command that is to end
import os, select, signal, sys
pid, *lines = map(int, sys.argv[1:])
endings = sum(1 << number - 1 for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))
poll = select.poll()
for line in lines:
    poll.register(line, select.POLLRDHUP)
while not select.select([0], [], [], 0.2)[0]:
    with open(f"/proc/{pid}/status", errors="replace") as file:
        status = dict(line.split(":", 1) for line in file)
    is_closed = any(events == select.POLLRDHUP for _, events in poll.poll(0))
    if "T" in status["State"] and (is_closed or int(status["ShdPnd"], 16) & endings):
        print("closed" * is_closed, end="", flush=True)
        os.killpg(os.getpgid(pid), signal.SIGCONT)
        break
"""


@dataclass
class _State:
    """Only the main thread uses it, where Python runs the handlers of signals."""

    is_handled: bool = False
    is_woken: bool = False
    depth: int = 0
    deferred: Callable[[], None] | None = None
    continued_at: float = -1.0
    asked_at: float | None = None


_state = _State()


@contextlib.contextmanager
def on_ctrl_z(pause: Callable[[], None]) -> Iterator[None]:
    """Within, Ctrl-Z calls `pause` in the main thread, which is to call `stop_until_continued`."""
    if kind.WINDOWS or signal.getsignal(signal.SIGTSTP) in (signal.SIG_IGN, None):
        yield
        return

    def act() -> None:
        try:
            pause()
        finally:
            _state.asked_at = None

    def on_stop(*_: object) -> None:
        if _state.asked_at is None:
            _state.asked_at = time.time()
            with undisturbed():
                _state.deferred = act

    was_handled = _state.is_handled
    _state.is_handled = True
    try:
        with handling({signal.SIGTSTP: on_stop, signal.SIGCONT: _on_continue}):
            yield
    finally:
        _state.is_handled = was_handled


@contextlib.contextmanager
def undisturbed() -> Iterator[None]:
    """Ctrl-Z takes effect only after this block, as after a message that must be sent whole."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _state.depth += 1
    try:
        yield
    finally:
        _state.depth -= 1
        if not _state.depth and (act := _state.deferred):
            _state.deferred = None
            act()


def stop_until_continued(lines: Sequence[socket.socket] = ()) -> bool:
    """Stop this process as Ctrl-Z would have. Blocks.

    A stopped process gets no signal but SIGKILL, so a plain `kill` would leave it there. On Linux,
    a small process beside it continues it then, and also when the other end closes one of `lines`.

    Returns:
        Whether such a closed connection has ended the stop, and not the user.
    """
    if kind.WINDOWS:
        return False
    waker = _start_waker(lines)
    handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    try:
        # Another process of the job may have stopped at once, and the user may have typed `fg`.
        if _state.asked_at is None or _state.continued_at < _state.asked_at - _CROSSED:
            signal.raise_signal(signal.SIGTSTP)
    finally:
        signal.signal(signal.SIGTSTP, handler)
        answer = waker.communicate()[0] if waker else b""
    _state.is_woken = bool(answer)
    return _state.is_woken


def stop_again() -> None:
    """If a closed connection has ended the last stop, wait for the user after all. Blocks."""
    if _state.is_woken and threading.current_thread() is threading.main_thread():
        stop_until_continued()


def _start_waker(lines: Sequence[socket.socket]) -> subprocess.Popen[bytes] | None:
    if not kind.LINUX:
        return None
    numbers = [line.fileno() for line in lines if line.fileno() >= 0]
    with contextlib.suppress(OSError):
        return subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _WAKER, *map(str, [os.getpid(), *numbers])],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            pass_fds=numbers,
            start_new_session=True,
        )
    return None


def _on_continue(*_: object) -> None:
    _state.continued_at = time.time()


def _stop_as_usual() -> None:
    """A forked process, such as a loader's worker, has nobody to tell."""
    if _state.is_handled:
        _state.is_handled = False
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.signal(signal.SIGCONT, signal.SIG_DFL)


kind.in_forked_children(_stop_as_usual)
