"""`Loop`: the state machine that runs a method inside a script's own training loop.

A method is a blocking program. It runs in a fibre of the script's thread and pauses whenever it
needs something that the script computes. The script's calls resume it:

        begin()
           │
           ▼             model(x)                 clipping, tw.exchange()
      BETWEEN_STEPS ────────────────► COMPUTING ────────────┬─────────────────┐
       │   ▲                              │                 ▼                 ▼
       │   │       optimizer.step()       │             EXCHANGED         STEP_TAKEN
       │   └──────────────────────────────┴─────────────────┴─────────────────┘
       │ finish()
       ▼
     CLOSED ◄──── close(error), from any state

* BETWEEN_STEPS: the method waits for a batch. Checkpoints are saved and loaded here.
* COMPUTING: the method waits for the gradient, which backward passes accumulate. Where no forward
  pass is seen, as on a single rank, the loop goes through this state without stopping.
* EXCHANGED: `grad` holds what the method will apply, and the script may clip it. If `zero_grad()`
  or a forward pass comes in place of `optimizer.step()`, the update is skipped.
* STEP_TAKEN: the method had no update to hold back, for example because it accumulates. Its step is
  complete, and `optimizer.step()` only returns to BETWEEN_STEPS.

On each arrow the program runs (IN_METHOD) and may wait for other ranks. `_body.py` has its pauses.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import torch
from torch import nn

from thinwire._base.captures import is_capturing
from thinwire._base.fibers import refuse_in_backward
from thinwire._base.flat import Flat
from thinwire._base.observing import tell
from thinwire._base.torch_internals import keep_versions, mark_stepped
from thinwire.errors import InputError, ThinwireError
from thinwire.loop.base._control import Control, LoopComm, disconnect
from thinwire.loop.base._equalize import (
    compare_models,
    equalize,
    rounds_alike,
    send_missing,
    start_rounding,
)
from thinwire.loop.base._settings import adopt, settings_of
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.base._wrappers import how_to_begin_again
from thinwire.loop.core._body import LoopBody, ServedBody
from thinwire.loop.core._captured import guard_passes, guard_updates, refuse_captured_step
from thinwire.loop.core._division import Division
from thinwire.loop.core._global_step import GlobalStep
from thinwire.loop.core._length import TrainingLength
from thinwire.loop.core._overlap import Overlap
from thinwire.loop.core._refuse import (
    ChangeDetector,
    follow_moves,
    refuse_outside_rounds,
    refuse_wrapped,
)
from thinwire.loop.core._states import Request, State
from thinwire.loop.core._steps import GradientRules, StepAgreement, takes_local_steps
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.core._unequal_lengths import AbstractJoin, start_join
from thinwire.loop.core._unfreezing import can_unfreeze, refuse_unfreezing, take_in_unfrozen
from thinwire.loop.data._checks import (
    FirstBatchCheck,
    own_samples,
    warn_of_repeated_orders,
    watch_samplers,
)
from thinwire.loop.observer._calls import Forward, Kind, kind_of_pass
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.observer._steps import OptimizerPatch, StepEvents
from thinwire.loop.record._cost import ForwardCost
from thinwire.loop.record._journal import Journal, Values
from thinwire.loop.record._stats import Counts, Stats
from thinwire.loop.runtime import MethodState, Runner
from thinwire.loop.runtime.frozen import note_origin
from thinwire.methods import SSGD, Auto, Method
from thinwire.methods.continuous.interface import averaging_of
from thinwire.methods.harm import Cautions
from thinwire.wire.meter import Meter
from thinwire.wire.sockets import SocketComm
from thinwire.wire.virtual.remote import RemoteComm, RemoteTask
from thinwire.worker import Optimizer, Plan, Worker

_MAX_ROUNDS = 100
"""Times that a program may ask for batches after their end before it is taken for endless."""


class Choosing(Protocol):
    """Chooses a loop's method, and changes it with the run. All ranks call alike; calls may block.

    Attributes:
        pending: whether the first choice is still to come.
    """

    pending: bool

    def adopt(self, saved: str, size: int, steps: int) -> None:
        """A checkpoint of `size` ranks is about to be loaded, with its method's `repr`."""

    def shown(self) -> None:
        """The script has asked for one model, maybe on this rank only. Doesn't block."""

    def after_round(self) -> None:
        """A round of steps by speed has ended."""

    def on_forward(self) -> None:
        """A training forward pass begins."""

    def before_step(self) -> None:
        """The gradient is complete and not yet exchanged. May be called again for one step."""

    def after_step(self, loop: Loop) -> None:
        """An optimizer has stepped."""

    def leave(self) -> None:
        """This rank's loop has ended."""


