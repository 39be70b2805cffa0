"""`thinwire run [--method M] SCRIPT`: one rank of a script that needs no line of thinwire.

The method acts through a Trainer, through DistributedDataParallel or through the script's own line
of thinwire. Whether it did is checked, so that no script trains in its plain way unnoticed.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import functools
import os
import re
import shlex
import sys
import traceback
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import msgspec
import torch.distributed as dist
from torch import nn

from thinwire._base import live_line, log, pauses
from thinwire._base.observing import explain
from thinwire._base.parts import Parts, parse_rank_parts
from thinwire._base.patching import patch
from thinwire._process_groups import replaced_backend
from thinwire.errors import (
    DeadlockError,
    InputError,
    PeerDiedError,
    PeerFinishedError,
    ThinwireError,
    WorkerFailedError,
)
from thinwire.loop import finish, rank, size
from thinwire.loop.interface import (
    CAPTURED_STEP,
    GROWS_WITH_BATCH,
    Listener,
    at_exit,
    choose_method,
    close_hooks,
    end_loops,
    items_in,
    method_name,
    observer,
    open_hooks,
    running,
)
from thinwire.loop.launch import Launch, current_launch, set_launch
from thinwire.methods.table import python_arguments
from thinwire.run._unedited._bypassed import BypassedWrapper
from thinwire.run._unedited._frameworks import allow_any_device, place_frameworks
from thinwire.run._unedited._imposed import SHARDED_METHODS, has_imposed, impose, leave_to_script
from thinwire.run._unedited._mailbox import TIME_TO_SAVE, Mailbox
from thinwire.run._unedited._report import RunReport
from thinwire.run._unedited._updates import OwnExchange, watch_updates
from thinwire.run._unedited._warnings import show_warnings_once
from thinwire.run._unedited.children import (
    Handover,
    keep_launchers_here,
    keep_script_here,
    refuse_group,
    this_program,
)
from thinwire.run._unedited.lost_hosts._going_on import GoingOn
from thinwire.run._unedited.lost_hosts._rescue import Rescue
from thinwire.run._unedited.lost_hosts._stopping import Stopping
from thinwire.run._unedited.one_machine._machine import Machine
from thinwire.run._unedited.one_machine._worker_process import Job
from thinwire.run._unedited.one_machine._workers import Workers
from thinwire.run._unedited.restarts._fallback import Fallback, Level
from thinwire.run._unedited.restarts.restart import WARM_UP_STEPS, Restart, request_restart
from thinwire.run._unedited.sharding._sharding import KEEP_SHARDING, HostSharding
from thinwire.run._unedited.start._starting import Start
from thinwire.run.program import Program
from thinwire.run.settings import MethodSpec
from thinwire.run.split._miniature import is_out_of_memory
from thinwire.run.split.unedited import (
    check_settings,
    end_splits,
    impose_split,
    save_splits,
    suggest_split,
)
from thinwire.wire._lost import needs_lost_rank
from thinwire.wire._place import is_encrypted, local_rank
from thinwire.wire._stalls import on_stall
from thinwire.wire.rendezvous import place_from_environment

SPLIT = "split"
"""In place of a method's name, as `--split` gives it."""

_TRIAL_STEPS = 10
"""Optimizer steps that a script may take before the method has begun, as for a warm-up."""

_STOPPED = 130
_OF_A_STOP = (KeyboardInterrupt, DeadlockError, PeerDiedError, PeerFinishedError, WorkerFailedError)
"""The exit code of a rank that its launcher has stopped, and the errors that such a rank has. The
signal finds the ranks at different steps, so a handler's collective may meet none."""

_SHARE = "If the script is written for one PC, start it with `thinwire share`"

_LOCAL_STEPS = (
    "The ranks took local steps, so their weights differed. If the script needs them equal, as to "
    "compare them, start it with --method ssgd"
)

