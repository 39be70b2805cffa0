"""A call whose backward pass the script only hands over, as a part of autograd's graph.

    weights, inputs ─► _Handed ─► each output

The node keeps the outputs' gradients, and passes none on. Where the script wants them at
once, as `autograd.grad` does, the node repeats the call on the first host.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from thinwire._base.torch_internals import set_versions, version
from thinwire.share._calls.takeover import Gradients, Takeover
from thinwire.share._calls.task import CallTask, GradOutputs, backward
from thinwire.share._checking.deterministic import weights_as
from thinwire.share._script.bulk import data_of, set_data
from thinwire.share._script.gradients import spare_hooks, without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.state import State
from thinwire.share._script.trees import map_tensors, plain_data
from thinwire.share._whole_calls.failures import Origin

WeightValues = Sequence[torch.Tensor]


@contextlib.contextmanager
def computing_with(
    params: Sequence[torch.Tensor], weights: WeightValues | None, versions: Sequence[int] = ()
) -> Iterator[None]:
    """The parameters have other memory for a while, and stay the objects that the model knows.

    With the `versions` of a forward pass, its backward pass finds the weights unchanged, whatever
    the optimizer has written to the real ones since.
    """
    if weights is None:
        yield
        return
    real = data_of(params)
    counted = list(map(version, params))
    torch.clear_autocast_cache()
    try:
        set_data(params, weights)
        if versions:
            set_versions(params, versions)
        yield
    finally:
        set_data(params, real)
        if versions:
            set_versions(params, counted)
        torch.clear_autocast_cache()


def are_off_gpu(weights: WeightValues, params: Sequence[torch.Tensor]) -> bool:
    """Whether some values for a GPU's parameters lie in main memory."""
    return any(x.is_cpu and not param.is_cpu for x, param in zip(weights, params, strict=True))


@contextlib.contextmanager
def trained_as(state: State) -> Iterator[None]:
    """The parameters that need gradients are those of that moment, whatever is frozen since."""
    switched = [
        x for path, x in state.frozen.items() if x.requires_grad and path[0] in state.modules
    ]
    switched += [param for param in state.params if not param.requires_grad]
    for param in switched:
        param.requires_grad_(not param.requires_grad)
    try:
        yield
    finally:
        for param in switched:
            param.requires_grad_(not param.requires_grad)