class Fitting(Protocol):
    """Settles a method that was named without settings. All ranks call alike; calls may block."""

    def fit(self, loop: Loop) -> None:
        """This loop is about to train, so take the settings that suit it, if it has none yet."""

    def adopt(self, saved: str) -> None:
        """A checkpoint is about to be loaded, so take the settings in its method's `repr`."""


class Loop:
    """Runs one method for one optimizer of a model. The states are drawn at the top of the file.

    Args:
        method: the training method.
        model: the script's model.
        optimizer: the script's optimizer. Its `step` and `zero_grad` are replaced until the end.
        flat: the parameters that the optimizer steps.
        comm: this rank's endpoint.
        seed: the seed of the method's generators.
        rules: how gradients are accumulated, clipped and checked.

    Attributes:
        runner: runs the method's program.
        body: what the program sees of the model and the optimizer.
        control: carries the ranks' control messages, beside the method's own exchange.
        decisions: what the ranks settle together before a step, such as skipping it.
        join: tells a rank whose loop has ended of the others' steps; None where none waits.
        chooser: switches the method under `auto`, or the pace under `continuous`; otherwise None.
        fitting: settles the settings that suit the training; otherwise None.
        is_settled: whether the method has its settings, and may begin its first step.
        cautions: warns of settings that harm the training.
        journal: takes the lines of the record and the progress display; None without either.
        servers: the byte meters of the parameter servers that run in this process.
        global_step: counts the steps, also where they go by speed.
        passes: training forward passes so far, where they are watched.
        num_ranks: of the script. They are more than `comm` has where a host shards the model.
        length: knows the steps of the whole training, as far as they can be known.
        samples: the size of this rank's data set, if the script has given it.
        division: says how the ranks divide the work. The loops of one model have the same.
        inside_ddp: whether a hook has muted a DistributedDataParallel around the model.
        buffer_bytes: of the buffers that rank 0 keeps sending in DDP's place, as far as this rank
            knows.
        events: tell other features of the steps.
        updates: the steps of this process in which its GradScaler has kept the gradient.
        timers: those that leave out what happens within `aside`.
        before_last_exchange: called in `finish`, once it is known whether other ranks take further
            steps, which it is told. Only for a loop that `ends_at_rest`.
        after_last_step: called when the method has ended and the ranks are still connected.
        stops: called in reverse order when the loop closes, also after an error.
    """

    def __init__(
        self,
        method: Method,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        flat: Flat,
        comm: LoopComm,
        seed: int,
        rules: GradientRules,
    ):
        self.method = method
        self.model = model
        self.optimizer = optimizer
        self.flat = flat
        self.comm = comm
        self.control = Control(comm)
        self.chooser: Choosing | None = None
        self.fitting: Fitting | None = None
        self.is_settled = True
        self.cautions = Cautions(method, comm.rank, comm.size)
        self.journal: Journal | None = None
        self.servers: list[Meter] = []
        self.num_ranks = comm.size * (model.num_shards if isinstance(model, LocalShards) else 1)
        self.length = TrainingLength(optimizer, self.num_ranks, lambda: self.steps)
        self.passes = 0
        self.samples: int | None = None
        self.division = Division()
        self.inside_ddp = False
        self.buffer_bytes = 0

        self.events = StepEvents()
        self.updates = 0
        self.timers: list[StepTimer] = []
        self.before_last_exchange: Callable[[bool], None] | None = None
        self.after_last_step: Callable[[Loop], None] = lambda loop: None
        self.stops: list[Callable[[], object]] = []

        # STEP_TAKEN or CLOSED, which a restart of the program must not change; otherwise None.
        self._state: State | None = None
        self._rules = rules
        self._counts = Counts(method, flat, comm)
        self._watches_forward = False
        self._loss: torch.Tensor | None = None
        self._changes = ChangeDetector(model, optimizer)
        self._optimizer_patch = OptimizerPatch(optimizer)
        self._plan = Plan(
            shares=(1,) * comm.size,
            steps=float("inf"),  # pyright: ignore[reportArgumentType]
            speeds=(1.0,) * comm.size,
            optimizer=Optimizer.of(optimizer),
            seed=seed,
            evaluate_at="call",
        )
        self._overlap: Overlap | None = None
        if method.traits.kind == "overlapped":
            self._overlap = Overlap(model, flat, comm, rules.accumulate, method.exact)
        self.body = LoopBody(model, flat, self._plan, comm, self._optimizer_patch, self._overlap)
        self.body.weighs_updates = takes_local_steps(method)
        self._follow_gradients()
        self.runner = Runner(method, self.body)
        self.global_step = GlobalStep(lambda: self.runner, self.body, method.paced)
        self._first_batches = FirstBatchCheck(comm, method.traits.lockstep)
        self.join: AbstractJoin | None = None
        self._cost = ForwardCost(comm, self._overlap) if isinstance(comm, RemoteComm) else None
        self.decisions = StepAgreement(self.control, flat, optimizer, rules, method)
        self._in_lockstep = [self.decisions.exchanged, self._first_batches.exchanged]
        self.body.after_exchange = self._in_lockstep if method.traits.lockstep else []

    @property
    def state(self) -> State:
        """Where the loop is; see the diagram at the top of the file."""
        return self._state or self.body.state

    @property
    def closed(self) -> bool:
        """Whether the model and the optimizer are ordinary again."""
        return self._state is State.CLOSED

    @property
    def steps(self) -> int:
        """Steps done."""
        return self.global_step.done

    @property
    def in_rounds(self) -> bool:
        """Whether steps come in rounds by speed. An unedited script takes equal ones in between."""
        return self.method.paced and not self.body.in_step

    @property
    def steps_differ(self) -> bool:
        """Whether the ranks are taking different numbers of steps, in rounds or on demand."""
        return self.in_rounds or (self.global_step.in_stretch and not self.body.in_step)

    # The beginning.

    def begin(self) -> None:
        """Give all ranks rank 0's model, start the servers, and run the program to its first
        batch. Blocks."""
        if self.comm.size > 1:
            self.stops.append(guard_updates(lambda: self.flat.params))
            self.stops.append(guard_passes(self.model))
            if isinstance(self.comm, SocketComm):
                self.comm.watch_script()
            wait_for_roundings = start_rounding(self.control, self.flat.params_P.device)
            missing = compare_models(self.control, self.model)
            roundings = wait_for_roundings()
            with self._counts.first_transfer():
                send_missing(self.control, missing)
            self.flat.pull()
            warn = self.method.traits.agree and self.comm.rank == 0
            self.decisions.round_alike = rounds_alike(roundings, warn)
        note_origin(self.model, {})
        if self.comm.rank == 0:
            for _ in range(self.method.servers(self.comm.size)):
                self.body.served.append(
                    ServedBody(self.flat, self._plan, self.optimizer, self.method)
                )
        if self.is_settled:
            self._start_servers()
        if self.comm.size > 1 and self.method.steps_together and not self.method.paced:
            self.join = start_join(self.comm, lambda: settings_of(self.optimizer))
        if self.method.weighs_by_data:
            self.decisions.before_first_step.append(self._share_data_sizes)
        self.runner.advance()
        self._attach()
        self._counts.begin()
        if self.is_settled and not isinstance(self.method, Auto):
            self._check_settings()

    def _start_servers(self) -> None:
        for index, body in enumerate(self.body.served):
            served = self.comm.serve(partial(body.serve, self.method), index)
            if not isinstance(served, RemoteTask):
                self.servers.append(served.comm.meter)

    def _check_settings(self) -> None:
        self.cautions.optimizers([self.optimizer])
        self.cautions.begin(self.model)
        self.cautions.unknown_links()

    def settle(self, method: Method, rules: GradientRules) -> None:
        """Begin anew with other settings of the same method, before the first step. All ranks
        call."""
        self.runner.kill()
        vars(self.worker.state).clear()
        if method.traits.kind != self.method.traits.kind:
            self._change_overlap(method, rules)
        self.switch(method, rules)
        self._counts.method = method
        if not self.is_settled:
            self.is_settled = True
            self._start_servers()
            self._check_settings()

    def _change_overlap(self, method: Method, rules: GradientRules) -> None:
        """Only one form of LAGS sends during the backward pass."""
        if self._overlap is not None:
            self._overlap.unwatch()
            self._overlap = None
        else:
            self._overlap = Overlap(
                self.model, self.flat, self.comm, rules.accumulate, method.exact
            )
            self._overlap.watch(self._on_ready)
            self.stops.append(self._overlap.unwatch)
        self.body.overlap = self._overlap
        if self._cost is not None:
            self._cost.overlap = self._overlap

    def say(self, text: str) -> None:
        """Print a line on each host, and record it. All ranks call."""
        self.body.say(text)

    def _share_data_sizes(self) -> None:
        """Give the method every rank's number of samples, if all ranks know theirs. Blocks."""
        sizes = self.control.share(self.samples or own_samples(self.comm.size), "data sizes")
        if all(sizes) and len(set(sizes)) > 1:
            self.body.plan = replace(self.body.plan, data_sizes=tuple(sizes))
            if self.comm.rank == 0:
                tell(f"{type(self.method).__name__} weighs the ranks by their samples: {sizes}")

    def expect(self, steps: float) -> None:
        """Learn the training's length."""
        self.length.tell(steps)
        if self.fitting is not None:
            self.fitting.fit(self)
        self.cautions.length(steps)

    def choose(self) -> None:
        """Let `auto` settle this step's method, before the gradient is touched. May block."""
        if self.chooser is not None:
            self.chooser.before_step()

    def adopt(self, saved: str, size: int, steps: int) -> None:
        """Let `auto` or `fitting` take the method of a checkpoint; see `Choosing`."""
        if self.fitting is not None:
            self.fitting.adopt(saved)
        if self.chooser is not None:
            self.chooser.adopt(saved, size, steps)

    def switch(self, method: Method, rules: GradientRules) -> None:
        """Continue by another method without a server that works at the step. All ranks call."""
        self.method, self._rules = method, rules
        if self.in_rounds:
            self.global_step.wait_for_round()
        else:
            self.global_step.count_each()
        self.cautions.follow(method)
        self.body.after_exchange = self._in_lockstep if method.traits.lockstep else []
        self.body.weighs_updates = takes_local_steps(method)
        self.decisions.follow(method)
        self._follow_gradients()
        self.decisions.leave_overflows_to_optimizer(False)
        if self.runner.paused and averaging_of(self.worker).follow(method):
            self.runner.switch(method, restarts=False)
        else:
            self.runner.switch(method)
        self.events.after_switch.tell()

    def _follow_gradients(self) -> None:
        self.flat.set_loose(self.method.in_background and self.comm.size > 1)

    def keep(self, journal: Journal) -> None:
        """Write the training's steps and logged values to this journal from now on."""
        self.journal = self.body.journal = journal
        for served in self.body.served:
            served.journal = journal
        self.body.timed = True
        self._watch_forward()
        journal.count(self.model)

    @contextlib.contextmanager
    def aside(self) -> Iterator[None]:
        """Within, thinwire plans. The summary leaves that out of this machine's time alone."""
        with contextlib.ExitStack() as stack:
            for timer in self.timers:
                stack.enter_context(timer.leaving_out())
            if self.journal is not None:
                stack.enter_context(self.journal.aside())
            yield

    def log(self, values: Values) -> None:
        """Log numbers for the step that is under way, or else for the one just taken."""
        self.body.see(values)
        if self.journal is not None:
            under_way = self.state in (State.COMPUTING, State.EXCHANGED)
            self.journal.log(self.steps + under_way, values)

    def _attach(self) -> None:
        """Hook into the forward pass, `optimizer.step` and `optimizer.zero_grad`."""
        self._optimizer_patch.begin(self.on_step, self._on_zero_grad, several := self.comm.size > 1)
        self.stops += [self._optimizer_patch.end, watch_samplers(self._training)]
        if several or self._overlap is not None:
            self._watch_forward()
        if several:
            self.stops.append(self.length.watch_loaders())
        if self.method.takes_loss:
            self.stops.append(observer.loss.listen(Listener.METHOD, self._add_loss))
        if several and (isinstance(self.method, Auto) or self.method.in_background):
            self.stops.append(observer.backward.listen(Listener.METHOD, self._on_backward))
            self.stops.append(observer.gradient.listen(Listener.METHOD, self._on_gradient))
        if self._cost is not None:
            self._cost.attach(self.model)
            self.stops.append(self._cost.detach)
        if self._overlap is not None:
            self._overlap.watch(self._on_ready)
            self.stops.append(self._overlap.unwatch)
        self.flat.mark_unused()

    def _training(self) -> int | None:
        return self.steps if kind_of_pass(self.model) is Kind.TRAINING else None

    def _watch_forward(self) -> None:
        """Let the program run on to where it needs the gradient as soon as a step begins.

        A single rank has nothing to send meanwhile. There `optimizer.step()` is early enough, and
        saves one switch to the program.
        """
        if not self._watches_forward:
            self._watches_forward = True
            self.stops.append(
                observer.before_forward(self.model, Listener.METHOD, self._on_forward)
            )

    # The steps.

    def _on_forward(self, forward: Forward) -> None:
        if forward.kind is not Kind.TRAINING or forward.is_repeated:
            return
        if not self.inside_ddp:
            refuse_wrapped(self.comm.size)
        self.passes += 1
        self._skip_exchanged()
        if self.chooser is not None:
            self.chooser.on_forward()
        self._first_batches.see((forward.args, forward.kwargs))
        if self.state is State.BETWEEN_STEPS:
            if self._changes.unfrozen:  # now, before the method sends anything for this step
                self.follow_changes()
            if self.is_settled:
                merges, is_other = self.method.in_background, not self._only_steps
                self.runner.advance(Request.FORWARD, reads=merges or is_other, writes=is_other)

    @property
    def _only_steps(self) -> bool:
        """Whether the program leaves the weights alone from a forward pass until the optimizer has
        stepped. `continuous` only looks at them as the pass begins, and merges after the step."""
        is_known = self.method.in_background or type(self.method) is SSGD
        return is_known and not self.body.is_probed()

    def _on_backward(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self.method.in_background:
            return self.body.backward.on_backward(plain, *args, **kwargs)
        return plain(*args, **kwargs)

    def _on_gradient(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self.method.in_background:
            return self.body.backward.on_gradient(plain, *args, **kwargs)
        return plain(*args, **kwargs)

    def _add_loss(self, loss: torch.Tensor) -> None:
        """Under accumulation each pass has its share of the step's loss, so their sum is that."""
        share = loss.float().sum()
        self._loss = share if self._loss is None else self._loss + share.to(self._loss)

    def hold_gradients(self, held: bool) -> None:
        """Say whether further backward passes follow the next one before the step."""
        if self._overlap is not None:
            self._overlap.held = held

    def _on_ready(self, layer: int) -> None:
        """A backward pass has added to a gradient; called inside it."""
        assert self._overlap is not None
        self._check_alive()
        with self.runner.recording_errors():
            self._overlap.ready(layer)

    def leaves_to_graph(self) -> bool:
        """Whether the script's call goes into a CUDA graph, which only a single rank may have."""
        if not is_capturing():
            return False
        if self.comm.size > 1:
            refuse_captured_step()
        return True

    def _on_zero_grad(self, set_to_none: bool) -> None:
        if self.closed or self.leaves_to_graph():
            self._optimizer_patch.plain_zero_grad(set_to_none)
            return
        self.events.before_zero_grad.tell()
        self._skip_exchanged()
        if self._overlap is not None:
            self._overlap.refuse_given("zero_grad() was called")
        follow_moves(self.flat)
        if self.flat.is_loose:
            self._optimizer_patch.plain_zero_grad(set_to_none)
            self.flat.settle()
        else:
            self.flat.begin_step()
        self._loss = None  # of a step that was skipped
        self.body.backward.clear()
        self.decisions.zeroed(set_to_none)

    def on_step(self, closure: Any) -> Any:
        """Take a step, in place of `optimizer.step()`.

        Args:
            closure: computes the loss and its gradient; called once.

        Returns:
            What the closure returned, or None.
        """
        if self.closed or self.leaves_to_graph():
            return self._optimizer_patch.plain_step(closure, **self._optimizer_patch.keywords)
        refuse_in_backward("optimizer.step()")
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._check()
        warn_of_repeated_orders()
        if self.state is State.EXCHANGED:
            self.runner.advance(Request.STEP)
            self._count_step()
        elif self.state is State.STEP_TAKEN:
            self._state = None
        elif self._prepare():
            self._run_step(Request.STEP)
            self._count_step()
        self.decisions.stepped()
        mark_stepped(self.optimizer)
        return loss

    def _check_alive(self) -> None:
        if (error := self.runner.error) is not None:
            raise InputError(f"rank {self.comm.rank}: training has already failed: {error}")
        if not self.runner.paused:
            raise InputError(
                f"rank {self.comm.rank}: the program of {type(self.method).__name__} ended by "
                f"itself after {self.worker.steps} steps; call tw.finish()"
            )

    def _check(self) -> None:
        """Follow what the script has changed since the last step, or refuse it. May block."""
        self.events.before_step.tell()
        self._check_alive()
        if self.global_step.stride is None:
            refuse_outside_rounds(self.method)
        self.follow_changes()
        self.choose()

    def follow_changes(self) -> None:
        """Follow parameters that the script has moved, unfrozen or added. May block."""
        self._changes.check(self._how_to_begin_again)
        follow_moves(self.flat)
        if self._changes.unfrozen:
            self.unfreeze()

    def _how_to_begin_again(self) -> str:
        return how_to_begin_again(self.model, self.optimizer, self.inside_ddp)

    def _prepare(self) -> bool:
        """Collect the gradient in the flat vector; return whether the ranks take this step."""
        if self._overlap is not None:
            self._overlap.take_back()
        self.flat.collect_grad()
        return self.decisions.before_step()

    def _run_step(self, request: Request) -> None:
        """Run a step of the script's loop, whose gradient is in the flat vector. Blocks."""
        self._first_batches.step()
        self.global_step.begin_step()
        if self._loss is not None:
            self.body.see({"loss": self._loss})
            # A simulation compares methods, which must all have the same kind of loss.
            if self.journal is not None and not self.comm.simulated:
                self.journal.see_loss(self._loss)
            self._loss = None
        if self.join is not None and not self.steps_differ:
            self.join.begin(self.steps + 1)
        self._advance_step(request)

    def _advance_step(self, request: Request) -> None:
        """Resume the program until it is past the gradient of one step. Blocks."""
        if self.body.state is State.BETWEEN_STEPS:
            self.runner.advance(request)
        if self.body.state is not State.COMPUTING:
            return
        if request is Request.STEP and self._only_steps and not self.flat.discarded:
            self.runner.advance(request, reads=False, writes=self.method.in_background)
        else:
            self.runner.advance(request)

    def _count_step(self) -> None:
        self.flat.settle()
        self.global_step.end_step()
        self.length.after_step()
        self.updates += not self.decisions.own_overflow
        if self.journal is not None:
            self.journal.stepped(self.steps, self.global_step.stride or 0)
        self.events.after_step.tell()
        if self.chooser is not None:
            self.chooser.after_step(self)

    def take_empty_step(self) -> None:
        """Take a step without a gradient, in place of one that the script has skipped. A step of
        the script may be under way, and keeps its gradients. Blocks."""
        flat, decisions = self.flat, self.decisions
        grads = [param.grad for param in flat.params]
        values = None if flat.is_loose else flat.grad_P.to("cpu", copy=True)
        flags = decisions.skipping, decisions.own_overflow, self._state
        decisions.stepped()
        self._state = None
        flat.clear_grad()
        self._check()
        if self._prepare():
            # A backward pass that is still to come would refuse weights that a step has written.
            with keep_versions(tuple(flat.params)):
                self._run_step(Request.FLUSH)
            self._count_step()
        decisions.skipping, decisions.own_overflow, self._state = flags
        if len(grads) == len(flat.params):  # or layers were unfrozen
            if values is not None and not flat.is_loose:
                flat.grad_P.copy_(values)
            for param, grad in zip(flat.params, grads, strict=True):
                param.grad = grad

    # Between backward and step.

    def exchange(self) -> None:
        """Exchange the gradients now instead of in `optimizer.step()`. Blocks.

        What comes out lies in the parameters' `grad`, in the tensors that were there, and may be
        changed until the step.
        """
        if self.state in (State.EXCHANGED, State.STEP_TAKEN, State.CLOSED):
            return
        self._check()
        grads = [param.grad for param in self.flat.params]
        if not self._prepare():
            return
        # A script written for DDP sees the same infinite norm on all ranks, and may skip the step.
        self.body.sums_non_finite = self.inside_ddp and self.method.exact
        self._run_step(Request.EXCHANGE)
        if self.state is State.EXCHANGED:
            self.flat.return_grad(grads)
        else:
            self._state = State.STEP_TAKEN
            self._count_step()

    def _skip_exchanged(self) -> None:
        """End a step whose gradients were exchanged, but for which no `optimizer.step()` came."""
        if self.state is State.EXCHANGED:
            self.runner.advance(Request.SKIP)
            self._count_step()
        elif self.state is State.STEP_TAKEN:
            self._state = None

    def before_clipping(self, grads: list[torch.Tensor]) -> None:
        """Exchange first, if torch is about to clip these gradients and the rules say so."""
        choosing = self.chooser is not None and self.chooser.pending
        if (self._rules.clipping == "own" and not choosing) or self.decisions.skipping:
            return
        own = {id(param.grad) for param in self.flat.params}
        # A norm that is read after the step is of what has been exchanged before.
        if any(id(grad) in own for grad in grads) and self.flat.has_news():
            self.choose()
            if self._rules.clipping != "own":
                self.exchange()

    def weigh(self, amount: float) -> None:
        """See `thinwire.loop.weigh`."""
        traits = self.method.traits
        # A sparse method on updates also adds up each step, so its class's traits decide.
        if (
            not traits.synchronous
            or type(self.method).traits.evaluate_at == "call"
            or self._overlap is not None
        ):
            raise InputError(
                f"weigh() can't be used with {type(self.method).__name__}, which does not add up "
                "the gradients of a step after its backward pass"
            )
        self.decisions.weigh(amount)

    def wait_for_device(self) -> None:
        """Block until an accelerator has finished the work in its queue, before a clock is read."""
        self.flat.params_P.data[:1].cpu()

    def stats(self) -> Stats:
        """See `thinwire.loop.stats`."""
        return self._counts.stats(self.steps, self.decisions.count_skipped())

    # Checkpoints.

    @property
    def worker(self) -> Worker:
        """The argument of the method's program."""
        return self.runner.worker

    @property
    def inside_step(self) -> bool:
        """Whether the method is anywhere but before its next batch."""
        return self.body.state is not State.BETWEEN_STEPS

    def compare_steps(self, steps: int) -> None:
        """Refuse to resume a synchronous method at unequal steps. All ranks call. Blocks."""
        counts = self.control.share(steps, "resumed steps")
        if len(set(counts)) > 1 and self.method.steps_together:
            raise InputError(
                f"the ranks' checkpoints are from different steps, by rank: {counts}. Have all "
                "ranks load the same checkpoint, and copy it to a host that has an older one"
            )

    def restart(self, steps: int, state: Mapping[str, Any], rng: Any, shared_rng: Any) -> None:
        """Restart the method from a state; see `MethodState`. May block."""
        saved = MethodState(steps=steps, state=state, ranks={}, rng=rng, shared_rng=shared_rng)
        self.runner.restart(saved)

    def unfreeze(self) -> None:
        """Take in parameters that have become trainable. All ranks call, at the same step."""
        between_rounds = self.global_step.stride is None or not self.steps_differ
        if not can_unfreeze(self.method, between_rounds=between_rounds):
            refuse_unfreezing(self.method, self._how_to_begin_again())
        if self.comm.size > 1 and (created := self._changes.created()):
            equalize(self.control, created)  # each rank has drawn their values by itself
        if self._overlap is not None:
            self._overlap.release()
        state = take_in_unfrozen(self.worker, self.flat, self.optimizer)
        if self._overlap is not None:
            self._overlap.watch(self._on_ready)
        self.decisions.forget_unused()
        self._changes = ChangeDetector(self.model, self.optimizer)
        generators = self.worker.rng.get_state(), self.worker.shared_rng.get_state()
        self.restart(self.steps, state, *generators)

    # The end.

    @property
    def ends_at_rest(self) -> bool:
        """Whether `finish` would leave the weights alone until `before_last_exchange`."""
        resting = self.state not in (State.EXCHANGED, State.CLOSED)
        return resting and self.method.steps_together and self.method.traits.kind == "at-step"

    def finish(self) -> None:
        """Run the program to its end, together with the other ranks. Blocks.

        Raises:
            ThinwireError: what ended it otherwise; the others are told.
        """
        if self.closed:
            return
        try:
            if self.runner.error is not None:
                raise self.runner.error
            self.events.before_finish.tell()
            self._run_to_end()
            self.cautions.length(self.steps)
            self.after_last_step(self)
            if self.journal is not None:
                self.journal.end(self.cautions.given)
        except BaseException as error:
            self.close(error)
            raise
        self.close(None)

    def _run_to_end(self) -> None:
        own_steps = self.steps
        if self.in_rounds and self.global_step.stride is not None:
            raise InputError(
                "the training ended inside a round: break out of tw.rounds() only between two "
                "rounds"
            )
        self._skip_exchanged()
        if self._overlap is not None:
            self._overlap.end()
        if self.chooser is not None:
            self.chooser.leave()
        self.decisions.leave()
        if self.fitting is not None:
            self.fitting.fit(self)
        self._first_batches.end()
        if self.join is not None:
            self._take_empty_steps(self.join)
        elif self.before_last_exchange is not None:  # steps by speed end together
            self.control.share(None, "last step")
            self.before_last_exchange(False)
        self._end_program()
        if self.join is not None and self.method.traits.agree:
            self.decisions.equalize_replicas(own_steps)

    def _end_program(self) -> None:
        """Tell the program that no more batches come, and run it to its end. Blocks."""
        for _ in range(_MAX_ROUNDS):
            if not self.runner.paused:
                return
            self.flat.clear_grad()
            # A last forward pass may have begun a step that never came.
            self.runner.advance(Request.FLUSH if self.state is State.COMPUTING else Request.END)
        raise ThinwireError(
            f"the program of {type(self.method).__name__} keeps asking for batches after the last "
            "one; make it return when batches() is exhausted, or at w.plan.steps"
        )

    def _take_empty_steps(self, join: AbstractJoin) -> None:
        """Take empty steps for as long as another rank takes real ones.

        If some rank's last forward pass had no `optimizer.step()`, its method has begun a step and
        may have sent messages for it. All ranks complete that step, without an update.
        """
        join.leave(self.steps, self.steps + (self.state is State.COMPUTING))
        if self.before_last_exchange is not None:
            self.before_last_exchange(join.wait_for_step(self.steps)[0])
        while True:
            further, settings, begun = join.wait_for_step(self.steps)
            if len(settings) != len(self.optimizer.param_groups):
                raise InputError(
                    f"rank {self.comm.rank} has ended its loop after {self.steps} steps, and "
                    "another rank has added a parameter group. Give all ranks as many batches"
                )
            adopt(self.optimizer, settings)  # also at the end: a method may still apply something
            if not further:
                break
            self._empty_step(Request.STEP)
        if begun > self.steps:
            self._empty_step(Request.FLUSH)

    def _empty_step(self, request: Request) -> None:
        self.flat.clear_grad()
        self._advance_step(request)
        self.global_step.jump_to(self.steps + 1)

    def close(self, error: BaseException | None) -> None:
        """Make model and optimizer ordinary again and leave the run: with a goodbye, or telling
        the others what went wrong."""
        if self.closed:
            return
        self._state = State.CLOSED
        for stop in reversed(self.stops):
            stop()
        if error is not None:
            if self.journal is not None:
                self.journal.fail(error)
            with contextlib.suppress(Exception):
                self.runner.kill()
        disconnect(self.comm, error)
