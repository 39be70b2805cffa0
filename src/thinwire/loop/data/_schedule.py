"""What a framework's trainer knows of its training before the first step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """The data and the length of a training on this rank.

    Args:
        loader: The training data, as the framework has prepared them.
        passes: The batches of one step.
        steps: The steps of the whole training, or 0 if they are unknown.
        fixed_steps: Whether the script gives that number, and not a number of epochs.
    """

    loader: Any
    passes: int
    steps: int
    fixed_steps: bool


schedule_watchers: list[Callable[[Schedule], None]] = []
"""They are called on all ranks together, and may block."""


def tell_schedule(schedule: Schedule) -> None:
    """A trainer's method has begun. All ranks call. May block."""
    for watcher in schedule_watchers:
        watcher(schedule)
