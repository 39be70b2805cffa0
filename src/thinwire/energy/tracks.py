"""From what a sensor reads to joules: counters that wrap or stand still, and power over time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal, TypeAlias

from thinwire.energy.meter import Unmeasurable

Kind: TypeAlias = Literal["counter", "power"]

FEW_UPDATES = 50
"""A window of fewer updates of its sensor is marked as short."""

_FAR = 10
"""Updates without a reading of power that are worth a word."""

_MOST_POWER = 2000.0
"""Watts that nothing behind one wrapping counter draws: the shortest time in which it can wrap."""


@dataclass(frozen=True, kw_only=True)
class Source:
    """A sensor: how it is read, and what its readings mean.

    Args:
        name: of the device, unique in a meter.
        how: what is read, in words.
        kind: joules since some time in the past, or watts now.
        read: gives joules or watts; raises `Unmeasurable`.
        update: seconds after which a reading changes.
        interval: the most seconds between two readings; infinity: both ends will do.
        wrap: joules at which a counter begins again at 0; infinity: never, nan: it does, but where
            isn't known.
        notes: asked at the end of a window, see `Energy`.
        identity: the same in every process of the host; empty where the name is.
    """

    name: str
    how: str
    kind: Kind
    read: Callable[[], float]
    update: float
    interval: float = math.inf
    wrap: float = math.inf
    notes: Callable[[], Iterable[str]] = tuple
    identity: str = ""


@dataclass(frozen=True, kw_only=True)
class Total:
    """Joules of one source in a window, how far off they can be, and what must be said."""

    joules: float
    error: float
    notes: tuple[str, ...] = ()


class Track:
    """Adds up one source's readings in the order of their times.

    Args:
        source: whose readings these are.
    """

    def __init__(self, source: Source):
        self.source = source
        self.joules = 0.0
        self.unseen = 0.0  # joules that may be too many or too few
        self.first = self.time = math.nan
        self.last = 0.0
        self.lost = 0  # readings that had to be left out
        self.blind = 0.0  # seconds between readings of power that are far apart

    def add(self, time: float, value: float) -> None:
        """Take in a reading.

        Raises:
            Unmeasurable: the counter was reset, or may have wrapped more than once.
        """
        if math.isnan(self.time):
            self.first = time
        elif self.source.kind == "power":
            step = time - self.time
            self.joules += step * (value + self.last) / 2
            self.unseen += step * abs(value - self.last) / 2
            if step > _FAR * self.source.update:
                self.blind += step
        else:
            self.joules += self._counted(time, value)
        self.time, self.last = time, value

    def _counted(self, time: float, value: float) -> float:
        wrap = self.source.wrap
        if time - self.time > wrap / _MOST_POWER:
            raise Unmeasurable(
                f"{self.source.name}: {time - self.time:.0f} s without a reading, in which the "
                "counter may have wrapped more than once"
            )
        if value >= self.last:
            return value - self.last
        if math.isnan(wrap):
            self.lost += 1
            return 0.0
        if math.isinf(wrap):
            raise Unmeasurable(
                f"{self.source.name}: the counter went back in the window: was the driver reloaded?"
            )
        return value + wrap - self.last

    def total(self) -> Total:
        """Of all readings.

        Raises:
            Unmeasurable: they say nothing.
        """
        source, elapsed = self.source, self.time - self.first
        if not self.joules > 0:
            raise Unmeasurable(_nothing(source, elapsed))
        notes = list(source.notes())
        if elapsed < (enough := FEW_UPDATES * source.update):
            notes.append(
                f"{source.name}: a short window: the sensor changes every "
                f"{1000 * source.update:.0f} ms, measure {enough:.2g} s or more"
            )
        if self.lost:
            notes.append(
                f"{source.name}: too few joules: the counter wrapped {self.lost} times, and "
                "what was counted across it is left out, since its range can't be read"
            )
        if self.blind:
            notes.append(f"{source.name}: no reading for {self.blind:.1f} of {elapsed:.1f} s")
        error = self.unseen / self.joules + source.update / elapsed
        return Total(joules=self.joules, error=min(error, 1.0), notes=tuple(notes))


def _nothing(source: Source, elapsed: float) -> str:
    if elapsed < 2 * source.update:
        return (
            f"{source.name}: {1000 * elapsed:.0f} ms are below the sensor's resolution, "
            f"{1000 * source.update:.0f} ms"
        )
    return f"{source.name}: its sensor read nothing but the same value for {elapsed:.1f} s"