class HandedCall:
    """Enough of a call to repeat it without a trace, with its weights and its random numbers.

    Args:
        model: Calls the model plainly.
        state: The model's, before the call.
        task: Gives the call on the first host's device.
        weights: Gives those of the call, or None while they are the present ones.

    Attributes:
        effects: See `Takeover`.
        may_wait: Whether the present backward pass only hands over.
        grad_outputs: What it has handed over.
        origin: The `backward()` that has done so.
    """

    def __init__(
        self,
        model: Callable[..., Any],
        state: State,
        task: Callable[[], CallTask],
        weights: Callable[[], WeightValues | None],
    ):
        self.state = state
        self.effects: list[Path] = []
        self.may_wait = False
        self.keeps_graph = True
        self.grad_outputs: dict[int, torch.Tensor] | None = None
        self.origin: Origin | None = None
        self._sources: Sequence[torch.Tensor] = ()
        self._model = model
        self._task = task
        self._weights = weights

    def leave_gpu(self) -> None:
        """Keep the call's weights in main memory."""
        weights = [x.cpu() for x in self._weights() or ()]
        self._weights = lambda: weights or None

    @property
    def has_sources(self) -> bool:
        """Whether an input needs a gradient."""
        return bool(self._sources)

    def attach(
        self,
        values: Sequence[torch.Tensor],
        needing: Sequence[int],
        sources: Sequence[torch.Tensor],
    ) -> list[torch.Tensor]:
        """The script's tensors. Those at the positions `needing` are in the graph."""
        self._sources = sources
        tensors = [value.detach() for value in values]
        if needing:
            given = {index: tensors[index] for index in needing}
            attached: Any = _Handed.apply(self, given, *self.state.params, *sources)
            for index, tensor in zip(needing, attached, strict=True):
                tensors[index] = tensor
        return tensors

    @contextlib.contextmanager
    def repeated(self) -> Iterator[Takeover]:
        """The first host computes the call, inside this block."""
        with torch.inference_mode(False), trained_as(self.state), self._with_its_weights():
            yield Takeover(self._model, self.state, self._task(), effects=self.effects)

    def _with_its_weights(self) -> contextlib.AbstractContextManager[None]:
        params = self.state.params
        weights = self._weights()
        if weights and are_off_gpu(weights, params):
            return weights_as(params, weights)  # in the real ones' place, since the GPU may be full
        return computing_with(params, weights)

    def accumulate_here(self, grad_outputs: GradOutputs) -> None:
        """Repeat a call whose backward pass was handed over and has failed, and add to `.grad`."""
        assert self.origin is not None
        with (
            self.origin.running(self.state.params),
            self.origin.detecting_anomalies(),
            without_hooks(self.state.params),  # any that they have now came after the pass
            self.repeated() as here,
        ):
            here.accumulate(grad_outputs)

    def gradients_now(self, grad_outputs: GradOutputs) -> Gradients:
        """Inside a backward pass that can't wait."""
        is_double = torch.is_grad_enabled()
        spare_hooks(self.state.params)
        with self.repeated() as here:
            if is_double:
                inputs = here.task.inputs
                real = iter(self._sources)
                inputs = map_tensors(lambda x: next(real) if x.requires_grad else x, inputs)
                return here.differentiable(inputs, grad_outputs)
            return here.gradients(grad_outputs)

    def reach_inputs(self, grad_outputs: GradOutputs) -> None:
        """Give the inputs the gradients that a pass which has only handed over has left out."""
        with torch.no_grad():
            gradients = self.gradients_now(grad_outputs)[len(self.state.trained) :]
        backward(self._sources, {i: x for i, x in enumerate(gradients) if x is not None})


def backward_and_free(outputs: list[torch.Tensor], grad_outputs: dict[int, torch.Tensor]) -> None:
    """As `backward`, but it empties both arguments.

    The script's own pass frees an output and its gradient early on, and logits may have gigabytes.
    """
    used = [index for index in grad_outputs if outputs[index].requires_grad]
    if not used:
        return
    gradients = [grad_outputs[index].to(outputs[index]) for index in used]
    with torch.enable_grad():
        root: Any = _Root.apply(gradients, *(outputs[index] for index in used))
    outputs.clear()
    grad_outputs.clear()
    backward([root], {0: root.detach()})


class _Root(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gradients: list[torch.Tensor], *outputs: torch.Tensor) -> torch.Tensor:
        ctx.gradients = gradients
        return plain_data(outputs[0]).new_empty(0)

    @staticmethod
    def backward(ctx: Any, *_: Any) -> Any:
        gradients = tuple(ctx.gradients)
        ctx.gradients.clear()
        return None, *gradients


class _Handed(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, call: HandedCall, values: dict[int, torch.Tensor], *_: torch.Tensor
    ) -> tuple[torch.Tensor, ...]:
        ctx.call = call
        ctx.indices = list(values)
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(torch.empty(0, device="cpu"))
        return tuple(values.values())

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Any) -> Any:
        (_,) = ctx.saved_tensors  # raises torch's own error if the graph has been freed
        call: HandedCall = ctx.call
        if not call.keeps_graph:
            ctx.call = None
        given = {i: x for i, x in zip(ctx.indices, grad_outputs, strict=True) if x is not None}
        if not call.may_wait:
            return None, None, *call.gradients_now(given)
        call.grad_outputs = given
        return (None,) * len(ctx.needs_input_grad)
