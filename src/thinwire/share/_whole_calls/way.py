"""The way that gives each call whole to one host, so that the hosts compute alternating batches."""

from __future__ import annotations

import contextlib
import functools
import traceback
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto

import torch
from torch.nn.parallel import DistributedDataParallel

from thinwire._base.torch_internals import FOR_ALTERNATING_BATCHES, FOR_SHARING, version
from thinwire.share._calls.graph import INNER, MarkedCall
from thinwire.share._calls.task import GradOutputs
from thinwire.share._calls.way import BackwardPass, Call, Event, Forward, Surroundings
from thinwire.share._dealing.timeline import EndedPass
from thinwire.share._errors import RETURN_IT, FullGpuError, UndividableError, log_error
from thinwire.share._pool.largest import BatchSize
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.rollback import Rollback
from thinwire.share._pool.scheduler import StepState
from thinwire.share._pool.workload import Workload
from thinwire.share._script.devices import Moment, Stopwatch, is_out_of_memory
from thinwire.share._script.full_gpu import unless_full
from thinwire.share._script.obstacles import obstacle_in_torch
from thinwire.share._script.rows import cost_of
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of
from thinwire.share._script.writes import FrozenWrites
from thinwire.share._whole_calls.delay import DelayedGradients
from thinwire.share._whole_calls.discards import Discards, Fate
from thinwire.share._whole_calls.failures import LateErrors
from thinwire.share._whole_calls.handed import computing_with
from thinwire.share._whole_calls.inputs import WatchedInputs
from thinwire.share._whole_calls.loop import Loop
from thinwire.share._whole_calls.obstacles import obstacle_in_pass, obstacle_in_weights
from thinwire.share._whole_calls.owed import Collected, OwedGradient, OwedGradients
from thinwire.share._whole_calls.own import Thread
from thinwire.share._whole_calls.planner import Assignment, CallPlanner
from thinwire.share._whole_calls.room import SpareMemory
from thinwire.share._whole_calls.rounds import Rounds
from thinwire.share._whole_calls.strategy import CallInTurn, CallProfile


class Mode(Enum):
    """What `WholeCalls` does with the calls that it gets."""

    WATCHING = auto()
    """They stay on the first host, and only show what the loop does."""

    EXACT = auto()
    """They are shared, and each gradient counts in its own step."""

    DELAYED = auto()
    """They are shared, and each gradient counts in the next step."""


@dataclass(eq=False, kw_only=True)
class _WholeRecord:
    """What a backward pass needs of a whole call.

    Attributes:
        strategy: None once that pass is over, so that a kept loss holds nothing.
        is_late: Whether its gradient counts in the next step.
        size: Set if its backward pass will show that batches of this size fit.
    """

    strategy: CallInTurn | None
    is_late: bool
    device: torch.device
    start: Moment
    work: float
    size: BatchSize | None
    forward: Stopwatch
    backward: Stopwatch


