"""What trials have found out about a Trainer's step."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from thinwire.share._checking.terms import Plan
from thinwire.share._script.marks import Path
from thinwire.share._script.rows import Weighting
from thinwire.share._trainer.effects import Kind


@dataclass(kw_only=True)
class StepPlan(Plan):
    """Its `cut` is None while micro-batches stay whole.

    Attributes:
        watched: The step's effects, and `in_place` those that write into a tensor.
        has_tried_cuts: Whether any trials have searched for a cut.
        why_whole: Why no cut gives the same gradient, once a trial has shown that.
    """

    watched: dict[Path, Kind] = field(default_factory=dict)
    in_place: list[Path] = field(default_factory=list)
    has_tried_cuts: bool = False
    why_whole: str = ""
    weightings: list[Weighting] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.cut and not self.weightings:
            raise ValueError("a cut without a weighting")
        if not all(self.watched):
            raise ValueError("an effect without a path")

    def weightings_of_results(self) -> Iterable[list[Weighting]]:
        """All losses that a step sends backward get one weight."""
        return itertools.repeat(self.weightings)

    def keep_whole(self, reason: str) -> None:
        """Cut no micro-batch from now on."""
        self.cut = None
        self.why_whole = self.why_whole or reason


def shares_of(parts: Sequence[Any], rows: Sequence[range]) -> list[float]:
    """The pieces' weights in a micro-batch's metrics: by tokens with a label, or else by rows."""
    counts = list(map(len, rows))
    labels = parts[0].get("labels") if isinstance(parts[0], Mapping) else None
    if isinstance(labels, torch.Tensor) and labels.ndim == 2 and len(parts) > 1:
        counts = [int((part["labels"][:, 1:] != -100).sum()) for part in parts]
    return [count / sum(counts) if any(counts) else 1 / len(counts) for count in counts]
