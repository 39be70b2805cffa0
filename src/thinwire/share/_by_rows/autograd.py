"""One call of a model, divided by rows, as a part of autograd's graph.

    weights, inputs ─┬─► the first host's rows ───────────────┬─► _Join ─► each output
                     └─► _Receive ─────────────► _Send ───────┘

Autograd runs the newest node first. `_Send` is made after the first host's rows and `_Receive`
before them, so the joiners' backward passes run beside the first host's. Their gradients go through
the graph where a hook or `autograd.grad` must see the sum.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.torch_internals import (
    gradient_hooks,
    next_node_number,
    queue_callback,
    run_last,
)
from thinwire.share import _time
from thinwire.share._by_rows.batch_norm import (
    Tape,
    coupling,
    digest_of_reach,
    joint_norms,
    taped_norms,
    uses_behind,
)
from thinwire.share._by_rows.division import (
    CallPlan,
    Division,
    Merge,
    Outputs,
    Rows,
    relative_error,
)
from thinwire.share._by_rows.norm_exchange import Lockstep, OutOfStepError, Seat
from thinwire.share._by_rows.stand_in import StandIn
from thinwire.share._by_rows.task import (
    InputGradients,
    RowsBackward,
    RowsOutputs,
    RowsTask,
    plain_values,
)
from thinwire.share._calls.metadata import give_metadata, source_of
from thinwire.share._calls.numbers import numbers_of, with_numbers
from thinwire.share._calls.takeover import Gradients, Takeover
from thinwire.share._calls.task import sources_of
from thinwire.share._checking.deterministic import weights_as
from thinwire.share._checking.signs import pinned
from thinwire.share._errors import MalformedError, NotFiniteError, RepeatError, SurpriseError
from thinwire.share._pool.pending import Pending, Reply
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.workload import Workload
from thinwire.share._script.bulk import gradients_of, set_gradients
from thinwire.share._script.data_parallel import is_chunked
from thinwire.share._script.devices import finished
from thinwire.share._script.following import flat_statistics, merge_statistics
from thinwire.share._script.full_gpu import unless_full
from thinwire.share._script.gradients import spare_hooks
from thinwire.share._script.marks import name_of
from thinwire.share._script.state import State
from thinwire.share._script.trees import dump, outline, plain_data, tensors_of
from thinwire.share._transport.buckets import moved
from thinwire.share._transport.messages import Done, NormUse
from thinwire.share._transport.peer import Request
from thinwire.share._transport.stream import (
    accumulate,
    gradients_in,
    verify_gradient,
    verify_tensors,
)

_ROOM_FOR_NUMBERS = 1 << 20
"""The bytes that an output's plain numbers may add to a joiner's answer."""

_UNEQUAL_REACH = "only some machines' losses reach one of its layers"


@dataclass
class Tally:
    """What outlives a call: who has computed it, and how the present backward pass treats it.

    Attributes:
        is_sent: Whether a part was sent out.
        state: Weakly, the model's before a divided call. It lasts as long as the call's graph.
        kind: That pass's, see `PassKinds`. None if it wants no gradient of a weight.
        roots: The nodes by which that pass enters the first host's rows.
    """

    works: dict[str, float]
    is_sent: bool = False
    state: Callable[[], State | None] = lambda: None
    keeps_graph: bool = True
    fills_grad: bool = False
    kind: int | None = 0
    roots: list[Any] = field(default_factory=list)
    asked: list[Pending] = field(default_factory=list)

    def withdraw(self) -> None:
        """After a backward pass. If it has raised an error, joiners may still wait for its sums."""
        for pending in self.asked:
            pending.withdraw()
        self.asked.clear()
        self.roots.clear()


@dataclass
class _Part:
    """A joiner's rows. `call` is the number under which it holds their graph, while it does."""

    index: int
    replica: Replica
    task: RowsTask
    work: float
    here: Takeover
    pending: Pending | None = None
    call: int | None = None
    grad_outputs: dict[int, torch.Tensor] = field(default_factory=dict)
    seconds: float = 0.0
    elapsed: float = 0.0
    tape: Tape = field(default_factory=dict)

    def outputs_here(self, inspect: Callable[[], None] = lambda: None) -> list[torch.Tensor]:
        if not self.task.in_lockstep:
            return self.here.outputs(inspect)
        with taped_norms(self.here.state, self.tape):
            return self.here.outputs(inspect)

    def stand_in(self, grad_outputs: dict[int, torch.Tensor], tape: Tape) -> StandIn:
        return StandIn(self.here, self.tape, grad_outputs, tape)