class WholeCalls:
    """A `Way` whose backward passes run beside the script's later calls.

    It holds the model's `Loop`, the `OwedGradients`, and the `DelayedGradients`. A call's life is:

    1. `forward` asks the planner for a host, and gives the script outputs whose only node keeps
       their gradients (`handed.py`).
    2. `backward` lets the script's pass run as far as that node. It then starts the real pass on
       the call's host, and the script is owed its gradient.
    3. `on_read` pays what is owed, before the script next uses a `.grad`.

    It sees all of the model's backward passes, also while the calls go another way. So `loop` can
    tell at any time whether this way would serve.
    """

    def __init__(self, surroundings: Surroundings, workload: Workload, state: State):
        self.workload = workload
        self.loop = Loop(state.params)
        self._surroundings = surroundings
        self._pool = surroundings.pool
        self._mode = Mode.WATCHING
        self._owed = OwedGradients()
        self._delay = DelayedGradients(workload, self.loop, self._owed)
        self._discards = Discards(self.loop)
        self._errors = LateErrors(workload)
        self._writes = FrozenWrites(self._on_write, surroundings.is_paused)
        self._inputs = WatchedInputs(workload, self._owed, surroundings.pause)
        self._profile = CallProfile()
        self._planner = CallPlanner(workload, self.loop)
        self._memory = SpareMemory()
        self._rounds = Rounds(workload)
        self._trains_in_mode: bool | None = None
        self._awaits_backward = False
        self._is_computing = False
        if isinstance(state.roots[""], DistributedDataParallel):
            obstacle = UndividableError("DDP's hooks read each call's gradient")
            self.loop.hinder(obstacle, for_good=True)
        if obstacle := obstacle_in_torch((*FOR_SHARING, *FOR_ALTERNATING_BATCHES)):
            self.loop.hinder(obstacle, for_good=True)

    @property
    def workloads(self) -> list[Workload]:
        """All of the model's whole calls are one workload."""
        return [self.workload]

    @property
    def is_busy(self) -> bool:
        """Whether the script is owed a gradient, or an error."""
        return bool(self._owed) or self._errors.is_waiting

    def set_mode(self, mode: Mode) -> None:
        """Say what is to become of the next calls."""
        self._mode = mode
        if mode is not Mode.DELAYED:
            self._delay.end()

    def takes(self, call: Call) -> bool:
        """Whether the call may be shared, or must see to an earlier call's gradient."""
        return not self.workload.is_refused or self.is_busy

    # The script's calls.

    def forward(self, call: Call) -> Forward:
        """Make the call on the host that the planner gives it. Blocks."""
        self._note_fate(is_final=False)
        with self._surroundings.replays.watching(self.workload, call.device):
            mode = self._mode if call.has_plain_inputs else Mode.WATCHING
            state = call.read_state(self.workload) if self._needs_state(call, mode) else None
            if call.device.type == "cpu":
                forward = self._forward(call, state, mode is Mode.DELAYED)
            else:
                forward = self._forward_on_gpu(call, state, mode is Mode.DELAYED)
        self._errors.raise_fatal()
        return forward

    def _needs_state(self, call: Call, mode: Mode) -> bool:
        """Whether the call may be anything but a plain one."""
        # An evaluation may have gradients on, and then gets no backward pass.
        expects_backward = (
            not self._awaits_backward and call.module.training == self._trains_in_mode
        )
        if mode is Mode.WATCHING or not expects_backward:
            return False
        return self.workload.may_share() or self._delay.is_running

    def _forward_on_gpu(self, call: Call, state: State | None, is_delayed: bool) -> Forward:
        """As `_forward`, but the call becomes a plain one if it needs this way's memory."""
        memory = self._memory
        device = state.device if state else self.loop.params[0].device
        work = cost_of(call.inputs)
        memory.before_call(device, work)
        self.workload.replicas.expect(work, device)
        if state is None:
            return self._forward(call, None, is_delayed)
        if is_delayed and memory.is_estimating and not memory.allows_delay(device, _size(state)):
            self._leave_gpu()
            memory.measure_again()
            return self._forward(call, None, is_delayed=False)
        rollback = Rollback(state, with_gradients=False)
        versions = _versions_of(call)
        try:
            return self._forward(call, state, is_delayed)
        except Exception as error:
            # A call can't be repeated once it has written to its inputs or to a large buffer.
            if not is_out_of_memory(error) or _versions_of(call) != versions:
                raise
            log_error("a call on a full GPU", error, may_fail=True)
            traceback.clear_frames(error.__traceback__)  # which hold the call's activations
            if rollback.undo():
                raise
        self._note_full()
        return self._forward(call, None, is_delayed=False)

    def _forward(self, call: Call, state: State | None, is_delayed: bool) -> Forward:
        workload = self.workload
        timeline = self._pool.timeline
        device = state.device if state else self.loop.params[0].device
        self._inputs.forget_last()
        if state is not None:
            self.loop.follow(state.params)
        start = timeline.moment(device)
        if state is not None and not self._rounds.is_open:  # or the backlog is that round's own
            start.catch_up()
        predicted = self._delay.predict(state) if state and is_delayed else None
        assign = functools.partial(_assign, weakref.proxy(self), is_delayed)
        pause = self._surroundings.pause
        strategy = CallInTurn(
            workload, self._profile, self._owed, call.model, call.inputs, assign, pause
        )
        if not (is_delayed or self.loop.position):
            # Its time may call for timing the first host alone, which no call in a round can do.
            self._rounds.end()
        size = BatchSize.of(call.inputs)
        # The first of several micro-batches has the room that `.grad` takes in the others.
        shows_fit = self.loop.position > 0 or self.loop.length <= 1
        forward = self._stopwatch(device)
        self._is_computing = True
        try:
            with computing_with(self.loop.params, predicted):
                result = None
                if state and workload.may_share() and workload.is_known_to_fit(size):
                    result = workload.run(strategy, state)
                if result is None:
                    self._owed.finish_own(state)
                    self._memory.before_own_call(device)
                    if strategy.assignment is None:  # so the time of planning isn't one PC's
                        start = timeline.moment(device)
                    result = strategy.compute_here(state, predicted, forward)
        finally:
            self._is_computing = False
        forward.stop()
        self._awaits_backward = True
        self._note_call(strategy, start, is_delayed)
        is_late = self._delay.note_call(strategy.remote is not None, is_delayed)
        record = _WholeRecord(
            strategy=strategy,
            is_late=is_late and state is not None,
            device=device,
            start=start,
            work=strategy.work,
            size=size if shows_fit else None,
            forward=forward,
            backward=self._stopwatch(device),
        )
        return Forward(*result, record)

    def assign(
        self, is_delayed: bool, state: State, replicas: Sequence[Replica], work: float
    ) -> Assignment | None:
        """The host of a call, among the first host and the joiners that have passed."""
        if not self.loop.length:  # no read has been seen yet, so the next may not be either
            self._pool.scheduler.note(StepState.OBSERVED)
            return None
        if not self.workload.num_divided and (obstacle := obstacle_in_weights(state.params)):
            raise obstacle
        size = _size(state)
        may_wait = self._memory.allows_waiting(state.device, size, is_delayed)
        may_wait = may_wait and not self._errors.has_overwritten
        assignment = self._planner.next(replicas, work, is_delayed, may_wait)
        if is_delayed and not self._memory.allows_delay(state.device, size):
            raise FullGpuError("the weights that delayed gradients need")
        if not may_wait:
            self._profile.copies.forget()
        if assignment is None:
            return None
        if assignment.replica is None:  # the first host's call is a part of the shared plan
            self._pool.scheduler.note(StepState.SHARED)
        # A pause costs a reading of the model. It only serves to start the joiner's pass sooner.
        if is_delayed and not assignment.waits and self._owed.has_joiner_time:
            return replace(assignment, is_urgent=False)
        return assignment

    def _note_call(self, strategy: CallInTurn, start: Moment, is_delayed: bool) -> None:
        assignment = strategy.assignment
        is_remote = strategy.remote is not None
        rounds = self._rounds
        if assignment is None:
            self._planner.forget()
        if is_delayed and (assignment is None or (is_remote and rounds.count > 1)):
            rounds.end()
        if is_remote or (assignment and assignment.waits):
            rounds.begin(start)
        if strategy.remote:
            self._announce(strategy.remote.replica, is_delayed)

    def _announce(self, replica: Replica, is_delayed: bool) -> None:
        name = self.workload.replicas.name
        text = f"the machines take alternating batches of {name}"
        if not (is_delayed or self._pool.fixed) and self.loop.length == 1:
            text = f"{replica.peer.name} is faster, so it computes each batch of {name} whole"
        elif is_delayed:
            text += (
                ". Unlike on one PC, each gradient counts one step late, and is computed at "
                "predicted weights (--delay)"
            )
        else:
            text += ", and add the gradients"
            if self._pool.settings.delay:
                text += ". Steps that accumulate need no delay, so --delay has no effect on them"
        self._pool.say_once(text)

    def _stopwatch(self, device: torch.device) -> Stopwatch:
        return Stopwatch(functools.partial(self._pool.timeline.moment, device))

    # The script's backward passes.

    @contextlib.contextmanager
    def backward(self, backward: BackwardPass, calls: Sequence[MarkedCall]) -> Iterator[None]:
        """Around a pass. Unless something speaks against it, the pass only hands its work over."""
        self._note_fate(is_final=True)
        obstacle = obstacle_in_pass(backward)
        records = [call.record for call in calls if isinstance(call.record, _WholeRecord)]
        for record in records:
            self._prepare(record, obstacle, backward.keeps_graph)
        self._errors.raise_fatal()
        with contextlib.ExitStack() as watches:
            for record in records:
                watches.enter_context(record.backward.running())
            yield
        self._awaits_backward = False
        self._trains_in_mode = calls[-1].is_training
        self.loop.note_obstacle(obstacle)
        self._delay.release(backward.wanted is None, backward.loss)
        self._count_pass()
        if obstacle is None:
            self._inputs.watch([x for x in calls[-1].plain_inputs if x.is_leaf])
        for record in records:
            self._finish(record, backward)
        is_rounded = self.workload.num_divided > 0 and self.workload.precision.bits < 32
        if backward.wanted is None and (self._delay.is_involved or is_rounded):
            self._discards.expect(is_exact=self._delay.is_involved)

    def _prepare(
        self, record: _WholeRecord, obstacle: UndividableError | None, keeps_graph: bool
    ) -> None:
        """Tell the call's node whether the pass may leave its gradient for later."""
        if record.strategy is None:  # a second pass through one call
            return self._owed.collect()
        if not record.strategy.remote:
            self._memory.before_backward(record.device)
        handed = record.strategy.handed
        if handed is None:
            return
        if in_weights := obstacle_in_weights(handed.state.params):
            self.workload.refuse(in_weights)
        handed.may_wait = not (obstacle or in_weights)
        handed.keeps_graph = keeps_graph
        if not handed.may_wait:
            self._owed.finish_own()
            self._owed.settle()

    def _finish(self, record: _WholeRecord, backward: BackwardPass) -> None:
        """Start what the pass has handed over, and count the call."""
        strategy = record.strategy
        record.strategy = None
        host = self._pool.name
        if strategy is None:  # a second pass through one call
            backward.works[host] += self.workload.seconds_alone(record.work)
            return
        handed = strategy.handed
        if handed and handed.grad_outputs is not None:
            grad_outputs = handed.grad_outputs
            handed.grad_outputs = None
            self._memory.note_handed(grad_outputs.values())
            if strategy.remote:
                host = strategy.remote.replica.peer.name
            if handed.has_sources:
                reach = functools.partial(handed.reach_inputs, dict(grad_outputs))
                self._inputs.note_skipped(reach)
            handed.origin = self._errors.origin()
            with torch.no_grad():
                self._hand_over(record, strategy, grad_outputs)
        else:
            record.backward.stop()
        if handed:
            handed.may_wait = False
        if handed and self._owed:
            self._writes.watch(handed.state)
        if record.size and not strategy.remote:
            self.workload.replicas.largest.note(record.size)
        strategy.close()
        self._memory.after_backward()
        backward.works[host] += self.workload.seconds_alone(record.work)
        self._time(record, strategy, backward)

    def _hand_over(
        self, record: _WholeRecord, strategy: CallInTurn, grad_outputs: dict[int, torch.Tensor]
    ) -> None:
        """Have the call's real backward pass run: on its joiner, later, or now."""
        handed = strategy.handed
        assert handed is not None
        assignment = strategy.assignment
        own = self._owed.own
        watch = record.backward
        # Reading the factor waits for the GPU.
        scale = self._pool.scale if record.is_late or strategy.remote else 1.0
        if strategy.remote:
            # The step needs the first host's late pass next. Sending waits for its last stretch,
            # so the state that it goes on with is read meanwhile.
            goes_on = record.is_late and own.backward and own.backward.is_queued
            now = handed.state.again() if goes_on else None
            total = self._owed.sum_for(strategy.remote, is_due=not record.is_late)
            is_last = assignment is not None and assignment.is_last
            total.add(strategy.remote, grad_outputs, scale, is_last)
            self._owe(total, record, scale)
            if now is not None:
                own.advance(None, now)
        elif self._waits(strategy, handed.state, record.is_late):
            self._owe(strategy.backward_later(grad_outputs, self._thread, watch), record, scale)
        else:
            if record.is_late:
                self._owe(self._late_gradient(record, strategy, grad_outputs), record, scale)
            else:
                strategy.backward_here(grad_outputs, watch, record.forward)
            watch.stop()
        self._surroundings.reads.watch(self, self.loop.ids)

    def _waits(self, strategy: CallInTurn, state: State, is_late: bool) -> bool:
        """Whether the first host's pass is put off. Only now are its activations known."""
        assignment = strategy.assignment
        if not (assignment and assignment.waits and assignment.replica is None):
            return False
        has_room = self._memory.allows_waiting(state.device, _size(state), is_late)
        return has_room and bool(strategy.weights)

    def _late_gradient(
        self, record: _WholeRecord, strategy: CallInTurn, grad_outputs: GradOutputs
    ) -> Collected:
        """Run the first host's pass beside `.grad`. If the delay's memory is in its way, twice."""
        handed = strategy.handed
        assert handed is not None

        def run() -> None:
            strategy.backward_here(dict(grad_outputs), record.backward, record.forward)

        def repeat() -> None:
            with handed.repeated() as here:
                here.accumulate(grad_outputs)

        def with_more_room() -> Collected:
            handed.leave_gpu()
            strategy.weights = None
            self._note_full()
            return Collected(handed.state.params, repeat)

        if record.device.type == "cpu":
            return Collected(handed.state.params, run)
        return unless_full(lambda: Collected(handed.state.params, run), with_more_room)

    def _owe(self, gradient: OwedGradient, record: _WholeRecord, scale: float) -> None:
        if record.is_late:
            self._delay.hold(gradient, scale, self._profile.reached)
        else:
            self._owed.add(gradient, is_delayed=False)

    @functools.cached_property
    def _thread(self) -> Thread:
        return Thread()

    def _time(self, record: _WholeRecord, strategy: CallInTurn, backward: BackwardPass) -> None:
        if not strategy.remote:
            self.workload.count_whole()
            # A GPU goes on while a check records, so that call would seem too short.
            if self._pool.clock.passes and not (strategy.is_checked and record.start.is_on_card):
                self._planner.note_own(record.work, record.forward, record.backward)
        if self._rounds.is_open:
            self._rounds.add(record.work, record.device)
        elif len(backward.calls) == 1:
            alone = EndedPass(
                kind=self.workload.serial,
                work=record.work,
                start=record.start,
                end=self._pool.timeline.moment(record.device),
                is_divided=False,
                is_checked=strategy.is_checked,
                pace=self.workload.present_pace,
            )
            backward.passes.append(alone)

    def _count_pass(self) -> None:
        # A script may call hundreds of modules one by one, and watching each would cost time.
        if not self.loop.obstacle or self._owed or self._delay.is_running:
            self.loop.note_pass(self._pool.clock.passes)
            self._surroundings.reads.watch(self, self.loop.ids)

    # What else the script does.

    def on_read(self, is_clearing: bool) -> None:
        """Before the script gets at a `.grad`, which ends a window. Blocks."""
        if self._is_computing:
            self.loop.hinder(UndividableError("its call reads a gradient"))
        was_due = self._owed.is_due
        if self.loop.end_window():
            reason = "its optimizer gets at the gradients where thinwire can't see it"
            if was_due:
                reason += f". That is new, and step {self._pool.clock.passes:,} has missed some"
            self.workload.refuse(UndividableError(reason, "One that isn't compiled would help"))
        if not self._delay.is_running:
            self._planner.forget()
        if was_due:
            with self._surroundings.pause():
                self._delay.before_read(is_clearing)
                self._owed.settle()
        self._discards.note_read(is_clearing)
        self._rounds.extend(self.loop.params[0].device)
        if not self._owed:
            self._writes.close()
        self._errors.raise_fatal()

    def _on_write(self) -> None:
        """The passes that have yet to end need the frozen weights as they are."""
        with self._surroundings.pause():
            self._owed.collect()
        self._errors.raise_fatal()

    def notice(self, event: Event, optimizer: torch.optim.Optimizer | None) -> None:
        """React to what the script does. May block."""
        is_ours = optimizer is not None and self.loop.holds(optimizer)
        if event is Event.LEFT:
            self._leave()
        elif event is Event.GPU_FULL:
            self._leave_gpu()
        elif event is Event.OTHER_CALL:
            self._owed.finish_own()
        elif event is Event.INNER_USE:
            self.loop.hinder(UndividableError(INNER, RETURN_IT))
        elif event is Event.UNWATCHED_PASS:
            self._count_pass()
        elif event is Event.NEW_OPTIMIZER and is_ours:
            self._delay.drop("the script has made a new optimizer")
        elif event is Event.STEPPING and is_ours:
            self._discards.note_step()
        elif event is Event.STEPPED and is_ours:
            self._discards.note_step()
            self.loop.note_step()
            self._delay.note_step()
        elif event is Event.NEW_LAYERS:
            self._delay.drop("the script has changed the model's layers")
            self._leave()
            self._owed.settle()
        elif event is Event.ENDED:
            return self._close()
        self._errors.raise_fatal()

    def _note_fate(self, is_final: bool) -> None:
        fate = self._discards.fate(is_final)
        self._delay.note_fate(fate)
        if fate is Fate.DISCARDED:
            self.workload.num_discarded += 1

    def _leave(self) -> None:
        self._rounds.end()
        self._profile.copies.forget()
        self._inputs.forget_last()
        self._writes.close()
        if self._owed:
            self._owed.collect()

    def _leave_gpu(self) -> None:
        """Give up all memory on the GPU. A late gradient waits in main memory, and still counts."""
        self._delay.end()
        self._leave()
        self._owed.leave_gpu()

    def _note_full(self) -> None:
        self.workload.note_full()
        self._leave_gpu()

    def _close(self) -> None:
        """No thread may stay inside autograd."""
        self._writes.close()
        self._rounds.end()
        self._delay.drop()
        own = self._owed.own
        if own.backward and own.backward.has_begun:
            own.advance(None)


def _size(state: State) -> int:
    return sum(param.nbytes for param in state.params)


def _versions_of(call: Call) -> list[int]:
    return [version(x) for x in tensors_of(call.inputs) if not x.is_inference()]


def _assign(
    way: WholeCalls, is_delayed: bool, state: State, replicas: Sequence[Replica], work: float
) -> Assignment | None:
    """Takes a weak proxy, since a call's graph may not keep the way alive."""
    return way.assign(is_delayed, state, replicas, work)
