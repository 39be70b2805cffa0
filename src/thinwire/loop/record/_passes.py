"""What becomes of a script's training passes: whether they train, and where their time goes."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.phases import Phases
from thinwire._base.torch_internals import tree_leaves
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer


@dataclass
class _Pass:
    samples: int
    has_trained: bool = False

    def on_backward(self, _: object) -> None:
        self.has_trained = True


class UntrainedPasses:
    """Finds the forward passes that no backward pass has reached. They look like any others, as
    when a script evaluates with neither `eval()` nor `no_grad()`."""

    def __init__(self) -> None:
        self._passes: list[_Pass] = []
        self._has_seen_backward = False

    def watch(self, output: Any, samples: int) -> None:
        """A pass of so many samples has returned this."""
        leaves = tree_leaves(dict(output) if isinstance(output, Mapping) else output)
        nodes = [x.grad_fn for x in leaves if isinstance(x, torch.Tensor) and x.grad_fn is not None]
        if nodes:
            self._passes.append(_Pass(samples))
        for node in nodes:
            node.register_prehook(self._passes[-1].on_backward)

    def take(self, is_over: bool = False) -> int:
        """Return the samples of those since the last call, when a step or the training is over."""
        passes, self._passes = self._passes, []
        has_trained = any(x.has_trained for x in passes)
        self._has_seen_backward |= has_trained
        # A step has trained on something, though perhaps not by way of the model's output.
        is_known = has_trained or (is_over and self._has_seen_backward)
        return sum(x.samples for x in passes if not x.has_trained) if is_known else 0


class StepPhases:
    """Names the phases of a step that no method's program runs: one on DDP's buckets, or of a
    split model. The exchanges name their own.

    Args:
        phases: this rank's.
        undo: takes what ends the listening.
    """

    def __init__(self, phases: Phases, undo: contextlib.ExitStack):
        self._phases = phases
        before, after = observer.before_update.listen, observer.after_update.listen
        undo.callback(before(Listener.RECORD, lambda _: self._switch("compute", "apply")))
        undo.callback(after(Listener.RECORD, lambda _: self._switch("apply", "other")))

    def on_forward(self) -> None:
        """A training forward pass begins."""
        self._switch("other", "compute")

    def _switch(self, old: str, new: str) -> None:
        if self._phases.current == old:
            self._phases.enter(new)