_FOR_ONE_PC = re.compile(
    "process group has not been initialized|'DistributedDataParallel' object has no attribute|"
    "find_unused_parameters"
)
"""Errors that a script has only because it runs as one of several ranks."""

_LAUNCHER = re.compile(r"(^|[\s/])(deepspeed|mpirun|mpiexec)\s")
"""Launchers whose ranks can't be kept in this process."""


class Request(msgspec.Struct, kw_only=True):
    """What the command line asks of a rank, and of the Pythons that it starts.

    Args:
        method: as `--method` gives it; None is the script's own, or else `auto`.
        out: the run folder; None is a new one.
        quiet: whether to leave out the lines of progress.
        parts: as `--parts` gives them; None without the flag.
        one_machine: whether the first start has the view of one machine.
        keep_sharding: whether the script's FSDP shards its model over all hosts.
    """

    method: str | None = None
    out: str | None = None
    quiet: bool = False
    parts: str | None = None
    one_machine: bool = False
    keep_sharding: bool = False


def check_method(method: str) -> MethodSpec:
    """Read `--method`; raises an InputError for an unknown name or setting."""
    spec = MethodSpec.parse(method)
    if spec.name == SPLIT:
        check_settings(spec.settings)
    else:
        choose_method(spec.name, spec.settings)
    return spec


def check_parts(parts: str, method: str | None, num_ranks: int | None) -> Parts:
    """Read `--parts`; raises an InputError if they don't suit the method or the ranks."""
    parsed = parse_rank_parts(parts, num_ranks)
    spec = MethodSpec.parse(method or "auto")
    if spec.name == SPLIT:
        raise InputError(
            "--parts has no effect with --split, where every rank sees every sample. To give a "
            "rank more layers, write --method split:cuts=[16]"
        )
    chosen = choose_method(spec.name, spec.settings)[0]
    if parsed != "equal" and chosen.follows_speed and not chosen.num_servers:
        raise InputError(
            f"--parts {parts} gives faster ranks larger batches, and pace=speed gives them more "
            "steps. Leave out one of the two"
        )
    return parsed


def run_with_method(program: Program, method: str | None, **options: Any) -> int:
    """Run a program as this process's rank, with a method in place of its own. Blocks.

    Args:
        program: a script, a module or a tool's command.
        method: see `Request`.
        options: the other fields of `Request`.

    Returns:
        0, or 1 after an exception of the program, which has been printed.

    Raises:
        InputError: the method can't act in this program.
    """
    request = Request(method=method, **options)
    check_method(method or "auto")
    program.check()
    if place_from_environment() is None:
        script = f"-m {program.target}" if program.is_module else program.target
        flag = "--split" if method == SPLIT else f"--method {method}"
        script = f"{flag} {script}" if method else script
        raise InputError(
            f"a method needs several processes. On several PCs: thinwire run --hosts 2 {script}. "
            f"On this machine: thinwire run --processes 2 {script}"
        )
    if request.parts is not None:
        check_parts(request.parts, method, size())
    if request.one_machine and not Mailbox.of_rank().may_restart:
        raise InputError("--one-machine has no effect without --hosts")
    if request.keep_sharding and method not in (None, "auto"):
        raise InputError("--keep-sharding trains without a method. Leave out one of the two")
    report = RunReport(request.out)
    request.out = report.folder
    watch = _Watch(program, request, report, Handover.offer(msgspec.json.encode(request)))
    if program.tool is not None:
        keep_script_here(until=lambda: watch.started or watch.has_worker_trained)
    return _run(watch, report, watch.workers.run)


def run_worker() -> int:
    """Run the worker that the rank above gives to this new process, as `run_with_method` runs a
    program. Blocks."""
    job = Job.receive()
    handover = Handover(job.handover)
    handover.pass_on()
    request = msgspec.json.decode(handover.request.read_bytes(), type=Request)
    report = RunReport(request.out)
    watch = _Watch(job.program, request, report, handover, is_child=True, is_worker=True)
    try:
        return _run(watch, report, functools.partial(watch.workers.run_order, job.order))
    finally:
        if watch.rescue.has_lost_host:
            handover.lost.touch()


