"""Rules for a `FaultPlan` that hold messages back or lose them."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from thinwire.errors import InputError
from thinwire.seeds import seed_for
from thinwire.wire.base import ANY, Tag
from thinwire.wire.faults import Fault


def _matches(wanted: int, rank: int) -> bool:
    return wanted in (ANY, rank)


def _check_window(start: float, end: float) -> None:
    if not 0 <= start < end:
        raise InputError(f"fault from {start} to {end} s: 0 <= start < end is needed")


@dataclass(frozen=True, kw_only=True)
class Delay(Fault):
    """Hold messages back.

    Args:
        seconds: at least 0.
        src: sender, or ANY.
        dst: receiver, or ANY.
        start: first second at which the rule holds.
        end: the second from which it no longer holds.
    """

    seconds: float
    src: int = ANY
    dst: int = ANY
    start: float = 0.0
    end: float = math.inf

    def __post_init__(self) -> None:
        if not self.seconds >= 0:
            raise InputError(f"delay seconds = {self.seconds}: at least 0 is needed")
        _check_window(self.start, self.end)

    def delay(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float | None:
        """See `Fault`."""
        hit = _matches(self.src, src) and _matches(self.dst, dst) and self.start <= now < self.end
        return self.seconds if hit else 0.0


@dataclass(frozen=True, kw_only=True)
class Drop(Fault):
    """Lose messages with a probability, repeatably: the n-th message of a pair has its own draw.

    Args:
        probability: 0..1.
        src: sender, or ANY.
        dst: receiver, or ANY.
        seed: of the draws.
    """

    probability: float
    src: int = ANY
    dst: int = ANY
    seed: int = 0

    def __post_init__(self) -> None:
        if not 0 <= self.probability <= 1:
            raise InputError(f"drop probability = {self.probability}: 0..1 is needed")

    def delay(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float | None:
        """See `Fault`. The draw depends on the message and the time, not on a counter."""
        if not (_matches(self.src, src) and _matches(self.dst, dst)):
            return 0.0
        seed = seed_for(self.seed, "drop", src, dst, repr(tag), nbytes, repr(now))
        return None if np.random.default_rng(seed).random() < self.probability else 0.0


@dataclass(frozen=True, kw_only=True)
class Partition(Fault):
    """Lose every message between a group of endpoints and the rest, for a while.

    Args:
        group: endpoints on one side.
        start: first second of the cut.
        end: the second at which it is mended.
    """

    group: tuple[int, ...]
    start: float = 0.0
    end: float = math.inf

    def __post_init__(self) -> None:
        _check_window(self.start, self.end)

    def delay(self, src: int, dst: int, tag: Tag, nbytes: int, now: float) -> float | None:
        """See `Fault`."""
        apart = (src in self.group) != (dst in self.group)
        return None if apart and self.start <= now < self.end else 0.0