class DividedCall:
    """Lives as long as a backward pass can reach it, or a withheld output may be read.

    Args:
        model: Calls the model plainly.
        state: The model's, before the call.
        tasks: For each of the division's parts but the first, its joiner and task.
    """

    def __init__(
        self,
        workload: Workload,
        plan: CallPlan,
        outputs: Outputs,
        model: Callable[..., Any],
        state: State,
        division: Division,
        tasks: dict[Replica, RowsTask],
        tally: Tally,
    ):
        self.tally = tally
        self.withheld = outputs.withheld(plan.merges)
        self.division = division
        self._outputs = outputs
        self._workload = workload
        self._plan = plan
        self._merges = plan.merges
        self._number_merges = dict(sorted(plan.numbers.items()))
        self._model = model
        self._state = state
        self._stream = workload.replicas.stream
        per_row = sum(tally.works.values()) / division.total
        self._own_work = per_row * len(division.rows[0])
        self._parts = [
            _Part(
                index,
                replica,
                task,
                per_row * len(division.rows[index]),
                Takeover(model, state, task),
            )
            for index, (replica, task) in enumerate(tasks.items(), 1)
        ]
        self._weights: list[torch.Tensor] = []
        self._began = 0.0
        self._first_node = 0
        self._own_seconds = 0.0
        self._scale = 1.0
        self._plain_values = ""
        self._reach = ""
        self._in_lockstep = self._parts[0].task.in_lockstep
        self.lockstep = Lockstep([])
        self._whole_grad_outputs: dict[int, torch.Tensor] = {}

    def run(self) -> tuple[Any, list[torch.Tensor]]:
        """Returns the output with the first host's tensors, and the whole batch's. Blocks."""
        state = self._state
        self._hand_out()
        handover: list[DividedCall] = []
        sources = [x for inputs in self.division.parts[1:] for x in sources_of(inputs)]
        try:
            token = _Receive.apply(handover, *state.params, *sources, *self._whole_sources)
            if is_chunked(state):  # whose threads number their nodes from 0, so these seem older
                run_last(token.grad_fn)
            self._began = finished(state.device)
            self._first_node = next_node_number()
            with self._joining_norms(handover), pinned(self._plan.pins):
                output = self._model(*self.division.parts[0][0], **self.division.parts[0][1])
            nodes = next_node_number() - self._first_node
            self._own_seconds = self._end_own_pass()
            ended = _time.now()
            self._workload.refuse_writes(state)
            self._workload.note_graph(None, nodes)
            self._plain_values = plain_values(output, self._number_merges)
            own = tensors_of(output)
            if self._in_lockstep:
                self._reach = digest_of_reach(own, self._first_node)
            inputs = tensors_of(self.division.parts[0])
            origins = [source_of(tensor, inputs) for tensor in own]
            is_usual = all(origins[index] is None for index in self.withheld if index < len(own))
            if not is_usual or outline(output, is_output=True) != self._outputs.outline:
                raise SurpriseError("its outputs change from call to call")
            self._refuse_effects()
            # Joiners inspect their models meanwhile. As a delay, that would shrink their shares.
            self._began += _time.now() - ended
            values, numbers = self._join(own, self._own_numbers(output))
        except BaseException:
            for part in self._parts:
                if part.pending:
                    part.pending.withdraw()
            raise
        token = _Send.apply(handover, token)
        joined: list[Any] = [
            _Join.apply(self, handover, index, value, token, mine) if mine.requires_grad else value
            for index, (mine, value) in enumerate(zip(own, values, strict=True))
        ]
        whole_inputs = tensors_of(self.division.whole)
        for tensor, origin in zip(joined, origins, strict=True):
            give_metadata(tensor, origin, whole_inputs)
        return with_numbers(output, dict(zip(self._number_merges, numbers, strict=True))), joined

    def compute_withheld(self, index: int, own: torch.Tensor) -> torch.Tensor:
        """An output that hasn't travelled. It does from now on."""
        self._outputs.read.add(index)
        rows = [outputs[index] for outputs in self._replayed]
        return self.division.join(self._merges[index], [own, *rows])

    @functools.cached_property
    def _replayed(self) -> list[list[torch.Tensor]]:
        # The joiners may be gone by now, and the optimizer may have stepped.
        with weights_as(self._state.params, self._weights):
            return [part.outputs_here() for part in self._parts]

    @property
    def _whole_sources(self) -> list[torch.Tensor]:
        return sources_of(self.division.whole) if self._in_lockstep else []

    def _joining_norms(
        self, handover: list[DividedCall]
    ) -> contextlib.AbstractContextManager[None]:
        def in_backward(use: NormUse, own: torch.Tensor) -> torch.Tensor:
            return handover[0].lockstep.others(use, own) if handover else torch.zeros_like(own)

        if not self._in_lockstep:
            return contextlib.nullcontext()
        self.lockstep = Lockstep([Seat(x.pending, tape=x.tape) for x in self._parts])
        return joint_norms(self._state, self.lockstep.others, coupling(in_backward))

    def _track(self, part: _Part, request: Request) -> Pending:
        rows = len(self.division.rows[part.index])
        return self._workload.track(part.replica, request, part.work, rows)

    def _end_own_pass(self) -> float:
        """The seconds that the first host has computed. In lockstep, this waits for the others."""
        seconds = finished(self._state.device) - self._began - self.lockstep.waited
        lockstep = self.lockstep
        self.lockstep = Lockstep([])
        lockstep.finish()
        if lockstep.has_joiner_skipped or self._misses_any(lockstep.skipped):
            # The graphs were alike, so a function's own `backward` has left a gradient out.
            self._plan.why_local = _UNEQUAL_REACH
            pool = self._workload.pool
            pool.say_once(
                f"unlike on one PC, the gradient of step {pool.clock.passes + 1:,} is inexact, "
                f"since {_UNEQUAL_REACH} of batch norm",
                _UNEQUAL_REACH,
            )
        for part, seat in zip(self._parts, lockstep.seats, strict=False):
            if seat.pending is None:
                part.pending = part.call = None
            elif isinstance(done := seat.pending.request.reply, Done):
                # Its waits for other hosts aren't its link's fault.
                part.elapsed -= max(0.0, seconds - done.seconds) + lockstep.waited - seat.waited
        return seconds

    def _misses_any(self, uses: set[NormUse]) -> bool:
        """Whether the first host's loss doesn't reach one of these skipped uses."""
        tally = self.tally
        return bool(uses) and (
            tally.fills_grad or not uses <= uses_behind(tally.roots, self._first_node)
        )

    def _refuse_effects(self) -> None:
        if new := [path for path in self._state.changes() if path not in self._plan.effects]:
            raise SurpriseError(f"its call also sets {name_of(new[0])}")

    def _hand_out(self) -> None:
        # The outputs' exact sizes are known only later. They may grow with a length's square.
        growth = max(1.0, sum(self.tally.works.values()) / self._outputs.work)
        size = int(4 * sum(self._outputs.sizes) * growth**2)
        size += _ROOM_FOR_NUMBERS if self._number_merges else 0
        self.tally.is_sent = True
        self.tally.state = weakref.ref(self._state)
        tasks = {part.replica: (part.task, size) for part in self._parts}
        requests = self._workload.send(self._state, tasks, self._plan.has_noise)
        for part in self._parts:
            part.pending = self._track(part, requests[part.replica])
            part.call = part.pending.request.number
            weakref.finalize(self, part.replica.peer.released.append, part.call)
            if part.replica.follower and part.task.effects:
                part.replica.follower.forget(part.task.effects)
        if self.withheld:
            self._weights = self._stream.reference.weights()

    def _own_numbers(self, output: Any) -> list[torch.Tensor]:
        numbers = numbers_of(output) if self._number_merges else {}
        if not self._number_merges.keys() <= numbers.keys():
            raise SurpriseError("its outputs change from call to call")
        return [numbers[position] for position in self._number_merges]

    def _join(
        self, tensors: list[torch.Tensor], numbers: list[torch.Tensor]
    ) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """The whole batch's tensors and numbers, from the first host's. Blocks."""
        division = self.division
        own = [*map(plain_data, tensors), *numbers]
        merges = [*self._merges, *self._number_merges.values()]
        answers = [self._outputs_of(part, own, merges) for part in self._parts]
        values = []
        for index, (mine, merge) in enumerate(zip(own, merges, strict=True)):
            shape = division.shape(merge, mine.shape, division.total)
            if index in self.withheld:
                values.append(mine.new_full((), torch.nan).expand(shape))
                continue
            outputs = [mine, *(answer[index].to(mine) for answer in answers)]
            value = division.join(merge, outputs)
            if value.shape != shape:
                raise SurpriseError(f"the size of its output {index} depends on the data")
            if not isinstance(merge, Rows) and index not in self._outputs.used:
                others = (division.join([weighting], outputs) for weighting in merge[1:])
                if any(relative_error(x, value, self._plan.epsilon) > 2 for x in others):
                    raise SurpriseError(f"its output {index} may be a sum or a mean")
            if not isinstance(merge, Rows) and value.isnan().any():
                raise NotFiniteError  # a part's mean may be, where the whole's isn't
            values.append(value)
        if self._in_lockstep:
            here = flat_statistics(self._state)
            if not all(here.allclose(x[-1].to(here), 0.01, 1e-4, equal_nan=True) for x in answers):
                raise OutOfStepError("a layer computes its statistics by its own code")
        shares = [len(rows) / division.total for rows in division.rows[1:]]
        merge_statistics(self._state, [(x, y[-1]) for x, y in zip(shares, answers, strict=True)])
        return values[: len(tensors)], values[len(tensors) :]

    def _outputs_of(
        self, part: _Part, own: list[torch.Tensor], merges: list[Merge]
    ) -> list[torch.Tensor]:
        """A part's outputs and numbers, and last its batch norms' statistics."""
        rows = len(self.division.rows[part.index])
        shapes = [
            (0,) if index in self.withheld else self.division.shape(merge, mine.shape, rows)
            for index, (mine, merge) in enumerate(zip(own, merges, strict=True))
        ]
        statistics = flat_statistics(self._state)
        shapes.append(statistics.shape)

        def verify(request: Request, _: RowsOutputs) -> None:
            verify_tensors(request.tensors, shapes, [*own, statistics])

        if (answer := self._collect(part, verify)) is None:
            if self._number_merges:  # a takeover gives only tensors
                raise RepeatError
            return [*map(plain_data, part.outputs_here(self._refuse_effects)), statistics]
        pending, done = answer
        if done.reach != self._reach:  # the backward passes would wait in different layers
            raise OutOfStepError(_UNEQUAL_REACH)
        self._workload.note_graph(part.replica, done.nodes)
        if done.plain_values != self._plain_values:
            raise SurpriseError("it returns numbers that differ between the machines")
        return pending.request.tensors

    def _collect(
        self, part: _Part, verify: Callable[[Request, Reply], object]
    ) -> tuple[Pending, Reply] | None:
        pending = part.pending
        part.pending = None
        if pending is None:
            return None
        if (done := pending.result(functools.partial(verify, pending.request))) is None:
            part.call = None
            return None
        part.seconds += done.seconds
        part.elapsed += pending.request.ended - self._began
        return pending, done

    def split_grad_output(self, index: int, grad_output: torch.Tensor) -> torch.Tensor | None:
        """Keep the joiners' shares of an output's gradient, and return the first host's."""
        if self._in_lockstep and torch.is_grad_enabled():
            self._whole_grad_outputs[index] = grad_output
            return None
        for part in self._parts:
            part.grad_outputs[index] = self.division.grad_output(
                self._merges[index], grad_output, part.index
            )
        return self.division.grad_output(self._merges[index], grad_output, 0)

    def send_grad_outputs(self) -> None:
        """Start the joiners' backward passes. They can't take part in a double backward."""
        workload = self._workload
        self._scale = workload.pool.scale
        spare_hooks(self._state.params)
        is_usual = not torch.is_grad_enabled() and workload.replicas.stream is self._stream
        for part in self._parts:
            peer = part.replica.peer
            if part.call is not None and part.grad_outputs and is_usual and not peer.abandoned:
                order = RowsBackward(
                    grad_outputs=part.grad_outputs,
                    scale=self._scale,
                    keep=self.tally.keeps_graph,
                    bits=workload.precision.bits,
                    kind=self.tally.kind,
                )
                size = 2 * sum(tensor.nbytes for tensor in sources_of(part.task.inputs))
                size += workload.replicas.gradient_size
                request = peer.resume(
                    part.call, dump(order, self._state.device), size, InputGradients
                )
                part.pending = self._track(part, request)
                self.tally.asked.append(part.pending)
                part.call = part.call if order.keep else None
        if self._in_lockstep and self._parts[0].grad_outputs:
            seats = [
                Seat(x.pending, step_in=functools.partial(x.stand_in, x.grad_outputs))
                for x in self._parts
            ]
            self.lockstep = Lockstep(seats)
        self._began = finished(self._state.device)

    def receive_gradients(self) -> list[torch.Tensor | None]:
        """The other rows' gradients of the parameters, and then of their inputs. Blocks."""
        params = self._state.params
        seats = dict(enumerate(self.lockstep.seats, 1))
        self._workload.speeds.note_own(self._own_work, self._own_seconds + self._end_own_pass())
        totals: list[torch.Tensor | None] = [None] * len(params)
        for part in self._parts:
            offset = len(totals) - len(params)
            totals += [None] * len(sources_of(part.task.inputs))
            gradients = self._gradients_of(part, seats.get(part.index)) if part.grad_outputs else []
            for index, gradient in gradients:
                place = index if index < len(params) else index + offset
                if gradient is not None:
                    earlier = totals[place]
                    totals[place] = gradient if earlier is None else earlier + gradient
            part.grad_outputs = {}
        if not self._whole_grad_outputs:
            return totals + [None] * len(self._whole_sources)
        whole = self._backward_whole()
        return [*whole[: len(params)], *totals[len(params) :], *whole[len(params) :]]

    def _gradients_of(
        self, part: _Part, seat: Seat | None
    ) -> Iterator[tuple[int, torch.Tensor | None]]:
        params = self._state.params
        sources = sources_of(part.task.inputs)
        spans = [] if self.tally.kind is None else self._stream.reference.spans

        def verify(request: Request, done: InputGradients) -> None:
            verify_gradient(spans, request.packets)
            present = [x for i, x in enumerate(sources) if i in done.present]
            if done.present != sorted(set(done.present))[: len(present)]:
                raise MalformedError("gradients of inputs that the call doesn't have")
            verify_tensors(request.tensors, [x.shape for x in present], present)

        # Through the graph, the part's gradient would be a second whole one on the GPU.
        is_plain = all(x.requires_grad and not gradient_hooks(x) for x in params)
        may_add_later = self.tally.fills_grad and is_plain
        if (answer := self._collect(part, verify)) is None:
            if may_add_later and not (seat or sources or torch.is_grad_enabled()):
                queue_callback(functools.partial(_accumulate_here, part.here, part.grad_outputs))
            else:
                yield from enumerate(self._backward_here(part, seat))
            return
        pending, done = answer
        request = pending.request
        if (name := part.replica.peer.name) not in self.tally.works:
            pending.note_time(part.seconds, part.elapsed)
            self.tally.works[name] = part.work
            self.tally.works[self._workload.pool.name] -= part.work
        gradients = gradients_in(spans, request.packets, params, self._scale)
        if may_add_later:
            queue_callback(lambda: accumulate(params, gradients))
        else:
            yield from ((index, moved(x, params[index].device)) for index, x in gradients)
        for index, gradient in zip(done.present, request.tensors, strict=True):
            yield len(params) + index, gradient.to(sources[index])

    def _backward_here(self, part: _Part, seat: Seat | None) -> Gradients:
        if seat:
            return (seat.stand_in or part.stand_in(part.grad_outputs, seat.tape)).finish()
        if torch.is_grad_enabled():
            return part.here.differentiable(self.division.parts[part.index], part.grad_outputs)
        return part.here.gradients(part.grad_outputs)

    def _backward_whole(self) -> Gradients:
        """The exchange of sums has no derivative, so a first double backward repeats the call."""
        grad_outputs = self._whole_grad_outputs
        self._whole_grad_outputs = {}
        if self._plan.has_noise:
            self._workload.pool.say_once(
                "unlike on one PC, the first double backward has other random numbers than its call"
            )
        return self._parts[0].here.differentiable(self.division.whole, grad_outputs)


