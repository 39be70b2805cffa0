"""The demo's times and losses, and the summary that it prints."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from thinwire.api._demo_run.setting import Setting
from thinwire.api.demo import SCRIPT
from thinwire.units import format_size

_NOTABLE = 1.05
"""Times that differ by less than this factor count as equal, since two runs differ by as much."""


class Point(msgspec.Struct, frozen=True):
    """The held-out loss after a step, at so many seconds from the training's beginning."""

    step: int
    time: float
    loss: float


class Step(msgspec.Struct, frozen=True):
    """The end of one of rank 0's steps, in seconds from the training's beginning."""

    time: float


class Losses(msgspec.Struct, frozen=True):
    """The file that the script writes. `evaluations` has the held-out losses."""

    num_weights: int
    steps: list[Step]
    evaluations: list[Point]


@dataclass(frozen=True, kw_only=True)
class Row:
    """One way to train.

    Args:
        label: Its name in the table.
        command: As a user would type it in the script's folder.
        measured: The held-out losses of the steps that it has taken.
        extrapolated: Those of the remaining steps, if it was stopped early.
        size: The bytes that have crossed the link, in both directions together.
    """

    label: str
    command: str
    measured: Sequence[Point]
    extrapolated: Sequence[Point] = ()
    size: int = 0

    @property
    def end(self) -> Point:
        """The time and the held-out loss after the last step."""
        return [*self.measured, *self.extrapolated][-1]

    @property
    def traffic(self) -> str:
        """The bytes on the link for each step that was taken."""
        if not self.size:
            return ""
        return f"{format_size(self.size / self.measured[-1].step)} a step"


def extrapolate(measured: Sequence[Point], alone: Sequence[Point]) -> list[Point]:
    """The rest of DDP's curve. DDP keeps its pace, and has the losses of one host.

    The pace counts from the first evaluation on, because the first steps take longer.
    """
    first = measured[0]
    last = measured[-1]
    step_seconds = (last.time - first.time) / (last.step - first.step)
    return [
        Point(point.step, last.time + step_seconds * (point.step - last.step), point.loss)
        for point in alone
        if point.step > last.step
    ]


@dataclass(frozen=True, kw_only=True)
class Demo:
    """All rows, what they were measured on, and the folder with the script and the report.

    `named` has the rows of `--method`, and `failed` the methods whose training has failed.
    """

    alone: Row
    ddp: Row
    default: Row
    named: Sequence[Row]
    failed: Sequence[str]
    setting: Setting
    folder: Path

    @property
    def rows(self) -> list[Row]:
        """In the order in which they ran."""
        return [self.alone, self.ddp, self.default, *self.named]

    @property
    def verdict(self) -> str:
        """The result in two sentences."""
        end = self.default.end
        gap = 100 * (end.loss / self.ddp.end.loss - 1)
        side = "above" if gap >= 0 else "below"
        return (
            f"thinwire was {_speed(end.time, self.ddp.end.time)} DDP, and "
            f"{_speed(end.time, self.alone.end.time)} one host. "
            f"Its held-out loss is {abs(gap):.1f} % {side} DDP's."
        )

    @property
    def notes(self) -> list[str]:
        """How the figures came about."""
        notes = ["The times include the evaluations, and leave out the start of the programs."]
        if self.ddp.extrapolated:
            last = self.ddp.measured[-1]
            alone = next(point for point in self.alone.measured if point.step == last.step)
            notes.append(
                f"DDP was stopped after {last.step} of {self.setting.num_steps} steps, and its "
                "time is extrapolated. Its loss is that of one host, which takes the same steps on "
                f"the same batches. At step {last.step}, DDP had {last.loss:.4f} and one host "
                f"{alone.loss:.4f}. `--method ddp` lets DDP train to the end."
            )
        for method in self.failed:
            notes.append(f"The training under {method} has failed, and so has no row.")
        return notes

    @property
    def summary(self) -> str:
        """The closing lines of the command."""
        width = max(len(row.label) for row in self.rows)
        table = [f"{'':<{width}}      time  held-out loss"]
        for row in self.rows:
            remark = "extrapolated; the loss is one host's" if row.extrapolated else ""
            figures = f"{row.end.time:8.1f} s  {row.end.loss:13.4f}"
            table.append(f"{row.label:<{width}}{figures}  {remark}".rstrip())
        return "\n".join(
            [
                *wrapped(self.notes),
                "",
                *table,
                "",
                *wrapped([self.verdict]),
                "",
                f"report: {self.folder / 'report.html'}",
                f"script: {self.folder / SCRIPT}",
                "For your own DDP script, put this in place of `torchrun`:",
                "  thinwire run --hosts 2 train.py   and its `join` line on the other PC",
                "`thinwire demo share` shows `share`, which is for a script for one GPU.",
            ]
        )


def wrapped(paragraphs: Sequence[str], bullet: str = "") -> list[str]:
    """The paragraphs in lines that fit a terminal."""
    wrapper = textwrap.TextWrapper(80, bullet, " " * len(bullet), break_on_hyphens=False)
    return [wrapper.fill(text) for text in paragraphs]


def _speed(seconds: float, other_seconds: float) -> str:
    if other_seconds >= _NOTABLE * seconds:
        return f"{other_seconds / seconds:.1f}× as fast as"
    if seconds >= _NOTABLE * other_seconds:
        return f"{seconds / other_seconds:.1f}× as slow as"
    return "about as fast as"
