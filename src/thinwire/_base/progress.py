"""The progress bars of all commands."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from thinwire._base import printing

if TYPE_CHECKING:
    from rich.console import Console

_INTERVAL = 10.0
"""Seconds between the lines in a log."""

Progress = Callable[[str, int, int], object]
"""Called with a stage's name, the items done, and their total."""


def silent(stage: str, done: int, total: int) -> None:
    """A `Progress` that shows nothing."""


@contextmanager
def shown(
    console: Console | None = None, *, transient: bool = False
) -> Iterator[Callable[..., None]]:
    """A `Progress` with a bar for each stage. It takes a remark as a fourth argument.

    Without a terminal, it prints a line at each stage's end, and every ten seconds.

    Args:
        console: The console that also prints meanwhile. The default is the error stream.
        transient: Whether to leave nothing behind, neither bars nor lines.
    """
    from rich import progress as rich

    console = console or printing.progress()
    bars = rich.Progress(
        rich.TextColumn("{task.description}", markup=False),
        rich.BarColumn(),
        rich.MofNCompleteColumn(),
        rich.TimeRemainingColumn(elapsed_when_finished=True),
        rich.TextColumn("{task.fields[remark]}", markup=False),
        console=console,
        transient=transient,
        redirect_stdout=sys.stdout.isatty(),  # results that are piped must stay in their pipe
        speed_estimate_period=3600,  # a round can take minutes
    )
    stages: dict[str, rich.TaskID] = {}
    printed = time.monotonic()

    def show(stage: str, done: int, total: int, remark: str = "") -> None:
        nonlocal printed
        if os.environ.get("LOCAL_RANK", "0") != "0":
            return
        if console.is_terminal:
            if stage not in stages:
                stages[stage] = bars.add_task(printing.printable(stage), total=total, remark=remark)
                bars.start()
            bars.update(stages[stage], completed=done, total=total, remark=remark)
        elif not transient and (done == total or time.monotonic() > printed + _INTERVAL):
            console.print(f"{stage}: {done:,} of {total:,} {remark}".rstrip())
            printed = time.monotonic()

    try:
        yield show
    finally:
        if stages:
            bars.stop()
