"""The contract of a meter: a window is started and stopped, and says how many joules it took.

What can't be measured has no joules and says why. It is never 0 J: a GPU without a counter would
look as if it had cost nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol

from thinwire.errors import ThinwireError
from thinwire.units import format_energy, format_power, format_time


class Unmeasurable(ThinwireError):
    """A device says nothing about its energy; the text is the reason."""


@dataclass(frozen=True, kw_only=True)
class Energy:
    """What a window took.

    Args:
        elapsed: seconds from start to stop.
        joules: above 0; None: not measurable.
        how: what was read, as "total energy counter".
        error: how far off the joules can be, relative, by what the meter can't see between its
            readings; its own accuracy isn't in it.
        parts: joules by device.
        reason: why there are no joules.
        notes: what a reader must know: a card shared with others, a short window.

    >>> Energy(elapsed=10.0, joules=1000.0, how="replayed counter", error=0.01).watts
    100.0
    >>> print(Energy(elapsed=1.0, reason="no GPU"))
    not measurable here: no GPU
    """

    elapsed: float
    joules: float | None = None
    how: str = ""
    error: float = 0.0
    parts: Mapping[str, float] = field(default_factory=dict)
    reason: str = ""
    notes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        assert (self.joules is None) == bool(self.reason), "either joules or a reason"
        assert self.joules is None or self.joules > 0, "0 J is no measurement"

    @property
    def watts(self) -> float | None:
        """Mean power; None: not measurable."""
        return None if self.joules is None else self.joules / self.elapsed

    def __str__(self) -> str:
        if self.joules is None:
            return f"not measurable here: {self.reason}"
        assert self.watts is not None
        return (
            f"{format_energy(self.joules)} in {format_time(self.elapsed)}, "
            f"{format_power(self.watts)} (± {100 * self.error:.1g} %, {self.how})"
        )

    def to_dict(self) -> dict[str, Any]:
        """Plain data for JSON."""
        return {
            "elapsed_s": self.elapsed,
            "joules": self.joules,
            "watts": self.watts,
            "how": self.how,
            "error": self.error,
            "parts": dict(self.parts),
            "reason": self.reason,
            "notes": list(self.notes),
        }


class Meter(Protocol):
    """Measures one window after the other."""

    def start(self) -> None:
        """Begin a window; never raises for what can't be measured."""
        ...

    def stop(self) -> Energy:
        """End it."""
        ...


class Window:
    """What `measured` hands out: `energy` is there once the block has ended."""

    energy: Energy


@contextmanager
def measured(meter: Meter) -> Iterator[Window]:
    """Measure a block.

    Work on an accelerator goes on after the call that started it: synchronise at both ends.

    >>> from thinwire.energy import meter_here
    >>> with measured(meter_here()) as window:
    ...     pass
    >>> window.energy.elapsed >= 0
    True
    """
    window = Window()
    meter.start()
    try:
        yield window
    finally:
        window.energy = meter.stop()
