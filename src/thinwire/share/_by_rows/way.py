"""The way that splits each call's batch by its rows, which is data parallelism."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import FOR_SPLIT_BATCHES
from thinwire.share import _time
from thinwire.share._by_rows.autograd import Tally
from thinwire.share._by_rows.record import Recording
from thinwire.share._by_rows.room import GradientRoom
from thinwire.share._by_rows.strategy import CallByRows, RowSplitter
from thinwire.share._calls.graph import DOUBLE, INNER, INSPECTED, MarkedCall
from thinwire.share._calls.task import autocast_type
from thinwire.share._calls.way import BackwardPass, Call, Event, Forward, Surroundings
from thinwire.share._dealing.timeline import EndedPass
from thinwire.share._errors import RETURN_IT, UndividableError, log_error
from thinwire.share._pool.largest import BatchSize
from thinwire.share._pool.replicas import Replicas
from thinwire.share._pool.workload import OnAlone, Workload
from thinwire.share._script.devices import Moment, finished
from thinwire.share._script.obstacles import obstacle_in_torch, refuse_unfit
from thinwire.share._script.rows import cost_of
from thinwire.share._script.trees import outline, tensors_of

_MAX_WORKLOADS = 64
"""Each workload needs its own trials, so more kinds of calls than this would only be checked."""


@dataclass(eq=False, kw_only=True)
class _RowsRecord:
    """What a backward pass needs of a call that may have been split.

    Attributes:
        seconds: The host's time in its forward pass. On a GPU, that only tells its share.
        recording: Set until the backward pass, if the call is a check's reference.
    """

    splitter: weakref.ref[RowSplitter]
    tally: Tally
    size: BatchSize
    is_divided: bool
    start: Moment
    seconds: float
    device: torch.device
    recording: Recording | None

    def end_pass(self) -> None:
        """After a backward pass, however it has ended."""
        self.tally.withdraw()
        self.seconds = 0.0
        if self.recording:
            self.recording.close()
        self.recording = None


class ByRows:
    """A `Way` in which each host computes some rows of each call.

    It holds a `RowSplitter` for each kind of call: calls are of one kind if their inputs have the
    same outline, and the model has the same modes. `takes` finds the splitter that `forward` uses.

    A split call lies in autograd's graph (`autograd.py`), so the joiners' backward passes run
    inside the script's, and `.grad` is complete when that returns. `backward` only tells those
    nodes what the script wants, and then counts each host's work.

    Args:
        on_alone: Gets why calls stay on the first host.

    Attributes:
        latest: The splitter of the last call that has had one.
    """

    def __init__(self, surroundings: Surroundings, replicas: Replicas, on_alone: OnAlone):
        self.latest: RowSplitter | None = None
        self._surroundings = surroundings
        self._pool = surroundings.pool
        self._replicas = replicas
        self._on_alone = on_alone
        self._splitters: dict[Hashable, RowSplitter] = {}
        self._divided: weakref.WeakSet[_RowsRecord] = weakref.WeakSet()
        self._room = GradientRoom()

    @property
    def workloads(self) -> list[Workload]:
        """Those whose calls have had a backward pass."""
        return [x.workload for x in self._splitters.values() if x.outputs.used]

    @property
    def is_busy(self) -> bool:
        """Whether a split call's graph is alive, so that it may still get a backward pass."""
        return bool(self._divided and self._pool.peers)

    def takes(self, call: Call) -> bool:
        """Whether calls of this kind haven't been refused."""
        try:
            splitter = self._splitter_for(call)
        except Exception as error:
            log_error("reading a call's inputs", error)
            self._on_alone(error, False)
            return False
        self.latest = splitter
        return not splitter.workload.is_refused

    def forward(self, call: Call) -> Forward:
        """Split the call if that is right and saves time, and else make it whole. Blocks."""
        assert self.latest is not None
        with self._surroundings.replays.watching(self.latest.workload, call.device):
            return self._forward(call, self.latest)

    @contextlib.contextmanager
    def backward(self, backward: BackwardPass, calls: Sequence[MarkedCall]) -> Iterator[None]:
        """Around a backward pass through some of the model's calls."""
        self._room.before_backward(backward)
        reached = [
            (call, call.record, splitter)
            for call in calls
            if isinstance(call.record, _RowsRecord) and (splitter := call.record.splitter())
        ]
        # The pass's time is shared out by the forward passes' times, those of other models too.
        records = [x.record for x in backward.calls if isinstance(x.record, _RowsRecord)]
        forward = sum(record.seconds for record in records)
        shares = {x: x.seconds / forward if forward else 1 / len(records) for x in records}
        checked = {record for record in records if record.recording}
        clock = self._pool.clock
        with contextlib.ExitStack() as until_end:
            kinds: dict[RowSplitter, int | None] = {}
            for call, record, splitter in reached:
                until_end.callback(record.end_pass)
                _note_use(splitter, call, backward)
                if record.recording and not splitter.workload.is_refused:
                    record.recording.watch(backward.calls[call])
                if record.is_divided and splitter not in kinds:
                    kinds[splitter] = _begin_kind(record, splitter, backward.wanted, until_end)
                record.tally.kind = kinds.get(splitter)
                record.tally.keeps_graph = backward.keeps_graph
                record.tally.fills_grad = backward.wanted is None
            began = _time.now() - clock.overhead
            yield
            for _, record, splitter in reached:
                if record.recording and not splitter.workload.is_refused:
                    seconds = forward + finished(record.device) - clock.overhead - began
                    record.recording.finish(backward.wanted, shares[record] * seconds)
        for _, record, splitter in reached:
            self._count(backward, record, splitter.workload, shares[record], record in checked)

    def notice(self, event: Event, optimizer: torch.optim.Optimizer | None) -> None:
        """Nothing is left to do once a backward pass has returned, so no event matters."""

    def _splitter_for(self, call: Call) -> RowSplitter:
        # A graph from `torch.jit.freeze` has no mode.
        modes = tuple(getattr(part, "training", False) for part in nn.Module.modules(call.module))
        kind = outline(call.inputs), modes, autocast_type(call.device)
        if kind not in self._splitters:
            if len(self._splitters) >= _MAX_WORKLOADS:
                reason = "the kinds of its inputs change from call to call"
                raise UndividableError(reason, "Tensors alone would help")
            workload = Workload(self._pool, self._replicas, self._on_alone)
            self._splitters[kind] = RowSplitter(workload, self._surroundings.pause)
        return self._splitters[kind]

    def _forward(self, call: Call, splitter: RowSplitter) -> Forward:
        pool = self._pool
        tally = Tally({pool.name: cost_of(call.inputs)})
        self._replicas.expect(tally.works[pool.name], call.device)
        strategy = CallByRows(splitter, call.model, call.inputs, tally)
        start = pool.timeline.moment(call.device)
        divided = None
        size = BatchSize.of(call.inputs)
        workload = splitter.workload
        if splitter.outputs.used and workload.may_share() and workload.is_known_to_fit(size):
            divided = self._divide(call, strategy, start)
        if divided is not None:
            output, tensors = divided
        else:
            if not tally.is_sent:  # a failed attempt counts against dividing
                start = pool.timeline.moment(call.device)
            output = strategy.run_whole(call.device)
            tensors = tensors_of(output)
        recording = strategy.recording
        ended = finished(call.device) if recording else _time.now()
        if recording:
            recording.note_outputs(tensors)
        record = _RowsRecord(
            splitter=weakref.ref(splitter),
            tally=tally,
            size=size,
            is_divided=divided is not None,
            start=start,
            seconds=ended - start.time,
            device=call.device,
            recording=recording,
        )
        if record.is_divided:
            self._divided.add(record)
        on_inner_use = functools.partial(_refuse_inner, record.splitter, record.is_divided)
        return Forward(output, tensors, record, on_inner_use)

    def _divide(
        self, call: Call, strategy: CallByRows, start: Moment
    ) -> tuple[Any, list[torch.Tensor]] | None:
        workload = strategy.splitter.workload
        state = call.read_state(workload)
        if state is None:
            return None
        try:
            refuse_unfit(state)  # first, since a larger batch wouldn't help then
            if obstacle := obstacle_in_torch(FOR_SPLIT_BATCHES):
                raise obstacle
            if not strategy.splitter.has_enough_rows(state, call.inputs):
                return None
            strategy.splitter.require_whole_norms(state)
            self._room.require(state, call.inputs)
        except Exception as error:
            log_error("preparing a split", error)
            return workload.refuse(error)
        start.catch_up()
        return workload.run(strategy, state)

    def _count(
        self,
        backward: BackwardPass,
        record: _RowsRecord,
        workload: Workload,
        share: float,
        is_checked: bool,
    ) -> None:
        """Add one call to the pass. `share` is its part of the pass's time."""
        tally = record.tally
        work = sum(tally.works.values())
        for host, part in tally.works.items():
            backward.works[host] += workload.seconds_alone(part)
        ended = EndedPass(
            kind=workload.serial,
            work=work,
            start=record.start,
            end=self._pool.timeline.moment(record.device),
            is_divided=tally.is_sent,
            is_checked=is_checked,
            pace=workload.present_pace,
            on_divided=workload.paces.append,
        )
        if not record.is_divided:
            self._replicas.largest.note(record.size)
        if not tally.is_sent:
            workload.count_whole()
            on_timed = functools.partial(_note_whole, weakref.ref(workload), work, share)
            ended = replace(ended, on_timed=on_timed)
        backward.passes.append(ended)


