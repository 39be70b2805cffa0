"""Lets Ctrl-C end a program that has started its own ranks, where no launcher does that."""

from __future__ import annotations

import signal

from _shim_pace import SETTINGS


def end_at_ctrl_c() -> None:
    """A spawned worker may wait for ever for one that has ended. A user would kill it."""
    if not SETTINGS.get("has_launcher", True):
        signal.signal(signal.SIGINT, signal.SIG_DFL)
