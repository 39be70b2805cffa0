"""The first host's end of a joiner's calls: their outputs, and the sum of their gradients."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.share import _time
from thinwire.share._calls.task import GradOutputs
from thinwire.share._errors import MalformedError, NotFiniteError, RepeatError
from thinwire.share._pool.pending import Pending, Reply
from thinwire.share._pool.replicas import Replica
from thinwire.share._pool.workload import Workload
from thinwire.share._script.bulk import all_equal, are_none, are_usual, gradients_of
from thinwire.share._script.state import State
from thinwire.share._script.trees import dump, load
from thinwire.share._transport.buckets import Span
from thinwire.share._transport.messages import Done, Failed
from thinwire.share._transport.stream import (
    Packet,
    WeightStream,
    accumulate,
    gradients_in,
    verify_gradient,
    verify_tensors,
)
from thinwire.share._whole_calls.effects import norms_of
from thinwire.share._whole_calls.handed import HandedCall, WeightValues, are_off_gpu
from thinwire.share._whole_calls.own import Until, add_gradients
from thinwire.share._whole_calls.task import (
    Dumped,
    OutputLayout,
    Returned,
    WholeBackward,
    WholeCall,
)

Meanwhile = Callable[[Until | None], None]
"""Does the first host's own work until that is true, or with None all of it."""


class RemoteCall:
    """One call on a joiner. Making it sends the call.

    Attributes:
        handed: Its place in the script's graph.
        seconds: The joiner's time of computing so far.
        lag: What the link and the codecs have added to that.
    """

    def __init__(
        self,
        workload: Workload,
        replica: Replica,
        model: Callable[..., Any],
        state: State,
        task: WholeCall,
        work: float,
        has_noise: bool,
    ):
        self.workload = workload
        self.replica = replica
        self.work = work
        self.seconds = 0.0
        self.lag = 0.0
        self._earlier = replica.peer.last_request
        request = workload.send(state, {replica: (task, task.room)}, has_noise)[replica]
        self.number = request.number
        self._pending: Pending | None = workload.track(replica, request, work, 1)
        self.stream = workload.replicas.stream
        weights = _SentWeights(self.stream, state.params)
        self.handed = HandedCall(model, state, functools.partial(task.on, state.device), weights)
        weakref.finalize(self.handed, replica.peer.released.append, self.number)
        if replica.follower:
            replica.follower.forget(task.effects)

    def result(self, meanwhile: Meanwhile) -> tuple[Returned, list[torch.Tensor]]:
        """The answer, and its tensors in main memory. Blocks.

        Raises:
            RepeatError: The first host must compute the call.
        """
        pending = self._pending
        assert pending is not None
        self._pending = None
        request = pending.request

        def verify(reply: Returned) -> None:
            _verify_outputs(self.handed.state, reply.layouts, request.tensors)

        try:
            done = _wait(pending, meanwhile, verify)
        except BaseException:
            pending.withdraw()
            raise
        if done is None:
            raise RepeatError
        began = max(request.began, min(request.ended, self._earlier.ended if self._earlier else 0))
        self.seconds = done.seconds
        self.lag = max(0.0, request.ended - began - done.seconds)
        self._earlier = None
        tensors, request.tensors = request.tensors, []
        return done, tensors


class _SentWeights:
    """Those with which a joiner has computed. The stream keeps them, also if it moves on."""

    def __init__(self, stream: WeightStream, params: Sequence[torch.Tensor]):
        self._stream = stream
        self._params = params
        self._version = stream.version
        self._vectors = stream.reference.lend()

    def __call__(self) -> WeightValues | None:
        stream = self._stream
        if stream.version == self._version and not stream.has_changed(self._params):
            return None  # which spares a full card the copy
        pairs = zip(stream.reference.groups, self._vectors, strict=True)
        values = [weight for group, vector in pairs for weight in group.span.split(vector)]
        if are_off_gpu(values, self._params):
            return values
        return [torch.empty_like(x).copy_(y) for x, y in zip(self._params, values, strict=True)]


@dataclass(frozen=True)
class _Term:
    call: RemoteCall
    grad_outputs: Dumped
    pending: Pending


