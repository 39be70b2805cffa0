"""Processes forked from a server that has imported torch and its optimizers once for all of them.

Torch takes seconds to import, and seconds more with the first optimizer, which loads its compiler.
A pool of fresh interpreters pays that once a process; forked ones share it, in time and in memory.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import sys
import threading
from collections.abc import Iterator
from multiprocessing import forkserver
from multiprocessing.connection import wait
from types import ModuleType
from typing import TYPE_CHECKING

from thinwire._base.system.signals import without_interrupts

if TYPE_CHECKING:  # Windows has none
    from multiprocessing.context import ForkServerContext, SpawnContext


_FORKS = "forkserver" in multiprocessing.get_all_start_methods()


def start_server() -> None:
    """Begin importing beside this process, if that hasn't begun; returns at once.

    The server ends with this process. It is told here what to import, once; a process has one.
    """
    if not _FORKS:
        return
    forkserver.set_forkserver_preload(["thinwire.run._forked"])
    with without_interrupts():
        forkserver.ensure_running()


def fork_context() -> ForkServerContext | SpawnContext:
    """The context whose processes are forked from the server, which is started where needed.

    Windows can't fork, so each of its processes imports torch.
    """
    start_server()
    if _FORKS:
        return multiprocessing.get_context("forkserver")
    return multiprocessing.get_context("spawn")


@contextlib.contextmanager
def without_main() -> Iterator[None]:
    """Processes started within don't run the user's script again, as multiprocessing has them do:
    so it needs no `if __name__ == "__main__"`."""
    main, sys.modules["__main__"] = sys.modules["__main__"], ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def load_compiler() -> None:
    """Make an optimizer: with the first one torch loads its compiler, which takes as long as torch
    itself."""
    import torch

    torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)


def end_with_parent() -> None:
    """End this process when the one that asked for it is gone, however that ended.

    Called in a process of the context. Its parent by the kernel is the server, and each process
    keeps the server alive: only the pipe to the one that asked tells.
    """
    parent = multiprocessing.parent_process()
    assert parent is not None

    def watch() -> None:
        wait([parent.sentinel])
        os._exit(1)

    threading.Thread(target=watch, name="thinwire-parent", daemon=True).start()


def without_processes(arguments: list[str]) -> Iterator[str]:
    """A command line without its option --processes."""
    skip = False
    for argument in arguments:
        if skip:
            skip = False
        elif argument == "--processes":
            skip = True
        elif not argument.startswith("--processes="):
            yield argument
