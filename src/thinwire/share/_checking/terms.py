"""What the first host and a joiner tell each other in a check, whatever the way of dividing."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from thinwire.share._checking.sketch import Sketch
from thinwire.share._script.rows import Cut, Weighting
from thinwire.share._transport.messages import Done


@dataclass(frozen=True, kw_only=True)
class Terms:
    """How a joiner is to check.

    Attributes:
        with_trials: Whether it tries cuts first. Otherwise it only repeats the first host's pass.
        fatal_cuts: The positions among the candidates of the cuts that have killed a joiner.
        max_rows: The most rows that its memory is thought to hold.
        is_deterministic: Whether the first host's pass is an extra one, without noise.
        is_brief: Whether the pass is an extra one on a small piece. No trials run on that.
        weight_errors: For each parameter, how far rounding on the link has left it from the first
            host's, as a root mean square. Empty if the weights are exact.
    """

    with_trials: bool
    fatal_cuts: Sequence[int]
    max_rows: float
    is_deterministic: bool
    weight_errors: Sequence[float]
    is_brief: bool = False


@dataclass(frozen=True)
class Result:
    """What one host's pass has given.

    Attributes:
        sketches: That of the parameters' gradients comes first.
        epsilon: The rounding error of the narrowest type that it is known to have used.
        may_differ: Whether it had noise, or batch norm over fewer rows than the other host's.
    """

    sketches: list[Sketch]
    seconds: float
    epsilon: float
    may_differ: bool = False


@dataclass(kw_only=True)
class Plan:
    """What trials have found out. It comes from a joiner, so it has only plain values.

    Attributes:
        cut: None while no batch may be cut.
        has_noise: Whether a pass draws random numbers.
        has_zeros: Whether a gradient was zero, as half of LoRA's are at first, and showed nothing.
    """

    cut: Cut | None = None
    epsilon: float = 0.0
    has_noise: bool = False
    has_zeros: bool = False
    pins: dict[str, float | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.cut is None:
            return
        dims = [dim for dim in self.cut.dims if dim is not None]
        has_pairs = len(self.cut.dims) == len(self.cut.stacked)
        if not (dims and has_pairs) or min(dims) < 0 or min(self.cut.stacked) < 1:
            raise ValueError("a cut that fits no batch")

    def weightings_of_results(self) -> Iterable[Sequence[Weighting]]:
        """For each output or loss of a pass, the weightings by which its parts may be added."""
        return []


WayPlan = TypeVar("WayPlan", bound=Plan)


class Verdict(Done, Generic[WayPlan], kw_only=True):
    """A joiner's last reply in a check. Its `seconds` are those of the repetition.

    Attributes:
        plan: That of its trials, if it has made any.
        problem: How its pass differs from the first host's. Empty if only by rounding.
        may_differ: Whether noise may be the cause, so that only a pass without any can tell.
        is_weak: Whether the model's own noise would hide a factor of two.
        epsilon: That of its `Result`.
    """

    plan: WayPlan | None
    problem: str
    may_differ: bool
    is_weak: bool
    epsilon: float
