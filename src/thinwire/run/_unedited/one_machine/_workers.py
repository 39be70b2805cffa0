"""Runs the workers that a program starts for its GPUs as the run's ranks, one on each.

    rank 0                                  every other rank
    the program's code before its workers   waits
    spawn(work, nprocs=N)        ── order ─►
    a new process runs work(0)              a new process runs work(rank)
    waits                        ◄─ done ──
    the code after them          ── end ───► ends

So the code around the workers runs once, as it does on one machine, and all workers get the folder
names, seeds and ports that it has chosen. `_worker_process.py` has the new process.

Forked workers inherit more than their arguments. For them, and for a program that opens its group
without any workers, the order is to run the whole program up to there, in the rank's own process.

`_probe.py` has found out in an earlier start which function is the worker.
"""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import multiprocessing.process
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch.distributed as dist
from torch.multiprocessing.spawn import ProcessContext

from thinwire._base import log
from thinwire._base.observing import tell
from thinwire._base.own_code import package_of
from thinwire._base.patching import patch
from thinwire.errors import InputError, ThinwireError
from thinwire.loop.interface import Listener, observer
from thinwire.run._spawning import guard_loader_workers
from thinwire.run._unedited._mailbox import TURN, Mailbox
from thinwire.run._unedited.children import Handover
from thinwire.run._unedited.one_folder._one_folder import meet_ranks
from thinwire.run._unedited.one_machine._calls import (
    Line,
    Remotes,
    copy_of,
    is_shared,
    pack,
    serve_objects,
    unpack,
)
from thinwire.run._unedited.one_machine._machine import Machine
from thinwire.run._unedited.one_machine._probe import start_in_pool, start_probed
from thinwire.run._unedited.one_machine._variables import Changes, Variables
from thinwire.run._unedited.one_machine._worker_process import Job, Order
from thinwire.run._unedited.restarts._fallback import Fallback, Level
from thinwire.run._unedited.restarts.restart import request_restart
from thinwire.run._unedited.start._seeding import SEED, workers_seed
from thinwire.run.program import Program
from thinwire.wire._waiting import is_meeting
from thinwire.wire.store import launchers_store

_POOLS = ("multiprocessing.pool.", "concurrent.", "loky.", "joblib.")
"""The modules whose processes take any task, so that none of them stands for one rank."""

_HELPERS = ("torch.utils.", "torch._", "multiprocessing.", "thinwire.")
"""The modules whose processes are never ranks, such as a loader's workers and managers."""

_END = b""
_RUN_PROGRAM = b"run the program"
"""The orders that aren't a pickled `Order`."""

_Call = Callable[[], object]


@dataclass
class _Worker:
    """One that the program has started, and that waits for the others.

    Attributes:
        name: That of its function.
        call: The function with its arguments.
        order: None if it can't be given to another process.
        process: The program's `Process`, unless it has called `spawn`.
    """

    name: str
    call: _Call
    order: Order | None
    process: Any = None


class Training(Protocol):
    """What the workers need of the rank."""

    def is_untrained(self) -> bool:
        """Whether a restart would lose no work."""
        ...

    def has_lost_host(self) -> bool:
        """Whether a joiner is lost."""
        ...

    def after_worker(self) -> None:
        """A worker has returned in this process, so its method ends. Blocks."""

    def after_worker_process(self) -> None:
        """A worker has ended well in a new process."""


class _WorkerEnded(SystemExit):
    """Keeps a rank that has run the program up to its worker from running the code after it."""


