"""Chooses the form of each round of `continuous`, by what the last rounds have shown of the link.

Each task reports its own `Reading` before a round. All get the same reports, and so choose alike.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Collection
from typing import NamedTuple

from thinwire._base.thin_rounds import (
    DENSE_BITS,
    LEAST_GROUPS,
    MOST_SIGN_BITS,
    SIGNS_BELOW,
    density_of,
    least_bits,
    num_messages,
    wire_seconds,
)
from thinwire.methods._coded_sums import WireTimer

_REMEMBERED = 5
"""Measurements, of which the median counts. An evaluation or a stall changes only one or two."""

_RETURN = 1.2
"""Dense rounds return at so many times the bits at which they ended, lest the forms flicker."""

_GROWTH = 2
"""The most by which a round outgrows the last. A shaper lets a short burst pass at once."""

_LEAST_BYTES = 256
"""Of a round. Fewer would be mostly headers."""

_LEAST_SECONDS, _JITTER = 0.1, 0.005
"""On the real wire, a round's bytes get at least the first, and each timing loses the second. A
busy processor, or Python's turns between threads, would otherwise pass for a narrow link."""

_PROBED_SHARE, _MOST_PROBED = 1 / 16, 1 << 19
"""The first timing sends this share of a dense round, and at most so many bytes."""


class Reading(NamedTuple):
    """What one rank has measured, in seconds. Each is 0 while it is unknown.

    Attributes:
        step: one of its steps.
        bit_time: a round on the wire, for each bit that it carries of every weight.
        fixed: the rest of a round, which is latency and coding.
    """

    step: float = 0.0
    bit_time: float = 0.0
    fixed: float = 0.0


class RoundForm(NamedTuple):
    """What a round carries.

    Attributes:
        bits: for each weight.
        density: the share of the weights whose signs travel, or 0 if all travel in 4 bits.
        num_groups: the fragments' signs travel in so many messages.
    """

    bits: float = DENSE_BITS
    density: float = 0.0
    num_groups: int = LEAST_GROUPS


class Steering:
    """One rank's measurements, and the ranks' choice. Only `note_step` is the worker's.

    Args:
        numel: the weights of the model.
        min_steps: in which a round should end.
        max_steps: in which the link must carry an average.
        is_simulated: whether times are exact.

    Attributes:
        form: that of the last round.
        has_thinned: whether any round has carried signs.
    """

    def __init__(self, numel: int, min_steps: int, max_steps: int, is_simulated: bool):
        self.form = RoundForm()
        self.has_thinned = False
        self._numel = numel
        self._min_steps = min_steps
        self._least_seconds = 0.0 if is_simulated else _LEAST_SECONDS
        self._jitter = 0.0 if is_simulated else _JITTER
        self._least_bits = max(least_bits(min_steps, max_steps), 8 * _LEAST_BYTES / max(numel, 1))
        self._steps: deque[float] = deque(maxlen=_REMEMBERED)
        self._bit_times: deque[float] = deque(maxlen=_REMEMBERED)
        self._fixed: deque[float] = deque(maxlen=_REMEMBERED)
        self._bit_time = 0.0

    @property
    def probe_bytes(self) -> int:
        """Of a first timing. Without one, the first round could take hundreds of steps."""
        return min(int(_PROBED_SHARE * DENSE_BITS * self._numel / 8) + 1, _MOST_PROBED)

    @property
    def reading(self) -> Reading:
        """This rank's."""
        measured = (self._steps.copy(), self._bit_times, self._fixed)
        return Reading(*(statistics.median_low(each) if each else 0.0 for each in measured))

    def note_step(self, seconds: float) -> None:
        """The worker has taken a step, and not waited for an average in that time."""
        self._steps.append(seconds)

    def timer_for(self, count: int) -> WireTimer:
        """For a sum of so many weights in the present form, or with 0 for the probe."""
        return WireTimer(least_bytes=self.form.bits * count / 8 / 4, jitter=self._jitter)

    def note_wire(self, timer: WireTimer) -> None:
        """A sum or a probe has ended."""
        if timer.byte_time is not None:
            self._bit_times.append(timer.byte_time * self._numel / 8)

    def note_round(self, seconds: float) -> None:
        """A round in the present form has ended."""
        # A stall in the one sum that was timed didn't hold up all of them. A round of signs bounds
        # nothing, since it is short on any link if few weights move.
        if self._bit_times and not self.form.density:
            self._bit_times[-1] = min(self._bit_times[-1], seconds / self.form.bits)
        self._fixed.append(max(seconds - self.form.bits * self._bit_time, 0.0))

    def choose(self, readings: Collection[Reading]) -> RoundForm:
        """The next round's form, given all ranks' readings."""
        # The fastest rank drifts furthest in a round, and the slowest link holds up all.
        step = min((each.step for each in readings if each.step), default=0.0)
        self._bit_time = max(each.bit_time for each in readings)
        fixed = min(each.fixed for each in readings)
        last, self.form = self.form, RoundForm()
        if not (step and self._bit_time):
            return self.form
        seconds = max(wire_seconds(self._min_steps * step, fixed), self._least_seconds)
        bits = seconds / self._bit_time
        if last.density:
            bits = min(bits, _GROWTH * last.bits) if last.bits < MOST_SIGN_BITS else bits / _RETURN
        bits = max(bits, self._least_bits)
        if bits < SIGNS_BELOW:
            bits = min(bits, MOST_SIGN_BITS)
            latency = fixed / (last.num_groups + 1)  # the news take one too
            num_groups = max(num_messages(bits * self._bit_time, latency), LEAST_GROUPS)
            self.form = RoundForm(bits, density_of(bits), num_groups)
            self.has_thinned = True
        return self.form