class RemoteSum:
    """A `OwedGradient`: the sum over one joiner's calls. Each is kept until it has come."""

    def __init__(self, first: RemoteCall, meanwhile: Meanwhile):
        self.params = first.handed.state.params
        self.replica = first.replica
        self._workload = first.workload
        self._stream = first.stream
        self._device = first.handed.state.device
        self._meanwhile = meanwhile
        self._scale = 1.0
        self._terms: list[_Term] = []
        self._last: Pending | None = None

    def takes(self, call: RemoteCall) -> bool:
        """Whether this call's gradient can still be added on the joiner."""
        return self._last is None and call.replica is self.replica and call.stream is self._stream

    def add(self, call: RemoteCall, grad_outputs: GradOutputs, scale: float, is_last: bool) -> None:
        """Start a call's backward pass. With the last one, the sum leaves as it is computed."""
        self._scale = scale
        dumped = dump(grad_outputs, self._device)
        pending = self._order(call, dumped, call.work, is_last)
        self._terms.append(_Term(call, dumped, pending))
        self._last = pending if is_last else None

    def ask(self) -> None:
        """Have the sum sent, unless it is on its way."""
        if self._last is None:
            call = self._terms[-1].call
            self._last = self._order(call, None, call.work, is_last=True)

    def pay(self) -> None:
        """Add the sum to `.grad`. If it fails, the first host repeats its calls. Blocks."""
        self.ask()
        assert self._last is not None
        spans = self._stream.reference.spans
        request = self._last.request
        if self._collect(self._last, lambda _: verify_gradient(spans, request.packets)):
            add_received(spans, request.packets, self.params, self._scale)
            return
        self._meanwhile(None)
        for term in self._terms:
            self._workload.pool.journal.take_over(self.replica.peer.name)
            term.call.handed.accumulate_here(load(*term.grad_outputs, self._device))

    def fits(self, start: float, end: float) -> bool:
        """Once it is paid: whether its last pass and its way here fit between these times."""
        assert self._last is not None
        request = self._last.request
        return request.ended + max(0.0, start - request.began) <= end

    def withdraw(self) -> None:
        """The sum isn't needed."""
        if self._last:
            self._last.withdraw()

    def _order(self, call: RemoteCall, given: Dumped | None, work: float, is_last: bool) -> Pending:
        workload = self._workload
        order = WholeBackward(
            grad_outputs=given,
            num_earlier=len(self._terms),
            num_discarded=workload.num_discarded,
            scale=self._scale,
            bits=workload.precision.bits if is_last else None,
        )
        size = workload.replicas.gradient_size if is_last else 0
        request = self.replica.peer.resume(call.number, dump(order, self._device), size)
        request.is_background = True
        return workload.track(self.replica, request, work, 1)

    def _collect(self, last: Pending, verify: Callable[[Done], object]) -> bool:
        if self._workload.replicas.stream is not self._stream:  # other weights are trained now
            last.withdraw()
            return False
        failed = (x.pending for x in self._terms if isinstance(x.pending.request.reply, Failed))
        _wait_for(last, self._meanwhile, sum(term.call.work for term in self._terms))
        cause = next(failed, last)
        if cause.result(verify) is None:
            last.withdraw()
            return False
        for term in self._terms:
            term.pending.tell_printed()  # a hook may print in the backward pass
            request = term.pending.request
            seconds = term.call.seconds + getattr(request.reply, "seconds", 0.0)
            elapsed = term.call.seconds + term.call.lag + request.ended - request.began
            term.pending.note_time(seconds, elapsed)
        return True


def add_received(
    spans: Sequence[Span], packets: dict[int, Packet], params: Sequence[torch.Tensor], scale: float
) -> None:
    """Add a verified gradient to `.grad`. Where that is empty, it gets views of a few vectors."""
    strides = [own for span in spans for own in span.strides]
    is_empty = are_usual(params) and are_none(gradients_of(params))
    if not (is_empty and all_equal(params, torch.Tensor.stride, strides)):
        return accumulate(params, gradients_in(spans, packets, params, scale))
    for index, (head, buffers) in packets.items():
        if head.bits == 32 and params[spans[index].members[0]].is_cpu:
            packets[index] = head, [buffers[0].clone()]  # which may lie in the joiner's memory
    gradients = dict(gradients_in(spans, packets, params, scale))
    add_gradients(params, list(map(gradients.get, range(len(params)))))


def _wait(
    pending: Pending, meanwhile: Meanwhile, verify: Callable[[Reply], object]
) -> Reply | None:
    _wait_for(pending, meanwhile, pending.work)
    return pending.result(verify)


def _wait_for(pending: Pending, meanwhile: Meanwhile, work: float) -> None:
    """For as long as the joiner should need. The patience of `Pending` only begins after that."""
    peer = pending.replica.peer
    until = _time.now() + pending.speeds.expected(pending.replica, work)
    meanwhile(lambda: peer.wait(pending.request, 0.0) or peer.is_silent)
    peer.wait(pending.request, until)


def _verify_outputs(
    state: State, layouts: Sequence[OutputLayout], tensors: Sequence[torch.Tensor]
) -> None:
    norms = norms_of(state)
    shapes = [(0,) if layout.is_withheld else tuple(layout.shape) for layout in layouts]
    if [tensor.shape for tensor in tensors[:-2]] != shapes:
        raise MalformedError("tensors of other sizes than it has announced")
    verify_tensors(tensors[-2:], [own.shape for own in norms], norms)
    for layout, tensor in zip(layouts, tensors, strict=False):
        is_float = tensor.is_floating_point() or tensor.is_complex()
        if (layout.requires_grad or layout.is_withheld) and not is_float:
            raise MalformedError("whole numbers that need gradients")
        if layout.requires_grad and tensor.isnan().any():
            raise NotFiniteError
