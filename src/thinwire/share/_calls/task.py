"""One host's rows of a model's call. The first host and the joiners run the same code."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.torch_internals import next_node_number
from thinwire.share._calls.batch_norm import coupling, joint_norms
from thinwire.share._checking.signs import Pins, pinned
from thinwire.share._errors import SurpriseError
from thinwire.share._joiner.exchange import Answer, EffectsError
from thinwire.share._joiner.worker import Stages, Worker
from thinwire.share._script.devices import finished
from thinwire.share._script.following import flat_statistics
from thinwire.share._script.gradients import drop_guards, without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.random import Generators, seeded
from thinwire.share._script.trees import PLAIN, detached, leaves_of, tensors_of
from thinwire.share._transport.messages import Done, Turn

Inputs = tuple[tuple[Any, ...], dict[str, Any]]

GradOutputs = Mapping[int, torch.Tensor]
"""The gradients of some outputs, by their positions among the output's tensors."""


@dataclass(frozen=True, kw_only=True)
class CallTask:
    """A joiner's rows.

    Attributes:
        autocast: The type to which the script casts, if it does.
        choices: See `seeded`.
        generators: For a whole call, the first host's before it. They take the seed's place.
        withheld: The outputs that don't travel.
        effects: What the call is known to change, alike for any rows.
        in_lockstep: Whether batch norm sees the rows of all hosts.
    """

    inputs: Inputs
    autocast: torch.dtype | None
    seed: int = 0
    choices: Any = None
    generators: Generators | None = None
    withheld: Sequence[int] = ()
    effects: Sequence[Path] = ()
    in_lockstep: bool = False
    pins: Pins = field(default_factory=dict)

    @property
    def may_overlap(self) -> bool:
        """See `Task`. The first sums of a batch norm come after all weights."""
        return not self.in_lockstep

    def rehearse(self, worker: Worker) -> Any:
        """See `Task`."""
        return forward(worker.model, self, detached(self.inputs), worker.device)

    def run(self, worker: Worker) -> Stages:
        """The forward pass, and then a backward pass for each `Backward`."""
        inputs = worker.fitted(self.inputs)
        outputs, answer = self._forward(worker, inputs)
        while True:
            order: Backward = yield answer
            answer = order.run(worker, outputs, sources_of(inputs))
            if not order.keep:
                return answer

    def _forward(self, worker: Worker, inputs: Inputs) -> tuple[list[torch.Tensor], Answer]:
        def others(turn: Turn, own: torch.Tensor) -> torch.Tensor:
            return worker.exchange.others(turn, own)  # the backward pass has another exchange

        worker.exchange.stop_if_cancelled()
        began = finished(worker.device)
        with seeded(self.seed, worker.device, self.choices), contextlib.ExitStack() as stack:
            if self.in_lockstep:
                stack.enter_context(joint_norms(worker.state, others, coupling(others)))
            first_node = next_node_number()
            with pinned(self.pins):
                output = forward(worker.model, self, inputs, worker.device)
            nodes = next_node_number() - first_node
        outputs = tensors_of(output)
        after = worker.state_after_pass()
        done = Done(seconds=worker.since(began), nodes=nodes, effects=plain_values(output))
        try:
            worker.refuse_effects(self.effects, after)
        except EffectsError as error:  # the first host in its place would have some rows only too
            raise SurpriseError(str(error)) from None
        sent = [x.new_empty(0) if i in self.withheld else x for i, x in enumerate(outputs)]
        return outputs, (done, [*sent, flat_statistics(worker.state)])


@dataclass(frozen=True, kw_only=True)
class Backward:
    """Asks a `CallTask` for a backward pass.

    Attributes:
        scale: The GradScaler's factor, which `grad_outputs` have in them.
        keep: Whether another backward pass may follow.
        kind: See `PassKinds`. None if the script wants only the inputs' gradients.
    """

    grad_outputs: GradOutputs
    scale: float
    keep: bool
    bits: int
    kind: int | None

    def run(
        self, worker: Worker, outputs: list[torch.Tensor], sources: list[torch.Tensor]
    ) -> Answer:
        """Send the weights' gradient, and answer with those of the `sources` among the inputs."""
        began = finished(worker.device)
        for source in sources:
            source.grad = None
        if self.kind is not None:
            sending = worker.sending_gradient(self.scale, self.bits, self.kind)
            with without_hooks(worker.params), sending:
                backward(outputs, self.grad_outputs, self.keep)
        elif sources:
            backward(outputs, self.grad_outputs, self.keep, sources)
        gradients = {i: source.grad for i, source in enumerate(sources) if source.grad is not None}
        return Done(seconds=worker.since(began), present=list(gradients)), [*gradients.values()]


def autocast_type(device: torch.device) -> torch.dtype | None:
    """The type to which operations on this device are cast now."""
    if torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type):
        return torch.get_autocast_dtype(device.type)
    return None


def casting(device: torch.device, dtype: torch.dtype | None) -> Any:
    """A context with this `autocast_type`."""
    if autocast_type(device) == dtype or not torch.amp.is_autocast_available(device.type):
        return contextlib.nullcontext()
    return torch.autocast(device.type, dtype, enabled=dtype is not None)


def forward(model: Callable[..., Any], task: CallTask, inputs: Inputs, device: torch.device) -> Any:
    """Call the model as the script has."""
    with torch.enable_grad(), casting(device, task.autocast):
        output = model(*inputs[0], **inputs[1])
    drop_guards(tensors_of(output))
    return output


def backward(
    outputs: Sequence[torch.Tensor],
    grad_outputs: GradOutputs,
    keep: bool = False,
    leaves: Sequence[torch.Tensor] | None = None,
) -> None:
    """Add the gradients to `.grad` of the parameters and the inputs, or of these leaves only."""
    if used := [index for index in grad_outputs if outputs[index].requires_grad]:
        gradients = [grad_outputs[index].to(outputs[index]) for index in used]
        with casting(gradients[0].device, None):
            roots = [outputs[index] for index in used]
            torch.autograd.backward(roots, gradients, keep, inputs=leaves)


def sources_of(inputs: Inputs) -> list[torch.Tensor]:
    """The inputs that need gradients."""
    return [tensor for tensor in tensors_of(inputs) if tensor.requires_grad]


def plain_values(output: Any) -> str:
    """The numbers and texts beside an output's tensors, on which all hosts must agree."""
    return repr([leaf for leaf in leaves_of(output) if isinstance(leaf, (*PLAIN, list))])[:1000]