class Workers:
    """One rank's part.

    Args:
        machine: This rank's view.
        mailbox: Leads to the launcher.
        handover: Leads to the workers' processes.
        program: The user's.
        training: The rest of the rank.

    Attributes:
        have_children_run: Whether the script has started processes that may have been its ranks.
    """

    def __init__(
        self,
        machine: Machine,
        mailbox: Mailbox,
        handover: Handover,
        program: Program,
        training: Training,
    ):
        self.have_children_run = False
        self._machine = machine
        self._mailbox = mailbox
        self._handover = handover
        self._program = program
        self._training = training
        self._is_led = mailbox.has_level(Level.OWN_WORKERS)
        self._known = {x.worker for x in mailbox.fallbacks if x.level is Level.OWN_WORKERS}
        self._pending: list[_Worker] = []
        self._shared: list[Any] = []  # the objects that their orders refer to
        self._have_run = False
        self._is_in_worker = False
        self._do_all_run = False  # whether all ranks have been told to run the program
        self._pid = os.getpid()
        # A Python that the program has started may begin in another folder.
        self._folder = Path(os.environ.setdefault("THINWIRE_FIRST_FOLDER", os.getcwd()))
        self._path = list(sys.path[1:])
        self._variables = Variables()
        self._named_variables: set[str] = set()
        self._stop_reading: Callable[[], None] = lambda: None

    def install(self, is_worker: bool) -> None:
        """Call last before the script's first line."""
        self._is_in_worker = is_worker
        self._variables = Variables()  # the rank has set some since
        if self._leads:
            self._stop_reading = observer.open.listen(Listener.LAUNCHER, self._variables.on_open)
            self._mailbox.watch(functools.partial(self._look_for_meeting, threading.get_ident()))
        patch("multiprocessing.process.BaseProcess.start", self._on_start)
        for module in ("torch.multiprocessing", "torch.multiprocessing.spawn"):
            # The function `spawn` hides the module of that name.
            patch(f"{module}.start_processes", self._on_spawn, on=sys.modules[module])
        self._machine.before_group = self._before_group

    def run(self) -> None:
        """Run the program, or this rank's part of it. Blocks."""
        if self._is_led and self._machine.rank:
            self._follow()
            return
        try:
            self._program.run()
        except SystemExit as end:
            if end.code:
                raise
        self._check_pending()
        if self._is_led:
            self._order([_END] * self._machine.size)

    def run_order(self, order: Order) -> None:
        """In a worker's own process: import the program, and run the worker. Blocks."""
        guard_loader_workers()
        order.prepare(self._folder, self._path)
        self._machine.take_gpu()
        remotes = self._remotes()
        self._work(unpack(order.call, remotes.find))
        remotes.write_back()

    # The program's calls.

    @property
    def _leads(self) -> bool:
        """Whether the other ranks wait for this process's order."""
        is_first = self._is_led and self._machine.rank == 0
        return is_first and not self._is_in_worker and not self._do_all_run

    @property
    def _may_start_ranks(self) -> bool:
        is_rank_itself = self._is_in_worker or self._machine.has_group or dist.is_initialized()
        return os.getpid() == self._pid and not is_rank_itself

    def expect_spawn(self) -> bool:
        """A framework is about to spawn a worker for each rank. Returns whether it may. It needs
        the view of one machine for that, so this may start the ranks again."""
        if not self._may_start_ranks or self._machine.size == 1:
            return False
        if not self._is_led and self._training.is_untrained():
            reason = "the program has Lightning spawn its ranks"
            request_restart(self._mailbox, Fallback(Level.OWN_WORKERS, reason))
        return self._leads

    def _on_spawn(self, plain: Any, *args: Any, **kwargs: Any) -> Any:
        given = inspect.signature(plain).bind(*args, **kwargs)
        given.apply_defaults()
        function, count = given.arguments["fn"], given.arguments["nprocs"]
        machine = self._machine
        name = _name_of(function)
        if not self._may_start_ranks:
            return plain(*args, **kwargs)
        callers = [package_of(frame) for frame, _ in traceback.walk_stack(sys._getframe())]
        if machine.has_counted_for(count, callers) and self._training.is_untrained():
            # A single worker may open no group, and would train alone to its end.
            reason = f"the program starts a worker for each of this host's {count} GPUs"
            request_restart(self._mailbox, Fallback(Level.OWN_WORKERS, reason, name))
        # The program has counted its GPUs, or the user has asked for this view. Or it has trained,
        # and no restart can find out more.
        is_guessed = "" in self._known or (self._is_led and not self._training.is_untrained())
        if name not in self._known and not (is_guessed and count == machine.size):
            return plain(*args, **kwargs)
        self._check_count(name, count)
        self._check_pending()
        for rank in range(count):
            call = functools.partial(function, rank, *given.arguments["args"])
            self._add(name, call, given.arguments["start_method"])
        self._run_ranks()
        return None if given.arguments["join"] else ProcessContext([], [])

    def _on_start(self, plain: Any, process: Any) -> None:
        target = vars(process).get("_target") or type(process)
        if getattr(target, "__module__", "") == "torch.multiprocessing.spawn":
            target = process._args[0]
        name = _name_of(target)
        if name.startswith(_POOLS) and os.getpid() == self._pid:
            start_in_pool(plain, process, self._mailbox)
        elif name.startswith(_HELPERS) or not self._may_start_ranks:
            plain(process)
        elif name not in self._known:
            self.have_children_run = True
            is_late = self._mailbox.may_restart and not self._training.is_untrained()
            mailbox = None if is_late else self._mailbox
            start_probed(plain, process, name, self._machine.size, mailbox)
        else:
            self._add_process(process, name)

    def _add_process(self, process: Any, name: str) -> None:
        """In a loop of `Process`, the last start runs all workers."""
        call = process.run
        if type(process).run is multiprocessing.process.BaseProcess.run:
            call = functools.partial(process._target, *process._args, **process._kwargs)
        process._config.pop("authkey", None)  # a subclass is pickled whole, and this refuses that
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        self._add(name, call, method).process = process
        if len(self._pending) < self._machine.size:
            process._popen = _NoProcess(self._check_pending)
            return
        processes = [worker.process for worker in self._pending]
        self._run_ranks()
        for other in processes:
            other._popen = _NoProcess(lambda: None)
            other._sentinel = other._popen.sentinel

    def _add(self, name: str, call: _Call, start_method: str) -> _Worker:
        """The order is made at once, since a loop may change the arguments for its next worker."""
        may_send = self._leads and start_method != "fork"
        worker = _Worker(name, call, self._pack(call, len(self._pending)) if may_send else None)
        self._pending.append(worker)
        return worker

    def _check_pending(self) -> None:
        if self._pending:
            self._check_count(self._pending[0].name, len(self._pending))

    def _check_count(self, name: str, count: int) -> None:
        if count != (size := self._machine.size):
            raise InputError(
                f"the program starts {name.rpartition('.')[2]} as {count} ranks, but the run has "
                f"{size}. Start it as on one machine with {size} GPUs"
            )

    def _before_group(self) -> None:
        if self._leads:
            self._let_all_run()

    def _look_for_meeting(self, script: int) -> Callable[[], None] | None:
        """A script with a line of thinwire meets the other ranks without any process group."""
        return self._before_group if self._leads and is_meeting(script) else None

    # Rank 0.

    def _run_ranks(self) -> None:
        workers, self._pending = self._pending, []
        shared, self._shared = self._shared, []
        calls = [worker.call for worker in workers]
        if rank := self._machine.rank:
            remotes = self._remotes()
            self._work(_with_shared(calls, [], remotes)[rank])
            remotes.write_back()
            meet_ranks(self._tell_of_end)
            raise _WorkerEnded
        if self._training.has_lost_host():
            raise ThinwireError("the program starts further workers, but a joiner is lost")
        orders = [worker.order for worker in workers if worker.order is not None]
        if len(orders) == len(workers):
            meet_ranks(functools.partial(self._order, [_END, *map(pickle.dumps, orders[1:])]))
            self._serve_during(functools.partial(self._run_in_process, orders[0]), shared)
        else:
            shared.clear()
            _with_shared(calls, shared, None)
            self._let_all_run()
            self._serve_during(functools.partial(self._work, calls[0]), shared)

    def _serve_during(self, own_worker: _Call, shared: list[Any]) -> None:
        """Make all workers' calls of the shared objects, until they have ended. Blocks."""
        servers = [self._serve(rank, shared) for rank in range(self._machine.size)]
        for server in servers if shared else ():  # otherwise the steps needn't pay for polling
            server.start()
        own_worker()
        self._tell_of_end()
        for server in () if shared else servers:
            server.start()
        meet_ranks(functools.partial(self._await, servers))
        self._have_run = True

    def _pack(self, call: _Call, rank: int) -> Order | None:
        main = sys.modules["__main__"]
        name = getattr(main.__spec__, "name", "")
        file = getattr(main, "__file__", "")
        if not (name or file):  # a notebook
            return None
        sys.modules["__mp_main__"] = main  # the name that a worker's results have for it
        variables = self._variables_for(rank)
        try:
            return Order(
                variables=variables,
                folder=self._relative("."),
                path=[self._relative(entry) for entry in sys.path if entry not in self._path],
                argv=list(sys.argv),
                main_name=name,
                main_file="" if name else self._relative(self._folder / file),
                call=pack(call, self._shared, for_child=rank == 0),
            )
        except Exception as error:  # such as a lambda, or a path on another drive
            log.tolerated("pickling the program's workers", error)
            return None

    def _variables_for(self, rank: int) -> Changes:
        if rank == 0:
            return self._variables.changes()
        changes, kept = self._variables.for_other_ranks()
        if rank < int(self._variables.original["LOCAL_WORLD_SIZE"]):
            self._mailbox.secrets(rank).write(kept)  # any user of this host can read the store
        elif names := kept.keys() - self._named_variables:
            self._named_variables |= names
            tell(
                "these variables of the program are not sent to other hosts, since they hold a "
                f"secret or come from a hidden file: {', '.join(sorted(names))}. If a joiner's "
                "workers need one, set it there before `thinwire join`"
            )
        return changes

    def _relative(self, path: str | Path) -> str:
        return Path(os.path.relpath(path, self._folder)).as_posix()

    def _let_all_run(self) -> None:
        # The other ranks would run the program from its top, and stop at its first workers.
        if self._do_all_run or self._have_run:
            raise InputError(
                "the program starts its workers a second time, and they can't be sent to the other "
                "ranks. Start them with the method spawn, or run one training at a time"
            )
        self._do_all_run = True
        self._stop_reading()
        self._order([_RUN_PROGRAM] * self._machine.size)

    def _order(self, orders: list[bytes]) -> None:
        for rank in range(1, self._machine.size):
            self._line("orders", rank).send(orders[rank])

    def _serve(self, rank: int, shared: list[Any]) -> threading.Thread:
        lines = self._line("requests", rank), self._line("replies", rank)
        return threading.Thread(target=serve_objects, args=(*lines, shared), daemon=True)

    def _await(self, servers: list[threading.Thread]) -> None:
        """Each server ends with its rank's worker."""
        while any(server.is_alive() for server in servers) and not self._training.has_lost_host():
            time.sleep(TURN)

    # The other ranks.

    def _follow(self) -> None:
        rank = self._machine.rank
        while (order := self._line("orders", rank).receive()) != _END:
            if order == _RUN_PROGRAM:
                self._do_all_run = True
                self._machine.take_gpu()
                try:
                    self._program.run()
                except _WorkerEnded:
                    continue
                return  # it has no workers
            meet_ranks(lambda: None)
            sent: Order = pickle.loads(order)
            sent.variables |= self._mailbox.secrets(rank).read() or {}
            self._run_in_process(sent)
            meet_ranks(self._tell_of_end)

    # All ranks.

    def _run_in_process(self, order: Order) -> None:
        """Run this rank's worker in a new process. Blocks."""
        # It begins as the rank did. The program's variables could change how the ranks meet.
        variables = self._handover.left_out_of(self._variables.original)
        number = self._store.add(f"thinwire/workers/count/{self._machine.rank}", 1)
        variables[SEED] = str(workers_seed(int(variables[SEED]), number))
        authkey = bytes(multiprocessing.current_process().authkey)
        Job(order, self._program, self._handover.folder, authkey).run(variables, self._folder)
        self._training.after_worker_process()

    def _work(self, call: _Call) -> None:
        """Run this rank's worker, and end what its process's end would."""
        was_in_worker = self._is_in_worker
        self._is_in_worker = True
        try:
            call()
        except SystemExit as end:
            if end.code:
                raise
        self._training.after_worker()
        if dist.is_initialized():
            dist.destroy_process_group()
        self._is_in_worker = was_in_worker
        self._machine.has_group = False

    def _remotes(self) -> Remotes:
        rank = self._machine.rank
        return Remotes(self._line("requests", rank), self._line("replies", rank))

    def _tell_of_end(self) -> None:
        """End rank 0's server for this rank's worker."""
        self._line("requests", self._machine.rank).send(b"")

    def _line(self, name: str, rank: int) -> Line:
        return Line(self._store, f"{name}/{rank}")

    @functools.cached_property
    def _store(self) -> Any:
        """A run's only rank has no connection yet."""
        return launchers_store() if self._machine.store is None else self._machine.store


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