def _run(watch: _Watch, report: RunReport, script: Callable[[], None]) -> int:
    try:
        try:
            script()
        except SystemExit as end:
            if end.code:
                raise
        # The method's end waits for all ranks. So a stopped run saves before it, and limits that.
        watch.stopping.after_script()
        watch.end_training()
        watch.check_end()
        report.trained = watch.started and not watch.rescue.outlived
    except BaseException as error:
        # 1. From here on, the launcher's Ctrl-C must not interrupt a save.
        watch.stopping.after_error()
        # 2. A restart doesn't return, and must find nothing rescued and no connection closed.
        watch.restart_after(error)
        # 3. The notes decide whether the launcher's line can stand for the whole error.
        advice = watch.explain(error)
        if not advice.endswith(KEEP_SHARDING):
            suggest_split(error)
        _suggest_share(error)
        _suggest_allocator(error)
        # 4. Save before the launcher is told, since it then ends the ranks of all hosts.
        save_splits(error)
        watch.rescue.save_after(error)
        # 5. Tell it before any connection closes, or it may blame a rank that fails of that.
        is_told = watch.mailbox.tell_error(error, needs_lost_rank(error), advice)
        # 6. This save comes late, since a full disk must be told before it fails other ranks too.
        watch.rescue.save_elsewhere(error)
        # 7. Only now do the other ranks learn of the error, and stop waiting.
        end_splits(error)
        close_hooks(error)
        end_loops(list(running), error)
        if watch.stopping.is_asked and isinstance(error, _OF_A_STOP):
            return _STOPPED  # the launcher says why, and once
        if isinstance(error, Exception):
            # Or the backend would say goodbye at exit, and the others couldn't count it as lost.
            sys.last_value = error
        if is_told:
            return InputError.exit_code
        if isinstance(error, ThinwireError) or not isinstance(error, Exception):
            raise
        _print_from_program(error)
        return 1
    finally:
        report.close()
        watch.rescue.advise()
    return 0


def adopt_child(folder: str) -> None:
    """Give this process the method of the rank above it; see `children.py`."""
    handover = Handover(folder)
    request = msgspec.json.decode(handover.request.read_bytes(), type=Request)
    report = RunReport(request.out)
    atexit.register(report.close)  # first, so that it runs after the training has ended
    watch = _Watch(this_program(), request, report, handover, is_child=True)
    # First, since a restart must find nothing rescued and no connection closed.
    at_exit(lambda error: None if error is None else watch.restart_after(error))
    atexit.register(watch.rescue.advise)
    at_exit(watch.rescue.save_elsewhere)
    at_exit(watch.rescue.save_after)
    at_exit(watch.stopping.keep_work)
    if handover.group.exists():
        refuse_group("holds one at the same address")


