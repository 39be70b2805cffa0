"""The end of a process that is still training: the other ranks get a goodbye, or its error."""

from __future__ import annotations

import atexit
import os
import sys
import traceback
from collections.abc import Callable
from types import TracebackType

_registered: set[tuple[int, object]] = set()


def at_exit(leave: Callable[[BaseException | None], None]) -> None:
    """Call `leave` with an uncaught exception, and with None at exit; not in forked children.

    Each function is registered once. The one registered last is called first at exit.
    """
    pid, before = os.getpid(), sys.excepthook
    if (pid, leave) in _registered:
        return
    _registered.add((pid, leave))

    def failed(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        before(kind, error, trace)
        if pid == os.getpid():
            leave(error)

    def ended() -> None:
        if pid != os.getpid():
            return
        try:
            leave(None)
        except BaseException:
            # An exception in an exit handler does not change the exit code.
            traceback.print_exc()
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(1)

    sys.excepthook = failed
    atexit.register(ended)
