"""A batch in parts, and how the parts' outputs make the whole's."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire._base.flat import widened
from thinwire.share._calls.metadata import metadata_of
from thinwire.share._calls.task import GradOutputs, Inputs
from thinwire.share._checking.terms import Plan
from thinwire.share._script.marks import Path
from thinwire.share._script.rows import Cut, Weighting, common_weights, join_rows, take_rows
from thinwire.share._script.trees import outline, tensors_of


@dataclass(frozen=True)
class Rows:
    """An output that has the rows along `dim`.

    Attributes:
        by_steps: Whether it has all rows of the first time step first, as a flattened RNN's has.
    """

    dim: int
    by_steps: bool = False


Merge = Rows | list[Weighting]
"""How an output comes from the parts' outputs: as their rows, or as their weighted sum."""


class Division:
    """One batch in parts, and the arithmetic between the parts' outputs and the whole's."""

    def __init__(self, cut: Cut, inputs: Inputs, rows: Sequence[range]):
        self.cut = cut
        self.whole = inputs
        self.rows = rows
        self.total = rows[-1].stop
        self.parts: list[Inputs] = [cut.take(inputs, part) for part in rows]
        self._steps = next(len(tensor) for tensor in tensors_of(inputs) if tensor.ndim)
        self._weights: dict[Weighting, list[float]] = {}

    def weights(self, weighting: Weighting) -> list[float]:
        """The parts' factors."""
        if weighting not in self._weights:
            self._weights[weighting] = weighting.weights(self.parts, self.rows)
        return self._weights[weighting]

    def shape(self, merge: Merge, first: torch.Size, rows: int) -> torch.Size:
        """The shape of an output for so many rows, from that of the first part."""
        shape = list(first)
        if isinstance(merge, Rows):
            shape[merge.dim] = shape[merge.dim] * rows // len(self.rows[0])
        return torch.Size(shape)

    def join(self, merge: Merge, outputs: Sequence[torch.Tensor]) -> torch.Tensor:
        """The whole's output."""
        if isinstance(merge, Rows):
            return join_rows(outputs, merge.dim, self._steps if merge.by_steps else 1)
        first = outputs[0]
        is_whole = not (first.is_floating_point() or first.is_complex())
        terms = [x.cpu().double() if is_whole else widened(x) for x in outputs]
        total = torch.stack(list(map(torch.mul, terms, self.weights(merge[0])))).sum(0)
        return (total.round() if is_whole else total).to(first)

    def grad_outputs(self, merges: Sequence[Merge], whole: GradOutputs, part: int) -> GradOutputs:
        """`grad_output` for each output that has one."""
        return {index: self.grad_output(merges[index], x, part) for index, x in whole.items()}

    def grad_output(self, merge: Merge, grad_output: torch.Tensor, part: int) -> torch.Tensor:
        """A part's share of the gradient of the whole's output."""
        if isinstance(merge, Rows):
            stacked = self._steps if merge.by_steps else 1
            return take_rows(grad_output, merge.dim, stacked, self.rows[part], self.total)
        return grad_output * self.weights(merge[0])[part]


def relative_error(value: torch.Tensor, expected: torch.Tensor, epsilon: float) -> float:
    """The distance of two losses, as a multiple of what rounding may cause."""
    value, expected = (x.cpu().double() for x in (value, expected))
    allowed = max(1e-4, 4 * epsilon) * float(expected.norm()) + 1e-7
    return float((value - expected).norm()) / allowed


@dataclass(kw_only=True)
class CallPlan(Plan):
    """What trials have found out about a workload of calls.

    Attributes:
        numbers: The merges of those among the output's `numbers_of` that depend on the rows.
        effects: What the call changes, alike for any rows.
        draws_by_rows: Whether more rows draw more random numbers on the first host's CPU.
        chooses: Whether it draws from Python's or numpy's generator, alike for any rows.
        why_local: Why batch norm can't see the rows of all hosts. Empty if it can.
    """

    merges: list[Merge] = field(default_factory=list)
    numbers: dict[int, Merge] = field(default_factory=dict)
    effects: list[Path] = field(default_factory=list)
    draws_by_rows: bool = False
    chooses: bool = False
    why_local: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if [] in [*self.merges, *self.numbers.values()]:
            raise ValueError("an output without a weighting")

    def weightings_of_results(self) -> list[list[Weighting]]:
        """An output that has the rows has none."""
        return [[] if isinstance(merge, Rows) else merge for merge in self.merges]

    def is_ambiguous(self, division: Division, used: Container[int]) -> bool:
        """Whether this batch's gradient depends on a weighting that no trial has settled."""
        return any(
            common_weights(merge, division.parts, division.rows, self.epsilon) is None
            for index, merge in enumerate(self.merges)
            if index in used and isinstance(merge, list)
        )


@dataclass
class Outputs:
    """What the first host has seen of a call's outputs, and of what the script does with them.

    Attributes:
        used: Those through which the script's gradient has come.
        read: The large ones that the script has read.
        outline: That of the last checked call, whose `cost_of` was `work`.
        sizes: The bytes of each of its outputs.
        floats: Those among them that aren't whole numbers, and have no metadata.
    """

    used: set[int] = field(default_factory=set)
    read: set[int] = field(default_factory=set)
    outline: Any = None
    work: float = 1.0
    sizes: list[int] = field(default_factory=list)
    floats: set[int] = field(default_factory=set)

    def note(self, output: Any, work: float) -> None:
        """Note the output of a checked call."""
        tensors = tensors_of(output)
        self.outline = outline(output, is_output=True)
        self.work = work
        self.sizes = [tensor.numel() * tensor.element_size() for tensor in tensors]
        self.floats = {
            index for index, x in enumerate(tensors) if x.is_floating_point() and not metadata_of(x)
        }

    def withheld(self, merges: Sequence[Merge]) -> list[int]:
        """The large outputs that the script has left alone so far."""
        rows = {index for index, merge in enumerate(merges) if isinstance(merge, Rows)}
        unwanted = (rows & self.floats) - self.used - self.read
        return [index for index in sorted(unwanted) if self.sizes[index] >= 1 << 14]
