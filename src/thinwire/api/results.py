"""What the Python functions return: a verdict, a table and a chart."""

from __future__ import annotations

import contextlib
import csv
import io
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console, RenderableType

from thinwire._base.outputs import check_output, write_output
from thinwire._base.tables import cell_text
from thinwire.extras import needs
from thinwire.report import render
from thinwire.report.figures import curves_svg
from thinwire.report.pages import fill
from thinwire.report.summary import curves_csv, summary_csv

if TYPE_CHECKING:
    from pandas import DataFrame


_TEXT_COLUMNS = ("label", "method", "run")


@dataclass(frozen=True)
class Figure:
    """A chart as SVG text. A notebook shows it."""

    svg: str

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write it to a file whose name ends in .svg."""
        check_output("save", Path(path), "figure", ".svg")
        write_output("save", Path(path), "figure", self.svg)

    def __repr__(self) -> str:
        return "<Figure: .save('name.svg') writes it>"

    def _repr_html_(self) -> str:
        return fill("notebook_figure.html", svg=self.svg)


class AbstractResult(ABC):
    """Prints as the command does.

    Attributes:
        verdict: the recommendation, in one sentence.
        best: the label of the recommended method; None if there is none.
        rows: a dict for each method, in seconds, bytes and joules; None for what is missing.
    """

    verdict: str
    best: str | None
    rows: list[dict[str, Any]]
    _text: str

    def to_frame(self) -> DataFrame:
        """`rows` as a pandas DataFrame, indexed by label."""
        return _frame(self.rows).set_index("label")

    @abstractmethod
    def plot(self) -> Figure:
        """The chart that explains the verdict."""

    def __repr__(self) -> str:
        return self._text


class RunResult(AbstractResult):
    """The runs of a run folder, as `compare` and `simulate` return them.

    Args:
        folder: any run folder. Its report is written again.
        target: what the runs are timed to; None is the recorded one.

    Attributes:
        report: the path of the HTML page.
        record: everything that the runs logged.
    """

    def __init__(self, folder: str | os.PathLike[str], target: str | float | None = None):
        console = _recording()
        found = render(folder, target=target, console=console)
        self.folder, self.report = found.record.folder.absolute(), found.files[0].absolute()
        self.record, self._comparison = found.record, found.comparison
        chosen = found.comparison.chosen
        self.verdict, self.best = found.verdict, None if chosen is None else chosen.label
        self.rows = _rows(summary_csv(found.comparison))
        self._text, self._html = console.export_text().strip(), self.report.read_text("utf-8")

    def evaluations(self) -> DataFrame:
        """Every test of every run as a pandas DataFrame: step, time, accuracy, loss."""
        return _frame(_rows(curves_csv(self.record, with_training=False)))

    def plot(self, metric: str | None = None, x: str = "time") -> Figure:
        """A learning curve for each method.

        Args:
            metric: "accuracy", "test_loss" or "loss" (training). Default: the target's. Runs
                that logged none of them get a timeline of who computed, sent and waited.
            x: "time", "steps" or "bytes".
        """
        return Figure(curves_svg(self.record, self._comparison.target, metric, x))

    def _repr_html_(self) -> str:
        return fill("notebook_run.html", verdict=self.verdict, page=self._html, text=self._text)


class PlanResult(AbstractResult):
    """The predictions of `plan`."""

    def __init__(
        self,
        *,
        verdict: str,
        best: str | None,
        rows: list[dict[str, Any]],
        report: RenderableType,
        draw: Callable[[], str],
    ):
        self.verdict, self.best, self.rows, self._draw = verdict, best, rows, draw
        console = _recording()
        console.print(report, crop=False)
        self._text = console.export_text(clear=False).strip()
        self._html = console.export_html(inline_styles=True, code_format="<pre>{code}</pre>")

    def plot(self) -> Figure:
        """Who computes, sends and waits in a few steps of the best methods."""
        return Figure(self._draw())

    def _repr_html_(self) -> str:
        return self._html


def _recording() -> Console:
    return Console(file=io.StringIO(), width=120, record=True, force_jupyter=False)


def _rows(text: str) -> list[dict[str, Any]]:
    return [
        {key: (cell_text if key in _TEXT_COLUMNS else _value)(cell) for key, cell in row.items()}
        for row in csv.DictReader(io.StringIO(text))
    ]


def _value(cell: str) -> float | str | None:
    for kind in (int, float):
        with contextlib.suppress(ValueError):
            return kind(cell)
    return cell or None


def _frame(rows: list[dict[str, Any]]) -> DataFrame:
    with needs("pandas", "a DataFrame"):
        from pandas import DataFrame
    return DataFrame(rows)
