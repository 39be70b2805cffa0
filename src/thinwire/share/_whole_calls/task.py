"""A joiner's whole call. The gradients of a window's calls add up there, and travel once.

first host                                   joiner
WholeCall                               →    the forward pass
                                        ←    its outputs and effects
WholeBackward, with the outputs' gradients      →    the backward pass
WholeBackward, unless the last has asked for it →
                                        ←    the sum of the gradients
"""

from __future__ import annotations

import contextlib
from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
import torch

from thinwire._base.torch_internals import saves_on_cpu
from thinwire.share._calls.task import CallTask, GradOutputs, backward, forward
from thinwire.share._errors import SurpriseError
from thinwire.share._joiner.exchange import Answer, CancelledError
from thinwire.share._joiner.worker import Stages, Worker
from thinwire.share._script.devices import finished
from thinwire.share._script.gradients import without_hooks
from thinwire.share._script.marks import Path, differences
from thinwire.share._script.random import Generators
from thinwire.share._script.trees import detached, load
from thinwire.share._transport.messages import Done
from thinwire.share._whole_calls.effects import effects_of, norms_of, set_norms
from thinwire.share._whole_calls.outputs import Form, OutputPath, form_of, output_paths

Dumped = tuple[bytes, list[torch.Tensor]]
"""What `dump` makes. It lies in main memory, where the first host keeps it for a takeover."""

LARGE = 1 << 14
"""The bytes from which an output travels only if the script uses it."""


class OutputLayout(msgspec.Struct):
    """What is known of a tensor, also if it is withheld and an empty one travels in its place."""

    shape: Annotated[list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=16)]
    requires_grad: bool
    is_beside_model: bool
    is_withheld: bool


class Returned(Done, kw_only=True):
    """The reply to a `WholeCall`. The frame has these tensors, and then `norms_of`.

    Attributes:
        form: That of the output.
        effects: The form of the `Effect`s, whose tensors come after the output's.
        generators: See `Generators.advance`.
    """

    form: Form
    effects: Form
    num_outputs: int
    layouts: list[OutputLayout]
    generators: dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class WholeBackward:
    """Lets a `WholeCall` go on.

    Attributes:
        grad_outputs: Those of this call. None only asks for the sum.
        num_earlier: The calls whose gradients the joiner must have added up so far.
        num_discarded: The gradients that the script has thrown away. What rounding has left out
            of one may not enter a later gradient.
        scale: The GradScaler's factor.
        bits: Those with which the sum is to travel now. None keeps it on the joiner.
    """

    grad_outputs: Dumped | None
    num_earlier: int
    num_discarded: int
    scale: float
    bits: int | None

    def run(self, worker: Worker, outputs: Sequence[torch.Tensor]) -> Answer:
        """Add to the sum, and send it while the backward pass computes it."""
        count, gradients = worker.kept if self.num_earlier else (0, [])
        worker.kept = 0, []
        if count != self.num_earlier:
            raise CancelledError  # an earlier call has failed, so the first host repeats all
        for param, gradient in zip(worker.params, gradients, strict=False):
            param.grad = gradient
        given: GradOutputs = load(*self.grad_outputs, worker.device) if self.grad_outputs else {}
        began = finished(worker.device)
        with without_hooks(worker.params), contextlib.ExitStack() as stack:
            if self.bits:
                sending = worker.sending_gradient(self.scale, self.bits, _KIND, self.num_discarded)
                stack.enter_context(sending)
            backward(outputs, given)
        if not self.bits:
            worker.kept = count + 1, [param.grad for param in worker.params]
        return Done(seconds=worker.since(began)), []


_KIND = 1
"""Whole calls have their own residuals of rounding."""


@dataclass(frozen=True, kw_only=True)
class WholeCall:
    """A `Task`.

    Attributes:
        generators: The first host's, before the call.
        seed: For a device of another kind, which can't draw the first host's numbers.
        effects: The paths that the first host's own calls have changed.
        withheld: The places of the outputs that don't travel if they are `LARGE`.
        counts: The batches that each batch norm has counted.
        room: The most bytes that the answer's tensors may have.
    """

    inputs: Dumped
    autocast: torch.dtype | None
    generators: Generators
    seed: int
    effects: Sequence[Path]
    withheld: Container[OutputPath]
    counts: torch.Tensor
    room: int
    saves_on_cpu: bool = field(default_factory=saves_on_cpu)
    may_overlap = True
    reply_type = Returned

    def on(self, device: torch.device) -> CallTask:
        """The call, with new copies of its inputs."""
        inputs = load(*self.inputs, device)
        return CallTask(
            inputs=inputs,
            autocast=self.autocast,
            generators=self.generators,
            saves_on_cpu=self.saves_on_cpu,
        )

    def rehearse(self, worker: Worker) -> Any:
        """Run a forward pass whose result doesn't count."""
        task = self.on(worker.device)
        return forward(worker.model, task, detached(task.inputs), worker.device)

    def run(self, worker: Worker) -> Stages:
        """The forward pass, and then each `WholeBackward` until the sum has left."""
        outputs, answer = self._forward(worker)
        while True:
            order: WholeBackward = yield answer
            answer = order.run(worker, outputs)
            outputs.clear()
            if order.bits:
                return answer
            del order  # whose gradients may be large, while this waits until the window's end

    def _forward(self, worker: Worker) -> tuple[list[torch.Tensor], Answer]:
        worker.exchange.stop_if_cancelled()
        device = worker.device
        task = self.on(device)
        set_norms(worker.state, None, self.counts)
        generators = self.generators.imitate(self.seed)
        began = finished(device)
        output = forward(worker.model, task, worker.fitted(task.inputs), device)
        after = worker.state_after_pass()
        seconds = worker.since(began)
        changed = differences(worker.state.marks, after.marks)
        tensors: list[torch.Tensor] = []
        form = form_of(output, tensors)
        num_outputs = len(tensors)
        effects = form_of(effects_of(worker.state, after, changed, self.effects), tensors)
        layouts = [_layout_of(tensor, device) for tensor in tensors]
        for index, place in enumerate(output_paths(output)):
            layouts[index].is_withheld = place in self.withheld and tensors[index].nbytes >= LARGE
        sent = [
            x.new_empty(0) if y.is_withheld else x for x, y in zip(tensors, layouts, strict=True)
        ]
        sent = [*worker.unfitted([tensor.detach() for tensor in sent]), *norms_of(after)]
        if sum(tensor.nbytes for tensor in sent) > self.room:
            raise SurpriseError("its outputs grow from call to call")
        worker.state = after
        returned = Returned(
            seconds=seconds,
            form=form,
            effects=effects,
            num_outputs=num_outputs,
            layouts=layouts,
            generators=generators.moves(),
        )
        return tensors, (returned, sent)


def _layout_of(tensor: torch.Tensor, device: torch.device) -> OutputLayout:
    return OutputLayout(
        list(tensor.shape), tensor.requires_grad, tensor.device.type == device.type, False
    )
