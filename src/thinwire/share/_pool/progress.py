"""The line that a joiner shows: its part, the run's progress, and the gain so far."""

from __future__ import annotations

import contextlib
import statistics
import sys
from collections import deque
from collections.abc import Mapping

from thinwire.share import _time
from thinwire.share._dealing.clock import Clock
from thinwire.units import format_time

_RECENT = 20
"""Passes over which a part is averaged, so that an undivided one doesn't show as a pause."""


class Progress:
    """Follows the passes of a training."""

    def __init__(self, clock: Clock):
        self._clock = clock
        self._began: float | None = None
        self._recent: deque[Mapping[str, float]] = deque(maxlen=_RECENT)

    def add(self, parts: Mapping[str, float]) -> None:
        """Note each host's part of a pass."""
        if self._began is None:
            self._began = _time.now()
        self._recent.append(parts)

    def part_of(self, name: str) -> float:
        """A joiner's part of the last passes, since the first of them in which it had one."""
        parts = [x.get(name, 0.0) for x in self._recent]
        first = next((index for index, part in enumerate(parts) if part), 0)
        # A whole call says nothing without the first host's before it.
        return statistics.fmean(parts[max(0, first - (parts[first:][:1] == [1.0])) :] or [0.0])

    def describe(self) -> str:
        """How far the run is, and what it has gained."""
        text = f"step {self._clock.passes:,}"
        if bar := _describe_bar():
            text += f" ({bar})"
        saved = self._clock.saved
        if saved is None or self._began is None:
            return text
        if saved <= 0:
            return f"{text} | no time saved so far"
        seconds = max(_time.now() - self._began, 1e-9)
        return f"{text} | saved {format_time(saved)} ({1 + saved / seconds:.2f}×)"


def _describe_bar() -> str:
    """Only the script knows how long it trains. Its outermost bar of tqdm tells, if it has one."""
    bars = getattr(getattr(sys.modules.get("tqdm"), "tqdm", None), "_instances", ())
    with contextlib.suppress(Exception):  # another thread may change them, and subclasses vary
        unfinished = [bar for bar in bars if not bar.disable and bar.n < (bar.total or 0)]
        bar = min(unfinished, key=lambda bar: bar.start_t).format_dict
        text = f"{100 * bar['n'] // bar['total']:.0f} %"
        if done := bar["n"] - bar["initial"]:
            left = (bar["total"] - bar["n"]) / (bar["rate"] or done / bar["elapsed"])
            text += f", {format_time(max(1, round(left)))} left"
        # A longer title mostly holds the latest loss.
        title = (bar["prefix"] or "").strip(": ")
        return f"{title}: {text}" if 0 < len(title) <= 12 else text
    return ""
