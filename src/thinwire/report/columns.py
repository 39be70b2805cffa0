"""The comparison as tables: its columns, once for terminal, page and CSV file; and its phases."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from rich.console import Console
from rich.text import Text

from thinwire._base.phases import PHASES
from thinwire.report.compare import Comparison, MethodSummary, Spread
from thinwire.report.table import Cell, Table
from thinwire.report.words import (
    energy_words,
    loss_words,
    percent_words,
    ratio_words,
    size_words,
    time_words,
)


@dataclass(frozen=True, kw_only=True)
class Column:
    """One column.

    Args:
        key: its name in files.
        title: short, for the terminal.
        heading: in full, for the page.
        meaning: what explains it.
        over_seeds: what `meaning` continues with, where a method has several runs.
        value: a number to compare rows by, None where there is none.
        cell: what is shown.
        largest: whether the best is the largest.
        ranked: whether a best is marked at all.
    """

    key: str
    title: str
    heading: str
    meaning: str
    over_seeds: str = ""
    value: Callable[[MethodSummary], float | None]
    cell: Callable[[MethodSummary], Cell]
    largest: bool = False
    ranked: bool = True


def _accuracy_cell(spread: Spread | None) -> Cell:
    if spread is None:
        return Cell("–")
    text = f"{spread.mean * 100:.1f}"
    return Cell(text, note=f"± {spread.deviation * 100:.1f}" if spread.count > 1 else "")


def _range(low: str, high: str) -> str:
    """Two texts as a range, the unit once where it is the same; empty where they are equal."""
    number, _, unit = low.partition(" ")
    if low == high:
        return ""
    return f"{number}–{high}" if unit == high.partition(" ")[2] and unit else f"{low}–{high}"


def _time_cell(row: MethodSummary) -> Cell:
    if row.time is not None and not row.kept:
        return Cell("not kept", note=time_words(row.time.median), mark="miss")
    if row.time is not None:
        spread = _range(time_words(row.time.low), time_words(row.time.high))
        return Cell(time_words(row.time.median), note=spread)
    if not row.times:
        return Cell("–")
    if row.failed == row.seeds:
        return Cell("failed", mark="miss")
    return Cell(f"{row.hits} of {len(row.times)} seeds" if row.hits else "missed", mark="miss")


def _speedup_column(base: str, explained: str) -> Column:
    def cell(row: MethodSummary) -> Cell:
        spread = row.speedup.get(base)
        if spread is None or not row.kept:
            return Cell("–")
        told = _range(ratio_words(spread.low), ratio_words(spread.high))
        return Cell(ratio_words(spread.median), note=told)

    return Column(
        key=f"speedup_{base}",
        title=f"vs {base}",
        heading=f"speed-up over {base}",
        meaning=f"median time of {base} ({explained}) over the method's",
        over_seeds="; range over the seeds",
        value=lambda row: _median(row.speedup.get(base)),
        cell=cell,
        largest=True,
    )


def _energy_cell(row: MethodSummary) -> Cell:
    mark = "~" if row.energy_source == "estimated" else ""
    return Cell(mark + energy_words(_mean(row.energy)))


def _loss_cell(row: MethodSummary) -> Cell:
    has_noise = row.final_loss is not None and 0 < row.loss_noise < math.inf
    return Cell(loss_words(_mean(row.final_loss)), f"± {row.loss_noise:.2g}" if has_noise else "")


def _mean(spread: Spread | None) -> float | None:
    return spread.mean if spread else None


def _median(spread: Spread | None) -> float | None:
    return spread.median if spread else None


FINAL_LOSS = Column(
    key="final_loss",
    title="final loss",
    heading="final loss",
    meaning="the last test loss, or without one the mean training loss of the last tenth, ± twice "
    "its standard error",
    over_seeds=", mean over the seeds",
    value=lambda row: _mean(row.final_loss),
    cell=_loss_cell,
)

COLUMNS = (
    Column(
        key="final_accuracy",
        title="final %",
        heading="final accuracy %",
        meaning="test accuracy at the end of training",
        over_seeds=", mean ± standard deviation over the seeds",
        value=lambda row: _mean(row.final),
        cell=lambda row: _accuracy_cell(row.final),
        largest=True,
    ),
    Column(
        key="best_accuracy",
        title="best %",
        heading="best accuracy %",
        meaning="the highest test accuracy at any evaluation",
        over_seeds=", mean ± standard deviation",
        value=lambda row: _mean(row.best),
        cell=lambda row: _accuracy_cell(row.best),
        largest=True,
    ),
    Column(
        key="time_to_target",
        title="to target",
        heading="time to target",
        meaning="time of the first evaluation that met the target (a loss is interpolated)",
        over_seeds=", median over the seeds; if some seeds missed it, the number that reached it",
        value=lambda row: _median(row.time),
        cell=_time_cell,
    ),
    _speedup_column("ddp", "PyTorch's DistributedDataParallel"),
    _speedup_column("ssgd", "DDP without overlap"),
    _speedup_column("alone", "the fastest machine by itself"),
    Column(
        key="bytes_per_step",
        title="sent/step",
        heading="sent per step",
        meaning="bytes sent per worker and step, as counted on the wire with headers; bytes sent "
        "by servers are shared out over the workers",
        value=lambda row: _mean(row.step_bytes) if row.num_workers > 1 else None,
        cell=lambda row: Cell(size_words(_mean(row.step_bytes))),
    ),
    Column(
        key="waiting",
        title="waiting",
        heading="time waiting",
        meaning="share of the workers' time in which their programs only waited",
        value=lambda row: _mean(row.waiting) if row.num_workers > 1 else None,
        cell=lambda row: Cell(percent_words(_mean(row.waiting))),
    ),
    Column(
        key="energy",
        title="energy",
        heading="energy",
        meaning="joules of all machines for the whole run; of a real run measured, unless marked "
        "~; marked ones and those of virtual runs come from the powers in the cluster description",
        value=lambda row: _mean(row.energy),
        cell=_energy_cell,
    ),
    Column(
        key="duration",
        title="run",
        heading="run time",
        meaning="time of the whole run on its own clock",
        value=lambda row: _mean(row.duration),
        cell=lambda row: Cell(time_words(_mean(row.duration))),
        ranked=False,  # a short run may be one that learnt little
    ),
    Column(
        key="wall",
        title="wall",
        heading="simulation took",
        meaning="real time that this computer took for one run",
        value=lambda row: _mean(row.wall),
        cell=lambda row: Cell(time_words(_mean(row.wall))),
        ranked=False,
    ),
)


def columns_of(comparison: Comparison) -> list[Column]:
    """The columns that say something here: no energy without joules, no ratio without its base."""

    def shown(column: Column) -> bool:
        if column.key == "wall" and comparison.mode == "real":
            return False
        base = column.key.removeprefix("speedup_")
        if base != column.key and len(comparison.rows) == 1:
            return False
        if base != column.key:
            return base in comparison.baselines and (base != "ssgd" or comparison.dense == "ssgd")
        return any(column.value(row) is not None for row in comparison.rows)

    columns = COLUMNS
    if comparison.by_loss:
        columns = (FINAL_LOSS, *(each for each in COLUMNS if each.key != "best_accuracy"))
    elif comparison.target is None:  # as in a script's single run
        columns = (FINAL_LOSS, *COLUMNS)
    if any(len(row.seeds) > 1 for row in comparison.rows):
        columns = [
            replace(column, meaning=column.meaning + column.over_seeds) for column in columns
        ]
    return [column for column in columns if shown(column)]


def best_rows(column: Column, comparison: Comparison) -> list[str]:
    """The labels with the best value of a column; those that are tied or look equal share it.

    Being cheap is no merit of a method that did not do the work: but for accuracy, only those that
    reached the target and kept it are looked at, if there is a target.
    """
    rows = [row for row in comparison.rows if not row.failed]
    if comparison.target is not None and not column.key.endswith(("accuracy", "loss")):
        rows = comparison.ranked
    values = {row.label: value for row in rows if (value := column.value(row)) is not None}
    if not column.ranked or len(values) < 2:
        return []
    if column.key.startswith(("time_to", "speedup")):
        return [row.label for row in comparison.leaders] if comparison.chosen else []
    if column.key == "final_loss" and any(row.loss_noise or row.may_flatter for row in rows):
        return _lowest_training_losses([row for row in rows if row.label in values], values)
    if column.key == "energy" and len({row.energy_source for row in rows if row.energy}) > 1:
        return []  # an estimate doesn't beat a measurement
    best = (max if column.largest else min)(values.values())
    texts = {label: column.cell(comparison.row(label)).text for label in values}
    shown = {texts[label] for label, value in values.items() if value == best}
    return [label for label in values if texts[label] in shown]


def _lowest_training_losses(rows: list[MethodSummary], losses: dict[str, float]) -> list[str]:
    """Those within the noise of the lowest, if some other is not. Local steps earn no mark."""
    lowest = min(rows, key=lambda row: losses[row.label])
    near = [
        row
        for row in rows
        if losses[row.label] - losses[lowest.label] <= math.hypot(row.loss_noise, lowest.loss_noise)
    ]
    return [row.label for row in near if not row.may_flatter] if len(near) < len(rows) else []


def recommended(comparison: Comparison) -> MethodSummary | None:
    """The row to mark: the chosen one, if there was a choice."""
    return comparison.chosen if len(comparison.rows) > 1 else None


def comparison_table(comparison: Comparison, console: Console) -> Table:
    """The table for a terminal: as many columns as it has room for, dropped by importance.

    The best value of a column is bold green and marked "*", so that the mark survives a pipe.
    """
    (titles, *rows), _ = _fitting(comparison, console)
    return Table(*map(str, titles), rows=rows)


def page_table(comparison: Comparison) -> Table:
    """The table with all its columns, for the page."""
    columns = columns_of(comparison)
    best = [(column, best_rows(column, comparison)) for column in columns]
    table = Table("method", *(Cell(column.heading, hint=column.meaning) for column in columns))
    for row in comparison.rows:
        marks = ("recommended", "chosen") if row is recommended(comparison) else ("", "")
        cells = (
            replace(column.cell(row), mark="best") if row.label in labels else column.cell(row)
            for column, labels in best
        )
        table.add_row(Cell(row.label, *marks), *cells)
    return table


def columns_left_out(comparison: Comparison, console: Console) -> list[str]:
    """Titles of the columns for which the terminal is too narrow."""
    return _fitting(comparison, console)[1]


def _fitting(comparison: Comparison, console: Console) -> tuple[list[list[Text]], list[str]]:
    """The cells that a terminal has room for, and the titles of the columns that it hasn't."""
    columns, left_out = columns_of(comparison), []
    grid = _grid(columns, comparison, ranges=True)
    if _width(grid) > console.width:
        grid = _grid(columns, comparison, ranges=False)
    for key in ("final_accuracy", *_DROP_FIRST) if comparison.by_loss else _DROP_FIRST:
        if _width(grid) <= console.width:
            break
        left_out += [column.title for column in columns if column.key == key]
        columns = [column for column in columns if column.key != key]
        grid = _grid(columns, comparison, ranges=False)
    return grid, left_out


