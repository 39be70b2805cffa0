"""The hosts' measured times on one workload."""

from __future__ import annotations

import statistics
import weakref
from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Any

from thinwire.share._dealing.dealer import Speed


@dataclass
class _Times:
    """One joiner's measured times.

    Attributes:
        slowness: Its time in the last check over the first host's.
        parts: The pace and the delay of its last parts.
    """

    slowness: float = 1.0
    parts: deque[Speed] = field(default_factory=lambda: deque(maxlen=5))


class Speeds:
    """A joiner is any object that stands for it, and is forgotten with that object.

    Attributes:
        traffic: The bytes of inputs and outputs for each unit of work.
    """

    def __init__(self) -> None:
        self.traffic = 0.0
        self._paces: deque[float] = deque(maxlen=5)
        self._costs: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=5))
        self._joiners: weakref.WeakKeyDictionary[Any, _Times] = weakref.WeakKeyDictionary()

    @property
    def pace(self) -> float:
        """The first host's seconds for each unit of work. 0 until it has been timed."""
        return statistics.median_low(self._paces or [0.0])

    @property
    def last_pace(self) -> float:
        """As `pace`, by its last part alone."""
        return self._paces[-1] if self._paces else 0.0

    @property
    def cost(self) -> float:
        """The seconds that dividing a pass costs the first host while no host computes."""
        # A stage's first time may have loaded a library.
        samples = ([*times, 0.0] if len(times) < 3 else times for times in self._costs.values())
        return sum(map(statistics.median_low, samples))

    def of(self, joiner: object, rate: float, delay: float) -> Speed:
        """A joiner's speed. Its link's `rate` and the expected `delay` serve until it is timed."""
        parts = list(self._times(joiner).parts)
        if len(parts) < 3:  # a first part may have been slow for a compile
            parts.append(Speed(self.expected(joiner, 1.0) + self.traffic / rate, delay))
        pace = statistics.median_low(part.pace for part in parts)
        return Speed(pace, statistics.median_low(part.delay for part in parts))

    def expected(self, joiner: object, work: float) -> float:
        """The seconds in which a joiner computes some work, by its last check."""
        return self.pace * self._times(joiner).slowness * work

    def last(self, joiner: object) -> Speed | None:
        """The speed of a joiner's last part."""
        return next(reversed(self._times(joiner).parts), None)

    def note_own(self, work: float, seconds: float) -> None:
        """Note the time of the first host's part."""
        if work:
            self._paces.append(max(seconds, 1e-9) / work)

    def note_cost(self, stage: str, seconds: float) -> None:
        """Note the time of one stage of the `cost`, such as coding the weights."""
        self._costs[stage].append(seconds)

    def note_part(self, joiner: object, work: float, seconds: float, elapsed: float) -> None:
        """Note a joiner's time of computing, and the time from the first host's start."""
        speed = Speed(max(seconds, 1e-9) / work, max(0.0, elapsed - seconds))
        self._times(joiner).parts.append(speed)

    def slowness(self, joiner: object) -> float:
        """A joiner's time in its last check over the first host's."""
        return self._times(joiner).slowness

    def note_check(self, joiner: object, slowness: float) -> None:
        """Note a joiner's `slowness`."""
        times = self._times(joiner)
        times.slowness = slowness
        while len(times.parts) > 1:  # so that one without a part gets another try
            times.parts.popleft()

    def is_much_faster(self, joiner: object) -> bool:
        """Whether a joiner's check and last parts all took at most half the first host's time."""
        times = self._times(joiner)
        slownesses = [times.slowness, *(part.pace / self.pace for part in times.parts)]
        return len(times.parts) >= 3 and max(slownesses) <= 0.5

    def shift_delay(self, joiner: object, seconds: float) -> None:
        """Add to a joiner's measured delays, since more or fewer joiners share the link now."""
        parts = self._times(joiner).parts
        for index, part in enumerate(list(parts)):
            parts[index] = Speed(part.pace, max(0.0, part.delay + seconds))

    def forget_costs(self) -> None:
        """Measure the `cost` anew."""
        self._costs.clear()

    def forget_parts(self) -> None:
        """Judge the joiners by their checks again."""
        for times in self._joiners.values():
            times.parts.clear()

    def _times(self, joiner: object) -> _Times:
        return self._joiners.setdefault(joiner, _Times())