def _note_use(splitter: RowSplitter, call: MarkedCall, backward: BackwardPass) -> None:
    """Note which outputs a pass goes through, and refuse what no split call can give it."""
    workload = splitter.workload
    for indices in backward.calls[call].values():
        if not splitter.outputs.used.issuperset(indices):
            workload.checks.ask_for_trials()
            splitter.outputs.used.update(indices)
    if backward.is_double and not workload.is_refused:
        workload.refuse(UndividableError(DOUBLE))
    if not workload.is_refused:
        workload.replicas.offer()
    if call.is_inspected(backward.wanted or []):
        workload.refuse(UndividableError(INSPECTED))


def _begin_kind(
    record: _RowsRecord,
    splitter: RowSplitter,
    wanted: list[torch.Tensor] | None,
    until_end: contextlib.ExitStack,
) -> int | None:
    """The pass's `Tally.kind`. The stack ends with the pass."""
    state = record.tally.state()
    params = [] if state is None else state.params
    if wanted and state:
        # The kind also serves the pass's other calls, in which other weights may be trained.
        weights = [*params, *state.frozen.values()]
        if set(map(id, wanted)).isdisjoint(map(id, weights)):
            return None
    until_end.callback(splitter.kinds.end, params)
    return splitter.kinds.begin(params, splitter.workload.replicas.stream.version)


def _refuse_inner(reference: weakref.ref[RowSplitter], was_divided: bool) -> None:
    splitter = reference()
    if splitter is None or splitter.workload.is_refused:
        return
    reason = INNER
    if was_divided:
        reason += ". That is new, and this one step has that value from some samples only"
    splitter.workload.refuse(UndividableError(reason, RETURN_IT))


def _note_whole(
    reference: weakref.ref[Workload], work: float, share: float, seconds: float
) -> None:
    if workload := reference():
        workload.note_whole(work, share * seconds)
