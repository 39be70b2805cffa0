"""Keeps the loops between `distribute` and `finish`, and closes them when the process ends."""

from __future__ import annotations

import atexit
import os
import sys
import traceback
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import NamedTuple

import torch

from thinwire.errors import InputError
from thinwire.loop.core._loop import Loop
from thinwire.loop.record._journal import Journal
from thinwire.loop.record._stats import Stats


class Ended(NamedTuple):
    """What is left of a loop after `finish`."""

    optimizer: weakref.ref[torch.optim.Optimizer]
    journal: Journal | None
    stats: Stats


running: list[Loop] = []
"""The open loops, in the order in which they began."""

ended: list[Ended] = []
"""The loops that have ended since one last began while no other was open."""

_registered: set[tuple[int, object]] = set()


def running_loop(what: str, optimizer: torch.optim.Optimizer | None = None) -> Loop:
    """The running loop of this optimizer, or the only running loop.

    Args:
        what: the call that needs it, for the message.
        optimizer: selects the loop; None where only one runs.

    Raises:
        InputError: there is none, or there are several.
    """
    meant = [lo for lo in running if optimizer is None or lo.optimizer is optimizer]
    if len(meant) != 1:
        raise InputError(
            f"{what} found {len(meant)} models in training; call it between distribute() and "
            "finish(), and pass the optimizer if there are several"
        )
    return meant[0]


def running_loops(what: str, optimizer: torch.optim.Optimizer | None = None) -> list[Loop]:
    """As `running_loop`, but all loops where they train one model by one method."""
    if optimizer is None and len({(id(lo.model), repr(lo.method)) for lo in running}) == 1:
        return list(running)
    return [running_loop(what, optimizer)]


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
