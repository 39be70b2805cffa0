"""Chooses the form of a rank's rounds under `continuous`, by what the ranks have measured.

Each rank has its own `Reading` in the news of every round, and chooses by the newest of all ranks.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol

from thinwire._base.thin_rounds import (
    DENSE_BITS,
    RoundForm,
    choose_form,
    header_bits,
    thrifty_bits,
    waiting_bits,
)
from thinwire.methods.continuous._transfers import Transfer

_REMEMBERED = 5
"""Measurements. Of the steps their median counts, and of the rounds the second longest, so that an
evaluation or a stall changes nothing."""

_LEAST_SECONDS, _JITTER = 0.04, 0.005
"""On the real wire, a round's bytes get at least the first, and each timing loses the second. A
busy processor, or Python's turns between threads, would otherwise pass for a narrow link."""

_WIDEST_SPACING, _CALM_STEPS = 8, 16
"""A round costs a few milliseconds of Python, whatever it carries. So steps that are shorter than
`_LEAST_SECONDS` share one, up to so many. Each further step needs so many calm ones beforehand: a
later merge bears only a lower learning rate, and the gap must have time to show that."""

_PROBED_SHARE, _MOST_PROBED = 1 / 16, 1 << 19
"""The first timing sends this share of a dense round, and at most so many bytes."""


class Limits(Protocol):
    """The settings of `Continuous` that bound a round."""

    @property
    def max_steps(self) -> int: ...
    @property
    def min_steps(self) -> int: ...
    @property
    def signs(self) -> bool: ...


class Reading(NamedTuple):
    """What one rank has measured, in seconds. Each is 0 while it is unknown.

    Attributes:
        step: one of its steps.
        bit_time: a round on the wire, for each bit that it carries of every weight.
    """

    step: float = 0.0
    bit_time: float = 0.0


class Steering:
    """One rank's measurements, and its choice.

    Args:
        numel: the weights of the model.
        settings: those of the method.
        is_simulated: whether times are exact.

    Attributes:
        settings: as given. They may be replaced.
        form: that of the last offer.
        readings: the newest of each living rank.
        latency: the seconds of a round without bytes.
    """

    def __init__(self, numel: int, settings: Limits, is_simulated: bool):
        self.settings = settings
        self.form = RoundForm()
        self.readings: Mapping[int, Reading] = {}
        self.latency = 0.0
        self._numel = max(numel, 1)
        self._least_seconds = 0.0 if is_simulated else _LEAST_SECONDS
        self._jitter = 0.0 if is_simulated else _JITTER
        self._steps: deque[float] = deque(maxlen=_REMEMBERED)
        self._bit_times: deque[float] = deque(maxlen=_REMEMBERED)

    @property
    def probe_bytes(self) -> int:
        """Of a first timing. Without one, the first round could take hundreds of steps."""
        return min(int(_PROBED_SHARE * DENSE_BITS * self._numel / 8) + 1, _MOST_PROBED)

    @property
    def reading(self) -> Reading:
        """This rank's."""
        steps, bit_times = self._steps.copy(), sorted(self._bit_times.copy())
        # A shaper lets some rounds through at once, and a round that is too long costs most.
        bit_time = bit_times[-2 if len(bit_times) > 2 else -1] if bit_times else 0.0
        return Reading(statistics.median_low(steps) if steps else 0.0, bit_time)

    @property
    def step_times(self) -> list[float]:
        """Those of the ranks that have one."""
        return [each.step for each in self.readings.values() if each.step] or [0.0]

    @property
    def _bit_time(self) -> float:
        """The slowest link holds up all."""
        return max((each.bit_time for each in self.readings.values()), default=0.0)

    @property
    def waiting_bits(self) -> float:
        """Those with which a wait begins. All ranks have the same readings, and so this figure."""
        return waiting_bits(max(self.step_times), self._bit_time)

    @property
    def round_seconds(self) -> float:
        """The time of a round in the present form."""
        return self.latency + self.form.bits * self._bit_time

    def note_step(self, seconds: float) -> None:
        """The worker has taken a step, and not waited for another rank in that time."""
        self._steps.append(seconds)

    def transfer(self, is_paced: bool, held_until: Callable[[], float]) -> Transfer:
        """For a round in the present form."""
        least_bytes = min(self.form.bits * self._numel / 8 / 4, self.probe_bytes)
        pace = is_paced * self._bit_time * 8 / self._numel
        return Transfer(least_bytes, self._jitter, pace, held_until)

    def note_wire(self, transfer: Transfer) -> None:
        """A round or a probe has ended."""
        if transfer.byte_time is not None:
            self._bit_times.append(transfer.byte_time * self._numel / 8)

    def spacing(self, step: float, calm_steps: float) -> int:
        """The steps from one offer to the next.

        Args:
            step: the seconds from one step of the ranks to the next, or 0.
            calm_steps: the steps since a round has last mattered to the loss; see `Gap`.
        """
        wanted = self._least_seconds / step if step else 0
        allowed = min(1 + calm_steps / _CALM_STEPS, _WIDEST_SPACING, self.settings.max_steps / 4)
        return max(int(min(wanted, allowed)), self.settings.min_steps)

    def choose(
        self,
        step: float,
        is_waiting: bool = False,
        has_soared: bool = False,
        is_thrifty: bool = False,
        spacing: int = 1,
        is_calm: bool = False,
        thin_bits: float = 0.0,
    ) -> RoundForm:
        """The form of the next offer.

        Args:
            step: the seconds from one step of the ranks to the next.
            is_waiting: whether each step waits for its own round.
            has_soared: see `waiting_bits`.
            is_thrifty: whether more bytes would slow the steps, and hardly lower the loss.
            spacing: the steps from one offer to the next.
            is_calm: see `choose_form`.
            thin_bits: see `Gap`.
        """
        least = max(waiting_bits(step, self._bit_time, has_soared), thin_bits)
        self.form = choose_form(
            step=step,
            latency=self.latency,
            bit_time=self._bit_time,
            headers=header_bits(self._numel, len(self.readings)),
            min_steps=max(spacing, self.settings.min_steps),
            max_steps=self.settings.max_steps,
            least=least if is_waiting else 0.0,
            most=thrifty_bits(step, self._numel) if is_thrifty else math.inf,
            is_calm=is_calm,
            may_thin=self.settings.signs,
            least_seconds=self._least_seconds,
            last=self.form,
        )
        return self.form