_DROP_FIRST = (
    "wall",
    "duration",
    "best_accuracy",
    "energy",
    "waiting",
    "speedup_ssgd",
    "speedup_ddp",
    "bytes_per_step",
    "speedup_alone",
)


def _grid(columns: list[Column], comparison: Comparison, ranges: bool) -> list[list[Text]]:
    best = {column.key: best_rows(column, comparison) for column in columns}
    marked = recommended(comparison)
    indent = "  " if marked else ""
    return [
        [Text(f"{indent}method"), *(Text(f"{column.title} ") for column in columns)],
        *(
            [
                Text(f"› {row.label}", style="bold") if row is marked else Text(indent + row.label),
                *(_text(column, row, row.label in best[column.key], ranges) for column in columns),
            ]
            for row in comparison.rows
        ),
    ]


def _width(grid: list[list[Text]]) -> int:
    widths = [max(cell.cell_len for cell in cells) for cells in zip(*grid, strict=True)]
    return sum(widths) + 2 * (len(widths) - 1)


def _text(column: Column, row: MethodSummary, best: bool, ranges: bool) -> Text:
    cell = column.cell(row)
    text = cell.text
    if cell.note and (column.key.endswith("accuracy") or (ranges and column.key == "final_loss")):
        text = f"{text} {cell.note}"
    elif cell.note and ranges:
        text = f"{text} ({cell.note})"
    if best:
        return Text(f"{text}*", style="bold green")
    return Text(f"{text} ", style="yellow" if cell.mark else "")


def recorded_phases(
    comparison: Comparison,
) -> tuple[list[tuple[MethodSummary, float]], dict[str, str]]:
    """The methods that recorded phases, with their step times; and those phases, explained."""
    steps = [(row, step) for row in comparison.rows if (step := sum(row.phases.values())) > 0]
    return steps, {k: v for k, v in PHASES.items() if any(row.phases.get(k) for row, _ in steps)}


def phases_table(comparison: Comparison) -> Table | None:
    """Each method's step time and each phase's share of it; None if none was recorded."""
    steps, names = recorded_phases(comparison)
    table = Table("method", "a step", *names)
    for row, step in steps:
        shares = (percent_words(row.phases.get(name, 0.0) / step) for name in names)
        table.add_row(row.label, time_words(step), *shares)
    return table if steps else None
