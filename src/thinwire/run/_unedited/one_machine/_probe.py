"""Finds out whether a process that the script starts by `multiprocessing` is meant as a rank.

No name tells a rank from a helper that prepares data. So the process really starts. If it opens a
process group, it asks for a restart, after which `_workers.py` runs that function as the ranks.
A pool's processes take any task, so a group in one of them is refused.
This module is imported in such a process, and doesn't import torch.
"""

from __future__ import annotations

import functools
import inspect
import os
from typing import Any, NoReturn
from urllib.parse import urlparse

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch
from thinwire.errors import InputError
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.restarts._created import note_creations
from thinwire.run._unedited.restarts._fallback import Fallback, Level
from thinwire.run._unedited.restarts.restart import request_restart

_C10D = "torch.distributed.distributed_c10d"

_IN_POOL = (
    "the program opens a process group in a pool of processes, such as a Pool or a "
    "ProcessPoolExecutor, whose tasks can't be given to other hosts. Start the ranks with "
    "torch.multiprocessing.spawn, or with a Process for each"
)

_parents: set[int] = set()
"""The processes that have started a probe. Only a forked child inherits this."""


def start_probed(start: Any, process: Any, worker: str, size: int, mailbox: Mailbox | None) -> None:
    """Start a process with the probe in it.

    Args:
        start: The plain `Process.start`.
        process: It is forked or pickled with its attributes.
        worker: The name of its function.
        size: The run's number of ranks.
        mailbox: None if a restart would lose work.
    """
    variables = None if mailbox is None else (mailbox.folder, mailbox.rank, mailbox.may_restart)
    _parents.add(os.getpid())
    _start_with(start, process, functools.partial(_run, process, worker, size, variables))


def start_in_pool(start: Any, process: Any, mailbox: Mailbox) -> None:
    """Start a pool's process, which ends the run if it opens a group of several ranks."""
    run = functools.partial(_run_in_pool, process, mailbox.folder, mailbox.rank)
    _start_with(start, process, run)


def _start_with(start: Any, process: Any, run: Any) -> None:
    vars(process)["run"] = run
    try:
        start(process)
    finally:
        del vars(process)["run"]


def _run_in_pool(process: Any, folder: str, rank: int | None) -> None:
    def check(size: int) -> None:
        if size > 1:  # a task may open a group of its own, as to convert a checkpoint
            error = InputError(_IN_POOL)
            # The program may never ask for this task's result, and a pool replaces a process
            # whose initializer has failed.
            Mailbox(folder, rank).tell_error(error)
            raise error

    def on_rendezvous(plain: Any, *args: Any, **kwargs: Any) -> Any:
        from thinwire.run._unedited.one_machine._machine import group_number

        given = inspect.signature(plain).bind(*args, **kwargs).arguments
        check(group_number("world_size", given, urlparse(given["url"])))
        return plain(*args, **kwargs)

    def on_group(plain: Any, group_size: int, *args: Any, **kwargs: Any) -> Any:
        check(group_size)
        return plain(group_size, *args, **kwargs)

    def watch(c10d: Any) -> None:
        patch(f"{_C10D}.rendezvous", on_rendezvous, on=c10d)
        patch(f"{_C10D}._new_process_group_helper", on_group, on=c10d)  # with `store=`

    del vars(process)["run"]
    when_imported(_C10D, watch)
    process.run()


def _run(process: Any, worker: str, size: int, variables: Any) -> None:
    def on_group(*_: Any, **__: Any) -> NoReturn:
        name = worker.rpartition(".")[2]
        if variables is None:
            raise InputError(
                f"{name} opens a process group in a new process, after the program has trained. "
                "Start that part of the program by itself"
            )
        folder, rank, may_restart = variables
        if not may_restart:
            raise InputError(
                f"the program runs {name} as its own ranks, so it needs --hosts. On several PCs: "
                f"thinwire run --hosts 2 SCRIPT. On this one: --hosts 1 --processes {size}"
            )
        reason = f"the program runs {name} as its own ranks"
        request_restart(Mailbox(folder, rank), Fallback(Level.OWN_WORKERS, reason, worker))

    def watch(c10d: Any) -> None:
        for name in ("rendezvous", "_new_process_group_helper"):  # the latter with `store=`
            patch(f"{_C10D}.{name}", on_group, on=c10d)

    del vars(process)["run"]
    if variables is not None and variables[2] and not _parents:
        # A worker may open its log first, which would keep its folder from being moved aside.
        note_creations(Mailbox(*variables[:2]))
    when_imported(_C10D, watch)
    when_imported("torch", functools.partial(_allow_any_gpu, size))
    process.run()


def _allow_any_gpu(size: int, torch: Any) -> None:
    """Or a worker would fail at another host's GPU, before any has opened the group."""
    from thinwire.run._unedited.one_machine._gpus import renumber_functions, renumber_tensors

    if 0 < (count := torch.cuda.device_count()) < size:
        renumber_functions(lambda index: index % count)
        renumber_tensors(lambda index: index % count)
