"""Sockets that a thread sleeps on, and a descriptor by which other threads wake it.

`selectors` chooses among the same calls, but it adds Python code to every message's path, and no
other thread may change a selector while one sleeps on it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import math
import os
import select
import socket
import time
from functools import partial
from typing import Any

from thinwire._base.system import kind
from thinwire._base.system.signals import interruptible

READ, WRITE = 1, 4
"""The bits of a mask: POLLIN and POLLOUT. Any other bit is an error, which reading reveals."""

CAN_SPIN = hasattr(os, "sched_yield")
"""Whether a thread can poll for microseconds, and leave its core to others meanwhile."""

give_way = getattr(os, "sched_yield", lambda: None)
"""With more processes than cores, the one that is waited for may need this very core."""

_ONE = b"\x01\0\0\0\0\0\0\0"

if not kind.WINDOWS:
    # `os.write` that keeps the interpreter's lock: the thread that is woken would take it at once,
    # and whoever woke it, in the middle of a backward pass, wait until that has done its work.
    _write = ctypes.PyDLL(None).write
    _write.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t)


class Waker:
    """A descriptor that another thread makes readable. It never blocks."""

    def __init__(self) -> None:
        if hasattr(os, "eventfd"):
            self._read = self._write = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._pair = None
        else:
            self._pair = socket.socketpair()
            for end in self._pair:
                end.setblocking(False)
            self._read, self._write = (end.fileno() for end in self._pair)
            if self._pair[1].family == socket.AF_INET:  # Windows' pairs are TCP connections
                self._pair[1].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def fileno(self) -> int:
        """The descriptor to poll."""
        return self._read

    def signal(self) -> None:
        """Make it readable; any thread, and signal handlers, may call this."""
        if not kind.WINDOWS:
            _write(self._write, _ONE, 8)
        elif self._pair is not None:
            with contextlib.suppress(OSError):
                self._pair[1].send(_ONE)

    def clear(self) -> None:
        """Make it unreadable again."""
        with contextlib.suppress(BlockingIOError):
            if self._pair is None:
                os.read(self._read, 4096)
            else:
                self._pair[0].recv(4096)

    def close(self) -> None:
        """Give the descriptor back."""
        if self._pair is None:
            os.close(self._read)
        else:
            for end in self._pair:
                end.close()


class Poller:
    """Descriptors that one thread sleeps on; others may change them while it does.

    Args:
        waker: ends a sleep.
        alone: nothing but the waker will be watched, for which poll is cheaper than epoll.
    """

    def __init__(self, waker: Waker, alone: bool = False):
        self._epoll = hasattr(select, "epoll") and not alone
        make = getattr(select, "epoll" if self._epoll else "poll", _Select)
        self._poll: Any = make()
        self._waker = waker
        self.poll_now = partial(self._poll.poll, 0)
        self._poll.register(waker.fileno(), READ)

    def register(self, fd: int, mask: int) -> None:
        """Begin to watch `fd`."""
        self._poll.register(fd, mask)
        self._refresh()

    def modify(self, fd: int, mask: int) -> None:
        """Watch `fd` for something else."""
        self._poll.modify(fd, mask)
        self._refresh()

    def unregister(self, fd: int) -> None:
        """End watching `fd`."""
        self._poll.unregister(fd)
        self._refresh()

    def _refresh(self) -> None:
        if not self._epoll:  # the others see no change before the next call
            self._waker.signal()

    def poll(self, until: float) -> list[tuple[int, int]]:
        """Sleep until something happens, or at most until `time.monotonic()` is `until`."""
        if until == math.inf:
            return self._poll.poll()
        # Rounded up: waking a little early would mean polling once more.
        return self.poll_for(math.ceil(max(0.0, until - time.monotonic()) * 1e3))

    def poll_for(self, milliseconds: int) -> list[tuple[int, int]]:
        """Sleep until something happens, or at most for so long."""
        return self._poll.poll(milliseconds / 1e3 if self._epoll else milliseconds)

    def close(self) -> None:
        """Give the descriptor back."""
        if self._epoll:
            self._poll.close()


class _Select:
    """`select.poll` for Windows, which watches up to 512 sockets. It may return early."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, fd: int, mask: int) -> None:
        self._masks[fd] = mask

    modify = register

    def unregister(self, fd: int) -> None:
        del self._masks[fd]

    def poll(self, milliseconds: int | None = None) -> list[tuple[int, int]]:
        masks = self._masks.copy()
        writers = [fd for fd, mask in masks.items() if mask & WRITE]
        seconds = interruptible(None if milliseconds is None else milliseconds / 1e3)
        try:
            readable, writable, _ = select.select(list(masks), writers, [], seconds)
        except OSError as error:
            if error.errno in (errno.ENOTSOCK, errno.EBADF) and masks != self._masks:
                return []  # another thread has closed one
            raise
        return [(fd, READ) for fd in readable] + [(fd, WRITE) for fd in writable]