class _Watch:
    """Imposes the method, and checks that it acts: before the script has trained for long, and at
    its end.

    Attributes:
        started: whether the method has begun in this process.
        has_worker_trained: whether it has in a worker's process that has ended.
        mailbox: leads to the launcher of `run --hosts`.
        rescue: keeps this rank's work when a joiner is lost.
        stopping: keeps it when the run is stopped.
        workers: runs the ranks that the program starts itself.
    """

    def __init__(
        self,
        program: Program,
        request: Request,
        report: RunReport,
        handover: Handover,
        is_child: bool = False,
        is_worker: bool = False,
    ):
        self.mailbox = mailbox = Mailbox.of_rank()
        if request.one_machine:
            mailbox.fallbacks += (Fallback(Level.OWN_WORKERS),)
        if mailbox.log_file:
            log.attach(mailbox.log_file, f"rank {mailbox.rank}")
            log.hide_answers()
        live_line.watch_terminal(mailbox.folder)
        pauses.follow_launcher()
        show_warnings_once(mailbox.folder)
        if mailbox.folder:
            on_stall.append(mailbox.stalls.write)
        self._program, self._request, self._handover = program, request, handover
        self._spec = MethodSpec.parse(request.method or "auto")
        self.started, self._steps, self._pid = False, 0, os.getpid()
        self._updates = 0
        self._is_worker = is_worker
        self.has_worker_trained = is_worker and handover.started.exists()
        self._has_own_exchange = False
        self.rescue = Rescue(mailbox, report.close)
        self.stopping = Stopping(mailbox, self.rescue)
        self._start = Start(program.arguments, request.quiet, mailbox)
        self._restart = None
        if mailbox.may_restart:
            folder = report.folder if rank() == 0 else None
            self._restart = Restart(mailbox, folder, report.is_new)
        self._machine = machine = Machine(mailbox, program.name, self.is_untrained)
        machine.install()
        self.workers = Workers(machine, mailbox, handover, program, self)
        # Not by an audit hook, which can't be removed and would slow down every step.
        self._watching = [
            patch("subprocess.Popen.__init__", self._on_popen),
            patch("os.system", self._on_system),
            *(patch(f"os.{name}", self._on_exec) for name in ("execv", "execve")),
            observer.before_update.listen(Listener.LAUNCHER, self._on_step),
            *watch_updates(self._on_update),
        ]
        self._looking: list[Callable[[], None]] = []
        # An own exchange has exact gradients, and many lines advise `ssgd` to get those.
        if self._spec.name == "auto" or self._spec == MethodSpec.parse("ssgd"):
            self._looking = OwnExchange(self._on_own_exchange).stops
        self._watching.append(self._stop_looking)
        self._sharding: HostSharding | None = None
        keep_launchers_here()
        parts = None if request.parts is None else parse_rank_parts(request.parts)
        has_no_method = mailbox.has_level(Level.NO_METHOD, Level.CAPTURED_STEP)
        has_equal_batches = has_no_method or mailbox.has_level(Level.EQUAL_BATCHES)
        if has_equal_batches:
            parts = "equal"
        if self._spec.name == "auto" and any(
            GROWS_WITH_BATCH in x.reason for x in mailbox.fallbacks
        ):
            # More steps would spoil that number as larger batches do.
            settings = {"pace": "equal", **self._spec.settings}
            self._spec = dataclasses.replace(self._spec, settings=settings)
        if self._restart is not None:
            stop = observer.before_update.listen(Listener.LAUNCHER, self._restart.on_update)
            self._restart.watching.callback(stop)
        self._unequal = None
        is_split = self._spec.name == SPLIT
        if is_split:
            impose_split(self._spec.settings)
            set_launch(Launch(on_start=self.on_start))
        elif has_no_method:
            place_frameworks(self.workers.expect_spawn)
            set_launch(Launch(on_start=self.on_start))
            observer.wrapping.listen(Listener.HOOKING, self._on_plain_wrap)
        else:
            place_frameworks(self.workers.expect_spawn)
            going_on = GoingOn(mailbox, self._spec.name, self.rescue)
            self._unequal = impose(self._spec, self.on_start, parts)
            if size() > 1:
                self._watching += BypassedWrapper(self._spec, self._on_own_exchange).stops
            if size() > 1 and self._spec.name in SHARDED_METHODS:
                keeps = request.keep_sharding or mailbox.has_level(Level.OWN_SHARDING)
                is_named = self._spec.name != "auto"
                self._sharding = HostSharding(
                    mailbox, self._restart, is_named, keeps, self._stop_looking
                )
            going_on.unequal = self._unequal
            report.last_warning = going_on.close
        allow_any_device()
        self._start.install(is_split, is_child)
        machine.store = self._start.store
        if self._restart is not None:
            self._restart.store = self._start.store
        launch = dataclasses.replace(
            current_launch(),
            method=None if is_split else request.method and self._spec.name,
            default="auto",
            record=report.folder,
            quiet=request.quiet,
            on_end=report.endings.append,
            same_samples=lambda: self._start.same_samples,
            restart=None if has_equal_batches else self._restart,
            is_stopping=lambda: self.stopping.is_asked,
            on_captured_step=self._on_captured_step,
        )
        set_launch(launch)
        self.workers.install(is_worker)
        if self.has_worker_trained:
            # After a training, the launcher leaves it to the rank to stop waiting for a lost host.
            self.rescue.on_start(None)

    def _on_plain_wrap(self, init: Any, ddp: nn.Module, *args: Any, **kwargs: Any) -> None:
        init(ddp, *args, **kwargs)
        self.on_start(ddp)

    def _on_captured_step(self) -> str:
        """See `Launch`. Only NCCL's exchange can be a part of a graph."""
        restart = self._restart
        if not has_imposed():  # the script has a line of thinwire, and so no other way to train
            return ""
        if restart is None or self._request.method is not None:
            return "With `thinwire run --hosts` and no --method, it trains as under torchrun"
        if replaced_backend() or dist.get_backend() == "gloo":
            advice = "To train as under torchrun, DDP needs NCCL, which this run doesn't have"
            if is_encrypted():
                advice += ". NCCL can't encrypt. On a fast network that you trust, pass --no-tls"
            return advice
        if restart.loses_work() and not restart.is_warming_up:
            return f"If it captures within {WARM_UP_STEPS} steps, it trains as under torchrun"
        request_restart(self.mailbox, Fallback(Level.CAPTURED_STEP, f"it {CAPTURED_STEP}"))

    def is_untrained(self) -> bool:
        """Whether the ranks could start again, and no training has begun in any process here."""
        return self._restart is not None and not self._handover.started.exists()

    def on_start(self, model: nn.Module) -> None:
        """See `Launch`."""
        self._machine.on_start()
        if not self.started:
            log.note_environment()
            has_trained = self._handover.started.exists()  # in another of its processes
            if self._unequal is not None and has_trained:
                self._unequal.trial.work.note_other_training()
            if self._restart is not None:
                self._follow_work(self._restart, has_trained)
        leads_host = local_rank(rank()) == 0
        if not self.started and leads_host and size() > 1 and not self._request.quiet:
            explain(f"{self._program.name} trains with {self._label(model)} on {size()} ranks")
        self.started = True
        self._handover.started.touch()
        self._stop_watching()
        self._start.on_start(model)
        self.rescue.on_start(None if self._spec.name == SPLIT else model)
        self.stopping.on_start()

    def _follow_work(self, restart: Restart, has_trained: bool) -> None:
        def on_write(write: Any, content: list[Any], file: str) -> Any:
            restart.on_write(sum(item.tensor.numel() for item in items_in(content)))
            return write(content, file)

        restart.on_start()
        if has_trained:
            restart.follows_training = True
            restart.note_work()
        restart.watching.callback(observer.write.listen(Listener.LAUNCHER, on_write))

    def _label(self, model: nn.Module) -> str:
        if self._request.method is not None and self._spec.name != SPLIT:
            return self._spec.label
        trainings = [*running, *open_hooks]
        if trainings:
            return method_name(trainings[0].method)
        if isinstance(model, nn.parallel.DistributedDataParallel):
            return "DDP"
        return "its own exchange" if self._has_own_exchange else "a split model"

    def _on_own_exchange(self, habit: str) -> None:
        self._has_own_exchange = True
        leave_to_script(habit, "" if self._sharding is None else self._sharding.cost())

    def _stop_looking(self) -> None:
        """The script has no exchange of its own between the hosts, or has been found to."""
        while self._looking:
            self._looking.pop()()

    @property
    def _has_host_mesh(self) -> bool:
        return self._sharding is not None and self._sharding.is_on

    def end_training(self) -> None:
        """The script has ended well, or its worker has. Blocks."""
        if self._unequal is not None and not self.stopping.is_asked:
            self._unequal.check_end()  # it may have stopped at an unequal batch
        self.rescue.finish(finish)
        end_splits()

    def after_worker(self) -> None:
        """See `Training` in `_workers.py`."""
        self.stopping.after_script()
        self.end_training()

    def after_worker_process(self) -> None:
        """See `Training` in `_workers.py`."""
        if self._handover.started.exists():
            self.has_worker_trained = True
            self._stop_watching()

    def has_lost_host(self) -> bool:
        """See `Training` in `_workers.py`."""
        is_told = self._handover.lost.exists() or bool(self.mailbox.all_lost())
        return is_told or self.rescue.has_lost_host

    def _stop_watching(self) -> None:
        """The method has acted, so further steps and processes are the script's own affair."""
        for undo in self._watching:
            undo()
        self._handover.withdraw()

    def restart_after(self, error: BaseException) -> None:
        """The script has failed. Have the ranks start again, if that may help and loses no work.
        This returns only if they don't. Blocks."""
        restart = self._restart
        is_failure = isinstance(error, Exception | SystemExit)
        if restart is None or not is_failure or self.stopping.is_asked:
            return
        if not self.started:
            self._machine.after_early_error(error, self.workers.have_children_run)
        if not isinstance(error, Exception):
            return
        if self._has_host_mesh and self._spec.name == "auto":
            is_training = bool(open_hooks) or not self.started
            if is_training and not (self.rescue.has_other_cause(error) or restart.loses_work()):
                restart.request_after(error, Level.OWN_SHARDING)
            with contextlib.suppress(OSError):
                self.mailbox.whole_model.remove()
            return
        trial = None if self._unequal is None else self._unequal.trial
        if trial is not None and trial.is_on:
            restart.request_after(error, Level.EQUAL_BATCHES)
            return
        is_training = bool(running or open_hooks) or not (self.started or self.has_worker_trained)
        if not is_training or self.rescue.has_other_cause(error) or restart.loses_work():
            return
        if trial is not None and trial.has_begun:
            if self._request.parts is None and not trial.work.reason:
                restart.request_after(error, Level.EQUAL_BATCHES)
        # A refusal keeps the script from training wrongly, which it would do without a method too.
        elif self._request.method is None and has_imposed() and not isinstance(error, InputError):
            restart.request_after(error, Level.NO_METHOD)

    def explain(self, error: BaseException) -> str:
        """Note on the error how thinwire may have caused it. Returns what all hosts are to say."""
        if not isinstance(error, Exception) or isinstance(error, ThinwireError):
            return ""
        if self.stopping.is_asked:
            return ""
        trial = None if self._unequal is None else self._unequal.trial
        if trial is not None and (trial.has_begun or trial.grown_to):
            error.add_note(f"thinwire: {trial.advice()}")
        if self._has_host_mesh and is_out_of_memory(error):
            advice = f"Each host holds the whole model. {KEEP_SHARDING}"
            error.add_note(f"thinwire: {advice}")
            return advice
        are_equal = all(loop.method.traits.lockstep for loop in running)
        if are_equal or self.rescue.has_other_cause(error):
            return ""
        error.add_note(f"thinwire: {_LOCAL_STEPS}")
        return _LOCAL_STEPS

    def check_end(self) -> None:
        """Raise an InputError if the method never began."""
        if self._is_worker:  # it may only prepare data, and a later one train
            return
        asked_for_help = not {"-h", "--help"}.isdisjoint(self._program.arguments)
        started = self.started or self._handover.started.exists()
        if not (started or asked_for_help or (self._steps and _unwrapped_alone())):
            self._refuse("has ended")

    def _on_step(self, *_: Any) -> None:
        self._steps += 1
        if self._steps > _TRIAL_STEPS and not (self.has_worker_trained or _unwrapped_alone()):
            self._refuse(f"has taken {_TRIAL_STEPS} optimizer steps")

    def _on_update(self) -> None:
        self._updates += 1
        if self._updates > _TRIAL_STEPS and not (self.has_worker_trained or _unwrapped_alone()):
            self._refuse(f"has updated its weights {self._updates} times")

    def _refuse(self, when: str) -> NoReturn:
        if self._spec.name == SPLIT:
            raise InputError(
                f"{self._program.name} {when} without loading a model that --split can split. That "
                "must be a causal language model, loaded by from_pretrained of transformers"
            )
        arguments = python_arguments(self._spec.name, self._spec.settings)
        raise InputError(
            f"{self._program.name} {when} without reaching a place where {self._spec.name} can "
            f"act. {_SHARE}. `thinwire run` needs a training by Transformers' Trainer, Lightning, "
            "Accelerate, Fabric or DistributedDataParallel. FSDP and DeepSpeed run best without "
            "--method. A plain loop gets the method by these three lines:\n"
            "  import thinwire as tw\n"
            f"  model, optimizer = tw.distribute(model, optimizer, {arguments})\n"
            "  tw.finish()  # after the loop\n"
            "Iterate over `tw.shard(loader)`, unless each machine has data of its own. "
            "See docs/guides/own_loop.md in thinwire's repository"
        )

    def _on_popen(self, plain: Any, process: Any, args: Any, *more: Any, **options: Any) -> None:
        is_one_word = isinstance(args, str | bytes | os.PathLike)
        self._before_process(args := args if is_one_word else list(args))
        plain(process, args, *more, **options)
        if self.mailbox.folder:
            # A quarter of a second after Ctrl-C, `subprocess.run` would kill a child that saves.
            process._sigint_wait_secs = TIME_TO_SAVE

    def _on_system(self, plain: Any, command: Any) -> Any:
        self._before_process(command)
        return plain(command)

    def _on_exec(self, plain: Any, path: Any, argv: Any, *more: Any, **options: Any) -> None:
        self._before_process(argv, replaces=True)
        plain(path, argv, *more, **options)

    def _before_process(self, words: Any, replaces: bool = False) -> None:
        """The program starts a process, beside this one or in its place; see `children.py`."""
        if dist.is_initialized() and not replaces:
            self._handover.group.touch()
        line = _line(words if isinstance(words, list | tuple) else [words])
        if os.getpid() == self._pid and _LAUNCHER.search(line):
            raise InputError(
                f"{self._program.name} starts ranks of its own, which {self._spec.name} can't "
                f"reach: {line}. Give thinwire the script or module of that line instead"
            )


def _suggest_share(error: BaseException) -> None:
    if _FOR_ONE_PC.search(str(error)):
        error.add_note(f"thinwire: here the script is one of several ranks. {_SHARE}")


def _suggest_allocator(error: BaseException) -> None:
    if "allocator backend parsed at load time" in str(error):
        error.add_note(
            "thinwire: torch is loaded before the script, which is too late to choose its "
            "allocator. Set PYTORCH_CUDA_ALLOC_CONF in the shell, on each host"
        )


def _line(words: Sequence[Any]) -> str:
    texts = [os.fsdecode(word) for word in words]
    return texts[0] if len(texts) == 1 else shlex.join(texts)


def _unwrapped_alone() -> bool:
    """Accelerate doesn't wrap the model of a single rank, as when the other hosts have left."""
    return size() == 1 and "accelerate.accelerator" in sys.modules


def _print_from_program(error: BaseException) -> None:
    """The traceback as `python` would print it, without the launcher's frames."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        if not trace.tb_frame.f_globals.get("__name__", "").startswith(("thinwire.run.", "runpy")):
            break
        trace = trace.tb_next
    traceback.print_exception(type(error), error, trace)
