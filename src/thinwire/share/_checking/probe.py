"""A *probe* is one pass with its noise held still, so that it can be compared with any other."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

import torch

from thinwire.share._checking.deterministic import DeterministicMode, effects_undone, held_still
from thinwire.share._checking.sketch import Sketch
from thinwire.share._checking.terms import Result
from thinwire.share._checking.tracing import Trace
from thinwire.share._script.devices import finished
from thinwire.share._script.gradients import gradients_aside, without_hooks
from thinwire.share._script.marks import Path
from thinwire.share._script.random import Generators
from thinwire.share._script.rows import Cut
from thinwire.share._script.state import State
from thinwire.share._script.trees import tensors_of

GradOutputs = Mapping[int, torch.Tensor]
"""The gradients of some outputs, by their positions among the output's tensors."""

GradOutputsFor = Callable[[list[torch.Tensor]], GradOutputs]
"""Chooses those gradients once the outputs are known."""

Outcome = TypeVar("Outcome", covariant=True)


class Pass(Protocol[Outcome]):
    """One forward and backward pass, as a way of dividing runs it.

    An object serves once. `forward` comes first and `backward` second, and then the results may be
    read. The caller holds the noise still, takes the time, and undoes the effects.

    Attributes:
        state: The model's, before the pass.
        inputs: A copy of the batch that belongs to this pass alone.
    """

    state: State
    inputs: Any

    def forward(self) -> list[torch.Tensor]:
        """Compute all that needs no gradient from outside. Returns the outputs that may get one."""
        ...

    def backward(self, grad_outputs: GradOutputs) -> None:
        """Compute the rest, which adds to `.grad`."""
        ...

    def sketches(self) -> list[Sketch]:
        """All that two hosts must get alike. The sketch of the weights' gradients comes first."""
        ...

    def dtypes(self) -> set[torch.dtype | None]:
        """The types in which the pass is known to compute, beside those of the weights."""
        ...

    def outcome(self) -> Outcome:
        """What else the way's trials compare. It holds no memory of a GPU."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class Probe(Generic[Outcome]):
    """What a `Pass` has given and changed while it was held still.

    Attributes:
        effects: The new mark of each path of the state that has changed.
        still: Has noted the pass's noise and its narrowest type.
        trace: The operations of `Pass.forward`, if a cut was given.
    """

    outcome: Outcome
    sketches: list[Sketch]
    grad_outputs: GradOutputs
    effects: dict[Path, Any] = field(repr=False)
    still: DeterministicMode
    trace: Trace | None
    seconds: float

    @property
    def gradients(self) -> Sketch:
        """The sketch of the weights' gradients."""
        return self.sketches[0]

    @property
    def is_finite(self) -> bool:
        """Whether no sketch has NaN or infinity in it."""
        return all(sketch.is_finite for sketch in self.sketches)

    @property
    def has_zeros(self) -> bool:
        """Whether some weight's gradient is zero, and so shows nothing."""
        return not self.gradients.rows.any(dim=1).all()


def probe(
    pass_: Pass[Outcome],
    grad_outputs_for: GradOutputsFor = lambda _: {},
    cut: Cut | None = None,
    low: bool = False,
) -> Probe[Outcome]:
    """Run a pass held still, and undo its gradients and what the state shows of it.

    Args:
        pass_: What to run.
        grad_outputs_for: Gives the gradients with which the backward pass begins.
        cut: Has the operations traced, and says which inputs have rows.
        low: Has `if random() < p` take its other branch.
    """
    return probe_in_turn([pass_], grad_outputs_for, cut, low)[0]


def probe_in_turn(
    passes: Sequence[Pass[Outcome]],
    grad_outputs_for: GradOutputsFor = lambda _: {},
    cut: Cut | None = None,
    low: bool = False,
) -> list[Probe[Outcome]]:
    """As `probe`, but the gradients and effects of each pass stay until the last one is over."""
    state = passes[0].state
    with gradients_aside(state.params), without_hooks(state.params):
        try:
            return [_observe(pass_, grad_outputs_for, cut, low) for pass_ in passes]
        finally:
            effects_undone(state)


@contextlib.contextmanager
def undone(state: State) -> Iterator[None]:
    """Around an extra pass with real noise, whose gradients, effects and draws are undone."""
    generators = Generators(state.device)
    torch.clear_autocast_cache()
    # A new shape would be compiled anew. But a stance imports the compiler, which takes seconds.
    may_compile = "torch._dynamo" in sys.modules
    with (
        gradients_aside(state.params),
        without_hooks(state.params),
        torch.compiler.set_stance("force_eager") if may_compile else contextlib.nullcontext(),
    ):
        try:
            yield
        finally:
            torch.clear_autocast_cache()
            generators.restore()
            effects_undone(state)


def _observe(
    pass_: Pass[Outcome], grad_outputs_for: GradOutputsFor, cut: Cut | None, low: bool
) -> Probe[Outcome]:
    state = pass_.state
    trace = Trace(pass_.inputs, cut) if cut else None
    with held_still(state, tensors_of(pass_.inputs), low) as still:
        began = finished(state.device)
        with trace or contextlib.nullcontext():
            outputs = pass_.forward()
        grad_outputs = grad_outputs_for(outputs)
        pass_.backward(grad_outputs)
        seconds = finished(state.device) - began
    if trace:
        trace.note_results(outputs)
    return Probe(
        sketches=pass_.sketches(),
        outcome=pass_.outcome(),
        grad_outputs=grad_outputs,
        effects=state.changes(),
        still=still,
        trace=trace,
        seconds=seconds,
    )


def added(sketches: Sequence[Sketch]) -> Sketch:
    """The sketch of the sums of several passes' tensors."""
    return dataclasses.replace(sketches[0], rows=torch.stack([x.rows for x in sketches]).sum(0))


def result_of(state: State, probes: Sequence[Probe[Any]], sketches: list[Sketch]) -> Result:
    """The result of a batch that was probed in one piece or several, and has these sketches."""
    still = probes[0].still
    seconds = sum(piece.seconds for piece in probes)
    return Result(sketches, seconds, still.epsilon, still.has_noise or bool(state.norms))
