"""Faults for tests and drills, injected where a message is posted or a step begins.

A `FaultPlan` is a list of small rules. Both wires ask it the same two questions, so a fault that
was rehearsed on the virtual cluster can be repeated on the real one.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

from thinwire.wire.base import Tag


class InjectedCrash(BaseException):
    """Ends a program without a goodbye. Not an `Exception`, so that no program catches it."""


class Fault(ABC):
    """One rule. Times are seconds on the comm's clock."""

    @abstractmethod
    def delay(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float | None:
        """Seconds by which this message is held back; None loses it; 0 leaves it alone."""

    def crashes(self, rank: int, step: int) -> bool:
        """Whether `rank` dies as it begins `step`."""
        return False


@dataclass(frozen=True, kw_only=True)
class Crash(Fault):
    """End an endpoint without a goodbye as it begins a step.

    Args:
        rank: the endpoint.
        step: the first step it does not do.
    """

    rank: int
    step: int

    def delay(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float | None:
        """See `Fault`: messages are left alone."""
        return 0.0

    def crashes(self, rank: int, step: int) -> bool:
        """See `Fault`."""
        return rank == self.rank and step == self.step


class FaultPlan:
    """The rules of a run, asked in order; delays add up, one loss is enough."""

    def __init__(self, faults: Sequence[Fault] = ()):
        self.faults = tuple(faults)

    def on_post(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float | None:
        """Seconds by which the message is held back, or None if it is lost."""
        total = 0.0
        for fault in self.faults:
            delay = fault.delay(src, dst, tag, nbytes, now)
            if delay is None:
                return None
            total += delay
        return total

    def on_step(self, rank: int, step: int) -> None:
        """Raises `InjectedCrash` when `rank` is to die as it begins `step`."""
        for fault in self.faults:
            if fault.crashes(rank, step):
                raise InjectedCrash(f"rank {rank} crashed at step {step}, as planned")