def _accumulate_here(here: Takeover, grad_outputs: dict[int, torch.Tensor]) -> None:
    """Add a failed joiner's part to `.grad`, if need be in no more memory than any pass takes."""
    params = here.state.params

    def with_earlier_in_main_memory() -> Gradients:
        earlier = [None if x is None else x.cpu() for x in gradients_of(params)]
        set_gradients(params, [None] * len(params))
        try:
            here.accumulate(grad_outputs)
        except BaseException:
            set_gradients(params, [None] * len(params))
            add(earlier)
            raise
        return earlier

    def add(gradients: Gradients) -> None:
        accumulate(params, ((index, x) for index, x in enumerate(gradients) if x is not None))

    add(unless_full(lambda: here.gradients(grad_outputs), with_earlier_in_main_memory))


class _Receive(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, handover: list[DividedCall], *leaves: torch.Tensor) -> torch.Tensor:
        ctx.handover = handover
        return leaves[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, *_: Any) -> Any:
        return None, *ctx.handover.pop().receive_gradients()


class _Send(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, handover: list[DividedCall], token: torch.Tensor) -> torch.Tensor:
        ctx.handover = handover
        return token.clone()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Any) -> Any:
        ctx.handover[0].send_grad_outputs()
        return None, grad_outputs[0]


class _Join(torch.autograd.Function):
    """Holds the call as a node holds its saved tensors, and hands it to the two nodes above."""

    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> torch.Tensor:
        ctx.call, ctx.handover, ctx.index, value, token, _ = arguments
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(token.detach())
        return value.detach()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Any) -> Any:
        (zero,) = ctx.saved_tensors  # raises torch's own error if the graph has been freed
        call: DividedCall = ctx.call
        ctx.handover[:] = [call]
        if not call.tally.keeps_graph:
            ctx.call = None
        if grad_outputs[0] is not None and not call.tally.fills_grad:
            call.tally.roots.append(ctx.next_functions[-1][0])
        grad_output = (
            None if grad_outputs[0] is None else call.split_grad_output(ctx.index, grad_outputs[0])
        )
        return None, None, None, None, zero, grad_output
