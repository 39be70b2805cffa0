"""Whether sharing the rest of an evaluation saves time, and with which joiners."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from thinwire.share._errors import UndividableError
from thinwire.share._evaluation.timetable import Lane, count_batches
from thinwire.units import format_size, format_time

Key = TypeVar("Key")

_SAFETY = 2.0
"""The factor by which the expected saving must exceed the expected costs, which are rough."""

_COPYING = 1e9
"""The bytes per second at which the first host copies, sends and receives a batch's tensors."""

_TIMED = 8
"""The last batches by which a host's pace is judged."""


class Pace:
    """A host's seconds for a batch. The first one may have compiled, so it counts only alone."""

    def __init__(self) -> None:
        self.count = 0
        self._times: deque[float] = deque(maxlen=_TIMED)

    def note(self, seconds: float) -> None:
        """Note a batch's time."""
        if self.count == 1:
            self._times.clear()
        self.count += 1
        self._times.append(max(seconds, 1e-9))

    @property
    def seconds(self) -> float:
        """The mean, since a queue of batches takes their sum. 0 before the first."""
        return statistics.fmean(self._times or [0.0])


class Upkeep:
    """The first host's time for sharing, beside computing and loading.

    Attributes:
        seconds: All of it so far, with the waits for joiners.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._by_batch: dict[int, float] = {}

    def add(self, seconds: float, position: int) -> None:
        """Count some time at the batch of this index."""
        self.seconds += seconds
        self._by_batch[position] = self._by_batch.get(position, 0.0) + seconds
        self._by_batch.pop(position - _TIMED, None)

    @property
    def per_batch(self) -> float:
        """The usual time for a batch. 0 while sending the weights may still be most of it."""
        return statistics.median(self._by_batch.values()) if len(self._by_batch) >= _TIMED else 0.0


@dataclass(frozen=True, kw_only=True)
class Candidate(Generic[Key]):
    """A joiner that could take part.

    Attributes:
        pace: Its seconds of computing for a batch.
        rate: Its link's bytes per second.
        is_wanted: False if it is busy, or has failed in the last evaluations.
        follows: Whether the training sends it rounded changes. Exact weights for anybody end that
            chain, so it then needs them too.
        has_own_stream: Whether its weights come through shared memory, beside that chain.
    """

    key: Key
    pace: float
    rate: float
    is_wanted: bool = True
    follows: bool = False
    has_own_stream: bool = False


@dataclass(frozen=True, kw_only=True)
class Costs:
    """What the rest of an evaluation takes. Times are the first host's seconds.

    Attributes:
        count: The batches that are left.
        pace: The time of one of the first host's batches.
        joint_pace: The same for all hosts that take part already, together.
        batch_size: The bytes of a batch's inputs, and `output_size` those of its output.
        weights_size: The bytes that bring a joiner's weights up to date.
        setup: The time to read the model and to send the weights.
        upkeep: The time that sharing adds to each batch, beside copying it.
        is_forced: Whether the user has fixed the hosts' shares, so that only the link counts.
    """

    count: int
    pace: float
    joint_pace: float
    batch_size: int
    output_size: int
    weights_size: int
    setup: float
    upkeep: float
    is_forced: bool = False

    def choose(self, candidates: Sequence[Candidate[Key]]) -> dict[Key, float]:
        """The joiners to invite, each with the seconds until it has the weights.

        Raises:
            UndividableError: The link is what keeps all of them out.
        """
        chosen: dict[Key, float] = {}
        obstacle = None
        pace = self.joint_pace
        sending = 0.0  # all joiners' weights may leave by one link
        wanted = [candidate for candidate in candidates if candidate.is_wanted]
        for candidate in sorted(wanted, key=lambda x: (-x.rate, x.pace)):
            ready = sending + self.weights_size / candidate.rate
            transfer = max(self.batch_size, self.output_size) / candidate.rate
            own = max(candidate.pace, transfer)
            count = count_batches(Lane(ready + own, own), pace, self.count)
            if transfer > self.pace:
                obstacle = _too_large(self.batch_size, self.output_size, transfer, self.pace)
            elif count:
                chosen[candidate.key] = sending = ready
                pace *= 1 - count / self.count
            elif count_batches(Lane(own, own), pace, self.count) > 2:
                obstacle = self._too_heavy(ready)
        ends_chain = any(x.key in chosen and not x.has_own_stream for x in candidates)
        for candidate in candidates if ends_chain else ():
            if candidate.follows and candidate.key not in chosen:
                chosen[candidate.key] = sending = sending + self.weights_size / candidate.rate
                if sending > pace * self.count:  # the next training step would wait for them
                    raise self._too_heavy(sending)
        if obstacle and not chosen and len(wanted) == len(candidates):
            raise obstacle
        return chosen if self.is_forced or self._pays(pace) else {}

    def _pays(self, pace: float) -> bool:
        saved = (self.joint_pace - pace) * self.count
        copying = saved / self.pace * (self.batch_size + self.output_size) / _COPYING
        return saved > _SAFETY * (self.setup + self.count * self.upkeep + copying)

    def _too_heavy(self, seconds: float) -> UndividableError:
        return UndividableError(
            f"sending the exact weights takes {format_time(seconds)}, and its batches "
            f"{format_time(self.pace * self.count)}"
        )


def refuse_large(batch_size: int, output_size: int, rate: float, pace: float) -> None:
    """Raise an UndividableError if a batch takes longer to send at this rate than to compute."""
    transfer = max(batch_size, output_size) / min(rate, _COPYING)
    if transfer > pace:
        raise _too_large(batch_size, output_size, transfer, pace)


def _too_large(batch_size: int, output_size: int, transfer: float, pace: float) -> UndividableError:
    size = format_size(max(batch_size, output_size))
    times = f"takes {format_time(transfer)} ({size}), and computing the batch {format_time(pace)}"
    if batch_size > output_size:
        return UndividableError(f"sending a batch's inputs {times}")
    return UndividableError(
        f"sending a batch's output {times}",
        "The Trainer's `preprocess_logits_for_metrics` can reduce the logits",
    )
