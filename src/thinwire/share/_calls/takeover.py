"""The first host in a joiner's place, in a divided call."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from thinwire.share._calls.task import CallTask, GradOutputs, Inputs, backward, forward, sources_of
from thinwire.share._script.following import save_statistics
from thinwire.share._script.gradients import gradients_aside, without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.random import seeded
from thinwire.share._script.state import State
from thinwire.share._script.trees import detached, map_tensors, tensors_of

Gradients = Sequence[torch.Tensor | None]
"""Those of the parameters, and then of the inputs that need them."""


@dataclass(frozen=True)
class Takeover:
    """Computes a joiner's task with its random numbers, and without a trace.

    Attributes:
        state: The model's, before the call.
        effects: The paths of tensors that the call sets, and that count as further outputs.
    """

    model: Callable[..., Any]
    state: State
    task: CallTask
    effects: Sequence[Path] = ()

    def outputs(self, inspect: Callable[[], None] = lambda: None) -> list[torch.Tensor]:
        """The forward pass. `inspect` sees the model before the pass is undone."""
        with self._as_joiner():
            outputs = self._forward(self.task.inputs)
            inspect()
        return [output.detach() for output in outputs]

    def gradients(self, grad_outputs: GradOutputs) -> Gradients:
        """Both passes. The gradients are returned, and `.grad` stays as it is."""
        params = self.state.params
        inputs = detached(self.task.inputs)
        leaves = [*params, *sources_of(inputs)]
        with self._as_joiner(), gradients_aside(params), without_hooks(params):
            backward(self._forward(inputs), grad_outputs)
            return [leaf.grad for leaf in leaves]

    def accumulate(self, grad_outputs: GradOutputs) -> None:
        """The backward pass of a whole call, which adds to `.grad`."""
        with self._as_joiner():
            backward(self._forward(self.task.inputs), grad_outputs)

    def graph(self, inputs: Inputs) -> list[torch.Tensor]:
        """The forward pass on these inputs. Its outputs keep their graph."""
        with self._as_joiner():
            return self._forward(inputs)

    def differentiable(self, inputs: Inputs, grad_outputs: GradOutputs) -> Gradients:
        """The backward pass for inputs of the script's graph, as a part of that graph."""
        inputs = map_tensors(lambda x: x.view_as(x) if x.requires_grad else x, inputs)
        leaves = [*self.state.params, *sources_of(inputs)]
        with self._as_joiner(), without_hooks(self.state.params):
            outputs = self._forward(inputs)
            used = [outputs[index] for index in grad_outputs]
            given = list(grad_outputs.values())
            return torch.autograd.grad(used, leaves, given, create_graph=True, allow_unused=True)

    def _forward(self, inputs: Inputs) -> list[torch.Tensor]:
        outputs = tensors_of(forward(self.model, self.task, inputs, self.state.device))
        return outputs + [self.state.get(path) for path in self.effects]

    @contextlib.contextmanager
    def _as_joiner(self) -> Iterator[None]:
        now = self.state.again()
        undo_statistics = save_statistics(self.state)
        self.state.restore()
        try:
            with seeded(self.task.seed, now.device, self.task.choices):
                if self.task.generators:
                    self.task.generators.restore()
                yield
        finally:
            undo_statistics()
            now.restore()
