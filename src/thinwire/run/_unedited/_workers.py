"""Runs the workers that a program starts for its GPUs as the run's ranks, one on each.

    rank 0                                  every other rank
    the program's code before its workers   waits
    spawn(work, nprocs=N)        ── order ─► imports the program, as a spawned process does
    work(0)                                 work(rank)
    waits                        ◄─ done ──
    the code after them          ── end ───► ends

So the code around the workers runs once, as it does on one machine, and all workers get the folder
names, seeds and ports that it has chosen. A worker runs in the rank's own process, where the
method, the files and the rescue are in place.

Forked workers inherit more than their arguments. For them, and for a program that opens its group
without any workers, the order is to run the whole program up to there.

`_probe.py` has found out in an earlier start which function is the worker.
"""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import multiprocessing.process
import multiprocessing.spawn
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.multiprocessing.spawn import ProcessContext

from thinwire._base import log
from thinwire._base.own_code import package_of
from thinwire._base.patching import patch
from thinwire.errors import InputError
from thinwire.run._spawning import guard_loader_workers
from thinwire.run._unedited._calls import (
    Line,
    Remotes,
    copy_of,
    is_shared,
    pack,
    serve_objects,
    unpack,
)
from thinwire.run._unedited._fallback import Fallback, Level
from thinwire.run._unedited._machine import Machine
from thinwire.run._unedited._mailbox import TURN, Mailbox
from thinwire.run._unedited._one_folder import meet_ranks
from thinwire.run._unedited._probe import start_probed
from thinwire.run._unedited.restart import request_restart
from thinwire.run.program import Program

_HELPERS = ("torch.utils.", "torch._", "multiprocessing.", "concurrent.", "thinwire.")
"""The modules whose processes are never ranks: a loader's workers, pools and managers."""

_OF_ONE_RANK = ("RANK", "LOCAL_RANK", "CUDA_VISIBLE_DEVICES", "PYTHONPATH", "PATH")
"""Variables that the workers on other ranks don't get from the program."""

_END = b""
_RUN_PROGRAM = b"run the program"
"""The orders that aren't a pickled `_Order`."""

_Call = Callable[[], object]


@dataclass
class _Order:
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
    variables: dict[str, str]
    folder: str
    path: list[str]
    argv: list[str]
    main_name: str
    main_file: str


class _WorkerEnded(SystemExit):
    """Keeps a rank that has run the program up to its worker from running the code after it."""


