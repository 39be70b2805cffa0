"""What dividing saves, judged by undivided passes; and when to stop dividing.

A *pass* is a Trainer's step, or a backward pass with the calls that it goes through.
"""

from __future__ import annotations

import statistics
from collections import defaultdict, deque
from collections.abc import Hashable

_SAMPLES = 2
"""Undivided passes of each kind that are timed at least."""

_REFRESH = 100
"""Divided passes after which an undivided one is timed again."""

_WINDOW = 6
"""Divided passes by which dividing is judged."""

_PATIENCE = 100
"""The time that passes before a failed attempt is repeated, as a multiple of what it has lost."""


class Clock:
    """Compares divided passes with undivided ones of the same kind.

    Args:
        fixed: Whether the user has fixed the parts, so that they stay even where they are slower.

    Attributes:
        passes: The number of passes so far.
        overhead: The seconds that checks and admissions have taken.
        is_slower: Whether the last pause began because divided passes took longer.
        alone_until: The pass before which none is divided.
    """

    def __init__(self, fixed: bool):
        self.passes = 0
        self.overhead = 0.0
        self.is_slower = False
        self._fixed = fixed
        self._saved = 0.0
        self._alone: dict[Hashable, deque[tuple[float, float]]] = defaultdict(_recent)
        self._unjudged: list[tuple[Hashable, float, float]] = []
        self._gains: deque[tuple[float, float]] = deque(maxlen=_WINDOW)
        self._divided_in_a_row = 0
        self.alone_until = 0
        self._rest = 4

    @property
    def saved(self) -> float | None:
        """The seconds that this machine would have needed more. None before any comparison."""
        return None if self._unjudged and not self._saved else self._saved - self.overhead

    def alone(self, kind: Hashable, work: float) -> float | None:
        """The seconds of an undivided pass, from the latest ones of a similar size."""
        samples = sorted(reversed(self._alone[kind]), key=lambda sample: abs(sample[0] - work))[:5]
        # Of two samples, the longer may have loaded a library.
        return statistics.median_low(s * work / w for w, s in samples) if samples else None

    def undivided(self, kind: Hashable, work: float, seconds: float) -> None:
        """Note a pass that this machine has computed alone."""
        self._alone[kind].append((work, seconds))
        self._divided_in_a_row = 0
        if len(self._alone[kind]) >= _SAMPLES:
            self._settle()

    def divided(self, kind: Hashable, work: float, seconds: float) -> None:
        """Note a pass in which joiners had a part."""
        self._unjudged.append((kind, work, seconds))
        self._divided_in_a_row += 1
        if len(self._alone[kind]) < _SAMPLES:
            if self._divided_in_a_row >= (_WINDOW if self._fixed else 1):
                self._stay_alone(_SAMPLES * len(self._alone))
            return
        self._settle()
        if self._fixed:
            return
        gains = [gain for gain, _ in self._gains]
        # The worst is left out, since one late joiner says nothing about the parts.
        if len(gains) == _WINDOW and sum(gains) - min(gains) < 0:
            self.is_slower = True
            self.rest(-statistics.median(gains) * _WINDOW / self._gains[-1][1])
        elif self._divided_in_a_row >= _REFRESH * len(self._alone):
            self._stay_alone(len(self._alone))
        elif self._divided_in_a_row > 4 * _WINDOW:
            self._rest = 4

    def rest(self, lost: float = 0.0) -> None:
        """Stay alone after an attempt that has lost so many passes' time, each time for longer."""
        self._rest = min(2 * self._rest, 1024)
        self._stay_alone(max(self._rest, round(_PATIENCE * lost)))
        self._gains.clear()

    def wake(self) -> None:
        """End a pause, because another joiner has come."""
        self.alone_until = 0
        self._rest = 4

    def _stay_alone(self, passes: int) -> None:
        self.alone_until = max(self.alone_until, self.passes + passes)

    def _settle(self) -> None:
        unjudged = self._unjudged
        self._unjudged = []
        for kind, work, seconds in unjudged[-1000:]:
            if (alone := self.alone(kind, work)) is None:
                self._unjudged.append((kind, work, seconds))
            else:
                self._saved += alone - seconds
                self._gains.append((alone - seconds, alone))


def _recent() -> deque[tuple[float, float]]:
    return deque(maxlen=32)
