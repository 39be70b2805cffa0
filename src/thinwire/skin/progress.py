"""The progress of training's stages."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from thinwire._base import printing

Progress = Callable[[str, int, int], object]
"""Called with a stage's name, the items done, and their total."""


def silent(stage: str, done: int, total: int) -> None:
    """A `Progress` that shows nothing."""


@contextmanager
def shown() -> Iterator[Progress]:
    """Bars on a terminal; in a log, a line per stage and every 15 seconds."""
    from rich import progress as rich

    console, tasks, told = printing.progress(), {}, {}
    columns = *rich.Progress.get_default_columns(), rich.MofNCompleteColumn()
    bars = rich.Progress(*columns, console=console, redirect_stdout=False)

    def show(stage: str, done: int, total: int) -> None:
        if os.environ.get("LOCAL_RANK", "0") != "0":
            return
        if console.is_terminal:
            if stage not in tasks:
                tasks[stage] = bars.add_task(stage, total=total)
                bars.start()
            bars.update(tasks[stage], completed=done)
        elif done == total or time.monotonic() - told.setdefault(stage, time.monotonic()) > 15:
            told[stage] = time.monotonic()
            console.print(f"{stage}: {done:,} of {total:,}")

    try:
        yield show
    finally:
        if tasks:
            bars.stop()