class Workers:
    """One rank's part.

    Args:
        machine: This rank's view.
        mailbox: Leads to the launcher.
        may_restart: Says whether a restart would lose no work.
        end_training: Ends the method after a worker has returned. Blocks.
        has_lost_host: Says whether a joiner is lost.

    Attributes:
        have_children_run: Whether the script has started processes that may have been its ranks.
    """

    def __init__(
        self,
        machine: Machine,
        mailbox: Mailbox,
        may_restart: Callable[[], bool],
        end_training: Callable[[], None],
        has_lost_host: Callable[[], bool],
    ):
        self.have_children_run = False
        self._machine = machine
        self._mailbox = mailbox
        self._may_restart = may_restart
        self._end_training = end_training
        self._has_lost_host = has_lost_host
        self._is_led = mailbox.has_level(Level.OWN_WORKERS)
        self._known = {x.worker for x in mailbox.fallbacks if x.level is Level.OWN_WORKERS}
        self._pending: list[Any] = []
        self._is_in_worker = False
        self._do_all_run = False  # whether all ranks have been told to run the program
        self._pid = os.getpid()
        # A Python that the program has started may begin in another folder.
        self._folder = Path(os.environ.setdefault("THINWIRE_FIRST_FOLDER", os.getcwd()))
        self._path = list(sys.path[1:])
        self._variables: dict[str, str] = {}

    def install(self) -> None:
        """Call last before the script's first line."""
        self._variables = dict(os.environ)
        patch("multiprocessing.process.BaseProcess.start", self._on_start)
        for module in ("torch.multiprocessing", "torch.multiprocessing.spawn"):
            # The function `spawn` hides the module of that name.
            patch(f"{module}.start_processes", self._on_spawn, on=sys.modules[module])
        self._machine.before_group = self._before_group

    def run(self, program: Program) -> None:
        """Run the program, or this rank's part of it. Blocks."""
        if self._is_led and self._machine.rank:
            self._follow(program)
            return
        try:
            program.run()
        except SystemExit as end:
            if end.code:
                raise
        self._check_pending()
        if self._is_led:
            self._order([_END] * self._machine.size)

    # The program's calls.

    @property
    def _may_start_ranks(self) -> bool:
        is_rank_itself = self._is_in_worker or self._machine.has_group or dist.is_initialized()
        return os.getpid() == self._pid and not is_rank_itself

    def _on_spawn(self, plain: Any, *args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(plain).bind(*args, **kwargs)
        given.apply_defaults()
        function, count = given.arguments["fn"], given.arguments["nprocs"]
        machine = self._machine
        name = _name_of(function)
        if not self._may_start_ranks:
            return plain(*args, **kwargs)
        callers = [package_of(frame) for frame, _ in traceback.walk_stack(sys._getframe())]
        if machine.has_counted_for(count, callers) and self._may_restart():
            # A single worker may open no group, and would train alone to its end.
            reason = f"the program starts a worker for each of this host's {count} GPUs"
            request_restart(self._mailbox, Fallback(Level.OWN_WORKERS, reason, name))
        # The program has counted its GPUs, or it has trained, and no restart can find out more.
        is_guessed = "" in self._known or (self._is_led and not self._may_restart())
        if name not in self._known and not (is_guessed and count == machine.size):
            return plain(*args, **kwargs)
        self._check_count(name, count)
        calls = [functools.partial(function, i, *given.arguments["args"]) for i in range(count)]
        self._run_ranks(calls, given.arguments["start_method"])
        return None if given.arguments["join"] else ProcessContext([], [])

    def _on_start(self, plain: Any, process: Any) -> None:
        target = vars(process).get("_target") or type(process)
        if getattr(target, "__module__", "") == "torch.multiprocessing.spawn":
            target = process._args[0]
        name = _name_of(target)
        if name.startswith(_HELPERS) or not self._may_start_ranks:
            plain(process)
        elif name not in self._known:
            self.have_children_run = True
            is_late = self._mailbox.may_restart and not self._may_restart()
            mailbox = None if is_late else self._mailbox
            start_probed(plain, process, name, self._machine.size, mailbox)
        else:
            self._add_process(process, name)

    def _add_process(self, process: Any, name: str) -> None:
        """In a loop of `Process`, the last start runs all workers."""
        call = process.run
        if type(process).run is multiprocessing.process.BaseProcess.run:
            call = functools.partial(process._target, *process._args, **process._kwargs)
        self._pending.append((process, call, name))
        if len(self._pending) < self._machine.size:
            process._popen = _NoProcess(self._check_pending)
            return
        pending, self._pending = self._pending, []
        for other, _, _ in pending:
            other._popen = None
            # A subclass is pickled whole, and this key refuses that.
            other._config.pop("authkey", None)
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        self._run_ranks([call for _, call, _ in pending], method)
        for other, _, _ in pending:
            other._popen = _NoProcess(lambda: None)
            other._sentinel = other._popen.sentinel

    def _check_pending(self) -> None:
        if self._pending:
            self._check_count(self._pending[0][2], len(self._pending))

    def _check_count(self, name: str, count: int) -> None:
        if count != (size := self._machine.size):
            raise InputError(
                f"the program starts {name.rpartition('.')[2]} as {count} ranks, but the run has "
                f"{size}. Start it as on one machine with {size} GPUs"
            )

    def _before_group(self) -> None:
        leads = self._is_led and self._machine.rank == 0
        if leads and not self._is_in_worker and not self._do_all_run:
            self._let_all_run()

    # Rank 0.

    def _run_ranks(self, calls: list[Any], start_method: str) -> None:
        if rank := self._machine.rank:
            remotes = self._remotes()
            self._work(_with_shared(calls, [], remotes)[rank])
            meet_ranks(remotes.close)
            raise _WorkerEnded
        shared: list[Any] = []
        own = calls[0]
        may_send = start_method != "fork" and not self._do_all_run
        if may_send and (orders := self._pack(calls, shared)):
            # The program must not find what its worker has changed in the arguments.
            kept: list[Any] = []
            own = unpack(pack(own, kept, keeps_tensors=True), lambda position, _: kept[position])
            meet_ranks(functools.partial(self._order, orders))
        else:
            shared.clear()
            _with_shared(calls, shared, None)
            self._let_all_run()
        servers = [self._serve(rank, shared) for rank in range(1, self._machine.size)]
        for server in servers if shared else ():  # otherwise the steps needn't pay for polling
            server.start()
        self._work(own)
        for server in () if shared else servers:
            server.start()
        meet_ranks(functools.partial(self._await, servers))

    def _pack(self, calls: list[Any], shared: list[Any]) -> list[bytes]:
        """Each rank's order; none if the workers can't be given to another process."""
        main = sys.modules["__main__"]
        name = getattr(main.__spec__, "name", "")
        file = getattr(main, "__file__", "")
        if not (name or file):  # a notebook
            return []
        changed = dict(os.environ.items() - self._variables.items())
        variables = {
            key: value
            for key, value in changed.items()
            if key not in _OF_ONE_RANK and not key.startswith("THINWIRE_")
        }
        try:
            order = functools.partial(
                _Order,
                variables=variables,
                folder=self._relative("."),
                path=[self._relative(entry) for entry in sys.path if entry not in self._path],
                argv=sys.argv,
                main_name=name,
                main_file="" if name else self._relative(self._folder / file),
            )
            return [_END, *(pickle.dumps(order(pack(call, shared))) for call in calls[1:])]
        except Exception as error:  # such as a lambda, or a path on another drive
            log.tolerated("pickling the program's workers", error)
            return []

    def _relative(self, path: str | Path) -> str:
        return Path(os.path.relpath(path, self._folder)).as_posix()

    def _let_all_run(self) -> None:
        if self._do_all_run:
            raise InputError(
                "the program starts its workers a second time, and they can't be sent to the other "
                "ranks. Start them with the method spawn, or run one training at a time"
            )
        self._do_all_run = True
        self._order([_RUN_PROGRAM] * self._machine.size)

    def _order(self, orders: list[bytes]) -> None:
        for rank in range(1, self._machine.size):
            self._line("orders", rank).send(orders[rank])

    def _serve(self, rank: int, shared: list[Any]) -> threading.Thread:
        lines = self._line("requests", rank), self._line("replies", rank)
        return threading.Thread(target=serve_objects, args=(*lines, shared), daemon=True)

    def _await(self, servers: list[threading.Thread]) -> None:
        """Each server ends with its rank's worker."""
        while any(server.is_alive() for server in servers) and not self._has_lost_host():
            time.sleep(TURN)

    # The other ranks.

    def _follow(self, program: Program) -> None:
        rank = self._machine.rank
        guard_loader_workers()
        while (order := self._line("orders", rank).receive()) != _END:
            if order == _RUN_PROGRAM:
                self._do_all_run = True
                self._machine.take_gpu()
                try:
                    program.run()
                except _WorkerEnded:
                    continue
                return  # it has no workers
            meet_ranks(lambda: None)
            remotes = self._remotes()
            self._work(self._prepare(pickle.loads(order), remotes))
            meet_ranks(remotes.close)

    def _remotes(self) -> Remotes:
        rank = self._machine.rank
        return Remotes(self._line("requests", rank), self._line("replies", rank))

    def _prepare(self, order: _Order, remotes: Remotes) -> _Call:
        os.environ.update(order.variables)
        path = [os.path.normpath(self._folder / entry) for entry in order.path]
        data: dict[str, Any] = {
            "sys_path": [*path, *self._path],
            "sys_argv": order.argv,
            "dir": str(self._folder / order.folder),
        }
        if order.main_name:
            data["init_main_from_name"] = order.main_name
        else:
            data["init_main_from_path"] = os.path.normpath(self._folder / order.main_file)
        multiprocessing.spawn.prepare(data)
        self._machine.take_gpu()
        return unpack(order.call, remotes.find)

    # All ranks.

    def _work(self, call: _Call) -> None:
        """Run this rank's worker, and end what its process's end would."""
        self._is_in_worker = True
        try:
            call()
        except SystemExit as end:
            if end.code:
                raise
        self._end_training()
        if dist.is_initialized():
            dist.destroy_process_group()
        self._is_in_worker = False
        self._machine.has_group = False

    def _line(self, name: str, rank: int) -> Line:
        return Line(self._machine.store, f"{name}/{rank}")


class _NoProcess:
    """Stands for the `Popen` of a worker that runs as a rank.

    Args:
        before_wait: Raises an error if the worker hasn't run.
    """

    returncode = 0

    def __init__(self, before_wait: Callable[[], None]):
        self._before_wait = before_wait
        self.pid = os.getpid()
        self.sentinel, writer = multiprocessing.Pipe(duplex=False)
        writer.close()  # so the sentinel is ready

    def poll(self, *_: object) -> int:
        self._before_wait()
        return 0

    def wait(self, *_: object) -> int:
        return self.poll()

    def terminate(self) -> None:
        pass

    kill = interrupt = close = terminate


def _with_shared(calls: list[Any], shared: list[Any], remotes: Remotes | None) -> list[Any]:
    """Where every rank has run the program, each has queues of its own, and only rank 0's count.

    This lists the arguments that are shared objects, in an order that is equal on all ranks. With
    `remotes`, it returns the calls with rank 0's objects in their places.
    """

    def replaced(value: Any) -> Any:
        if not is_shared(value):
            return value
        shared.append(value)
        return value if remotes is None else remotes.find(len(shared) - 1, copy_of(value))

    def with_replaced(call: Any) -> Any:
        if not isinstance(call, functools.partial):  # the method `run` of a subclass
            return call
        keywords = {name: replaced(value) for name, value in call.keywords.items()}
        return functools.partial(call.func, *map(replaced, call.args), **keywords)

    return list(map(with_replaced, calls))


def _name_of(function: Any) -> str:
    while isinstance(function, functools.partial):
        function = function.func
    if not hasattr(function, "__qualname__"):
        function = type(function)
    return f"{function.__module__}.{function.__qualname__}"
