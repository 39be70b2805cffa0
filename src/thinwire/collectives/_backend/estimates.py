"""What a collective returns in the place of a lost rank.

The backend sees only numbers. It can't tell a total, to which a lost rank adds nothing, from a mean
that the script is going to divide by the world's size. So a collective that misses a rank fails,
unless it was called inside a block whose owner knows what the numbers mean.
"""

from __future__ import annotations

import contextlib
import pickle
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn, Protocol, TypeAlias, TypeVar

import torch

from thinwire.wire import _lost

Parts: TypeAlias = Sequence[torch.Tensor | None]
"""Every rank's flat tensor in a collective, with None for the lost ranks."""

GATHER = "GATHER"
"""Stands for a gather, beside the names of torch's `ReduceOp`."""

on_count: list[Callable[[], None]] = []
"""Called, by any thread, whenever a script sums a step's count without a lost rank."""


class StandIn(Protocol):
    """Knows what the numbers of a collective mean. The backend's thread calls it."""

    @property
    def is_agreed(self) -> bool:
        """Whether its answer depends only on the parts, and so is equal on all survivors."""
        ...

    def complete(self, parts: Parts, rank: int, op: str) -> list[torch.Tensor] | None:
        """All parts, or None if it doesn't know the missing ones. It also sees whole collectives.

        Args:
            parts: the ranks' tensors, which it must not change.
            rank: this process's place among them.
            op: the reduction's name, or `GATHER`.
        """
        ...


class Repeats:
    """Repeats the first rank's part for a lost rank.

    Attributes:
        ranks: those whose parts were missing so far, which is the same on all survivors.
        are_new: whether the last gather has missed a rank that the one before had.
    """

    is_agreed = True

    def __init__(self) -> None:
        self.ranks: set[int] = set()
        self.are_new = False

    def complete(self, parts: Parts, rank: int, op: str) -> list[torch.Tensor]:
        """See `StandIn`."""
        if lost := missing(parts):
            self.are_new = not self.ranks.issuperset(lost)
            self.ranks.update(lost)
        first = next(part for part in parts if part is not None)
        return [first if part is None else part for part in parts]


_blocks = threading.local()

_Kind = TypeVar("_Kind", bound=StandIn)


@contextlib.contextmanager
def standing_in(stand_in: _Kind) -> Iterator[_Kind]:
    """Within, this thread's collectives ask that object for a lost rank's part."""
    outer = current_stand_in()
    _blocks.stand_in = stand_in
    try:
        yield stand_in
    finally:
        _blocks.stand_in = outer


def repeating_for_lost() -> contextlib.AbstractContextManager[Repeats]:
    """Within, this thread's collectives repeat the first rank's part for a lost rank."""
    return standing_in(Repeats())


def current_stand_in() -> StandIn | None:
    """That of the innermost block that this thread is in."""
    return getattr(_blocks, "stand_in", None)


def gather_objects(gather: Callable[[], object]) -> None:
    """Call torch's `all_gather_object` so that a lost rank's object is the first rank's. Blocks."""
    while True:
        with repeating_for_lost() as repeats:
            try:
                gather()
                return
            except (pickle.UnpicklingError, EOFError):
                # A rank that is lost after the gather of the sizes may cut the repeated bytes
                # short. All survivors have the same bytes, so all of them try again.
                if not repeats.are_new:
                    raise


def missing(parts: Parts) -> list[int]:
    """The lost ranks of a collective."""
    return [rank for rank, part in enumerate(parts) if part is None]


def refuse(name: str, rank: int) -> NoReturn:
    """A collective can't do without a lost rank."""
    _lost.refuse(f"the script's {name}", rank)
