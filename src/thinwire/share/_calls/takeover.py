"""The first host in a joiner's place, in a divided call."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire.share._calls.batch_norm import (
    END,
    Moments,
    Operands,
    Tape,
    backward_sums,
    joint_norms,
)
from thinwire.share._calls.task import CallTask, GradOutputs, Inputs, backward, forward, sources_of
from thinwire.share._script.following import save_statistics
from thinwire.share._script.gradients import gradients_aside, without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.random import seeded
from thinwire.share._script.state import State
from thinwire.share._script.trees import detached, map_tensors, tensors_of
from thinwire.share._transport.messages import Turn

Gradients = Sequence[torch.Tensor | None]
"""Those of the parameters, and then of the inputs that need them."""


@dataclass(frozen=True)
class Takeover:
    """Computes a joiner's task with its random numbers, and without a trace.

    Attributes:
        state: The model's, before the call.
        tape: That of the forward pass, if it was in lockstep.
        effects: The paths of tensors that the call sets, and that count as further outputs.
    """

    model: Callable[..., Any]
    state: State
    task: CallTask
    tape: Tape = field(default_factory=dict)
    effects: Sequence[Path] = ()

    def outputs(self, inspect: Callable[[], None] = lambda: None) -> list[torch.Tensor]:
        """The forward pass. `inspect` sees the model before the pass is undone."""
        with self._as_joiner(), self._taped():
            outputs = self._forward(self.task.inputs)
            inspect()
        return [output.detach() for output in outputs]

    def gradients(self, grad_outputs: GradOutputs) -> Gradients:
        """The backward pass, unless it is in lockstep."""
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

    def stand_in(self, grad_outputs: GradOutputs, tape: Tape) -> StandIn:
        """Begin the backward pass in lockstep, whose tape this is."""
        inputs = detached(self.task.inputs)
        stand_in = StandIn([*self.state.params, *sources_of(inputs)], tape)
        with self._as_joiner(), self._taped(stand_in.cut):
            outputs = self._forward(inputs)
        stand_in.backward(outputs, grad_outputs)
        return stand_in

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

    def _taped(self, link: Any = None) -> contextlib.AbstractContextManager[None]:
        if not self.task.in_lockstep:
            return contextlib.nullcontext()
        return joint_norms(self.state, lambda turn, _: self.tape[turn], link)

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


class StandIn:
    """A joiner's backward pass on the first host, which can stop at each turn.

    Its graph is cut before each batch norm. A thread couldn't wait there instead, since autograd
    has only one for each card. Paths that bypass a layer are gone through once for each turn.

    Args:
        leaves: The parameters, and the inputs that need gradients.
        tape: That of the backward pass, which may still grow.
    """

    def __init__(self, leaves: Sequence[torch.Tensor], tape: Tape):
        self._leaves = leaves
        self._tape = tape
        self._gradients: list[torch.Tensor | None] = [None] * len(leaves)
        self._cuts: list[tuple[Moments, Operands, Operands]] = []

    def cut(self, moments: Moments, operands: Operands) -> Operands:
        """The `link` for its forward pass."""
        ends = tuple(tensor.detach().requires_grad_() for tensor in operands)
        self._cuts.append((moments, operands, ends))
        return ends

    def backward(self, outputs: Sequence[torch.Tensor], grad_outputs: GradOutputs) -> None:
        """Go back from these tensors as far as the cuts."""
        with gradients_aside(self._leaves), without_hooks(self._leaves):
            for leaf, gradient in zip(self._leaves, self._gradients, strict=True):
                leaf.grad = gradient
            backward(outputs, grad_outputs, keep=True)
            self._gradients = [leaf.grad for leaf in self._leaves]

    def sums_in(self, turn: Turn) -> torch.Tensor | None:
        """Go back through all later turns. None if no gradient reaches this one."""
        while self._cuts and self._cuts[-1][0].turn >= turn:
            moments, operands, ends = self._cuts[-1]
            if ends[0].grad is not None or moments.turn in self._tape:
                gradients = tuple(torch.zeros_like(x) if x.grad is None else x.grad for x in ends)
                sums = backward_sums(gradients)
                if moments.turn == turn:
                    return sums
                sums += self._tape.get(moments.turn, 0)
                gradients[0].add_(moments.gradient(ends[0], ends[1], sums))
                self.backward(operands, dict(enumerate(gradients)))
            self._cuts.pop()
        return None

    def finish(self) -> Gradients:
        """The leaves' gradients."""
        self.sums_in(END)
        return self._gradients
