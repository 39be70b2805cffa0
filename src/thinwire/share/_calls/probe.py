"""A model's call as the check runs it, for both ways that divide calls."""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from thinwire.share._calls.norm_layers import noting_layers
from thinwire.share._calls.numbers import leaf_names, numbers_of
from thinwire.share._calls.task import CallTask, backward, forward
from thinwire.share._checking.deterministic import sketch_gradients
from thinwire.share._checking.probe import GradOutputs, Probe, probe
from thinwire.share._checking.sketch import Sketch
from thinwire.share._errors import USE_COPIES, UndividableError
from thinwire.share._script.rows import Cut
from thinwire.share._script.state import State
from thinwire.share._script.trees import PLAIN, detached, leaves_of, outline, tensors_of

_MAX_SCALE = 256.0
"""A loss scale that is enough against underflow. A pretrained ResNet-50 overflows even with it."""


@dataclass(frozen=True, kw_only=True)
class CallOutcome:
    """What a probed call has given. Its tensors are in main memory.

    Attributes:
        others: The output's containers, and its plain values apart from the `numbers`.
        numbers: See `numbers_of`.
        names: Those of all the output's leaves.
        input_gradients: By the position among the inputs' tensors.
        norms: The batch norms in the order of their use. None if the backward pass used one too.
    """

    outputs: list[torch.Tensor]
    others: Any
    numbers: dict[int, torch.Tensor]
    names: list[str]
    input_gradients: dict[int, torch.Tensor]
    norms: list[int] | None


CallProbe = Probe[CallOutcome]


class CallPass:
    """The `Pass` of one call of a model."""

    def __init__(self, model: Callable[..., Any], state: State, task: CallTask):
        self.state = state
        self.inputs = detached(task.inputs)
        self._model = model
        self._task = task
        self._output: Any = None
        self._outputs: list[torch.Tensor] = []
        self._norms: list[int] | None = None

    def forward(self) -> list[torch.Tensor]:
        """Call the model."""
        with noting_layers(self.state) as self._norms:
            self._output = forward(self._model, self._task, self.inputs, self.state.device)
        self._outputs = tensors_of(self._output)
        return self._outputs

    def backward(self, grad_outputs: GradOutputs) -> None:
        """Go back from the outputs. If they have other shapes, the comparison will name them."""
        shapes = {index: output.shape for index, output in enumerate(self._outputs)}
        if any(shapes.get(index) != gradient.shape for index, gradient in grad_outputs.items()):
            return
        with noting_layers(self.state) as norms:
            backward(self._outputs, grad_outputs)
        if norms:
            self._norms = None

    def sketches(self) -> list[Sketch]:
        """Those of the weights' gradients, of the outputs, and of the inputs' gradients."""
        of_inputs = sketch_inputs(self._input_gradients())
        return [sketch_gradients(self.state), sketch_outputs(self._outputs), of_inputs]

    def dtypes(self) -> set[torch.dtype | None]:
        """The type of autocast, and those of the outputs."""
        return {self._task.autocast, *(output.dtype for output in self._outputs)}

    def outcome(self) -> CallOutcome:
        """Raises an UndividableError if the call has written to its inputs."""
        given = self._task.inputs
        has_same_outline = outline(self.inputs) == outline(given)
        pairs = zip(tensors_of(self.inputs), tensors_of(given), strict=True)
        if not has_same_outline or not all(_is_equal(*pair) for pair in pairs):
            raise UndividableError("its call changes its inputs", USE_COPIES)
        numbers = numbers_of(self._output)
        leaves = enumerate(leaves_of(self._output))
        plain = [_plain(leaf) for position, leaf in leaves if position not in numbers]
        return CallOutcome(
            outputs=[tensor.detach().to("cpu", copy=True) for tensor in self._outputs],
            others=(outline(self._output, is_output=True), plain),
            numbers=numbers,
            names=list(leaf_names(self._output)),
            input_gradients=self._input_gradients(),
            norms=self._norms,
        )

    def _input_gradients(self) -> dict[int, torch.Tensor]:
        return {
            index: (torch.zeros_like(leaf) if leaf.grad is None else leaf.grad).cpu()
            for index, leaf in enumerate(tensors_of(self.inputs))
            if leaf.requires_grad
        }


def sketch_outputs(outputs: Sequence[torch.Tensor]) -> Sketch:
    """The sketch of the outputs that aren't whole numbers."""
    floats = {i: x for i, x in enumerate(outputs) if x.is_floating_point() or x.is_complex()}
    return Sketch.of({f"output {index}": output for index, output in floats.items()})


def input_name(index: int) -> str:
    """What a sketch calls the gradient of one of the inputs' tensors."""
    return f"the gradient of input {index}"


def sketch_inputs(gradients: Mapping[int, torch.Tensor]) -> Sketch:
    """The sketch of `CallOutcome.input_gradients`."""
    return Sketch.of({input_name(i): x for i, x in gradients.items()})


def probe_at_random(
    model: Callable[..., Any],
    state: State,
    task: CallTask,
    used: Container[int],
    scale: float,
    cut: Cut | None = None,
) -> CallProbe:
    """A probe in which the `used` outputs get random gradients, times a GradScaler's factor.

    With those, what a comparison shows holds for any loss that the script computes.
    """
    scale = min(scale, _MAX_SCALE)
    while True:
        random = functools.partial(random_grad_outputs, used=used, scale=scale)
        result = probe(CallPass(model, state, task), random, cut)
        if scale <= 1 or result.is_finite:
            return result
        scale /= 16


def random_grad_outputs(
    outputs: Sequence[torch.Tensor], used: Container[int], scale: float
) -> GradOutputs:
    """Random gradients for the `used` outputs, times a GradScaler's factor."""
    scale = min(scale, _MAX_SCALE)
    generator = np.random.default_rng(0)
    grad_outputs = {}
    for index, output in enumerate(outputs):
        if index in used:
            values = generator.random(output.numel(), np.float32) - 0.4
            values *= scale / (np.linalg.norm(values) or 1)
            grad_outputs[index] = torch.from_numpy(values).view(output.shape)
    return grad_outputs


def _is_equal(a: torch.Tensor, b: torch.Tensor) -> bool:
    return a.shape == b.shape and bool(((a == b) | (a != a)).all())


def _plain(leaf: Any) -> Any:
    if isinstance(leaf, torch.Tensor):
        return None
    if isinstance(leaf, (*PLAIN, list)):
        return repr(leaf)
    return leaf.tobytes() if hasattr(leaf, "tobytes") else leaf
