"""The report of a federated run: scores beside the baselines, by client and by class."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from rich.console import Console
from rich.text import Text

from thinwire.report import svg
from thinwire.report.charts import Axis, Chart, chart_pair, percent
from thinwire.report.curves import Curve
from thinwire.report.html import record_page
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import Clients
from thinwire.report.table import Cell, Table, plain
from thinwire.units import format_count, format_size, format_time

_PRINTED_ROWS, _PAGE_ROWS, _PAGE_CLASSES = 10, 100, 24

_AXES = {
    "steps": ("round", "step", format_count),
    "time": ("virtual time", "time", format_time),
    "bytes": ("bytes up and down", "sent", format_size),
}


def _percent(score: float | None) -> str:
    return "–" if score is None else f"{100 * score:.1f} %"


@dataclass(frozen=True)
class FederatedReport:
    """A record whose first run is a federation of these clients; the others are baselines."""

    record: Record
    clients: Clients

    def _finished(self, kind: str) -> list[RunRecord]:
        return [run for run in self.record.runs if run.start.method == kind and run.end]

    def _score(self, kind: str) -> float | None:
        scores = [run.evals[-1].accuracy for run in self._finished(kind)]
        return statistics.fmean(scores) if scores else None

    def verdict(self) -> str:
        """The result in two sentences."""
        run = self.record.runs[0]
        if run.end is None:
            return (
                f"{run.start.label} stopped after round {len(run.steps)}; its command resumes it."
            )
        names = {"central": "central training reaches", "alone": "a client alone averages"}
        others = [
            f"{text} {_percent(self._score(k))}" for k, text in names.items() if self._finished(k)
        ]
        return (
            f"{run.start.label} reaches {_percent(self._score('federated'))} {self.clients.metric} "
            f"in {format_time(run.end.time)} of virtual time."
            + (f" {', and '.join(others).capitalize()}." if others else "")
        )

    def summary(self) -> dict[str, list[dict[str, Any]]]:
        """The rows of the tables, as plain numbers."""
        runs: list[dict[str, Any]] = []
        clients: dict[str, dict[str, Any]] = {
            name: {"client": name, "images": size} for name, size in self.clients.sizes.items()
        }
        classes: dict[str, dict[str, Any]] = {c: {"class": c} for c in self.clients.classes}
        for run in self.record.runs:
            kind, scores, end = run.start.method, run.scores, run.end
            if scores is None or end is None:
                continue
            costs = {"time": end.time, "up": sum(end.sent), "down": end.server_sent}
            runs.append({"run": run.start.label, **scores.overall, **costs})
            for i, (name, row) in enumerate(clients.items()):
                if kind == "federated":
                    tested = scores.tested.get(name, 0)
                    row |= {"tested": tested, "rounds": end.commits[i], "up": end.sent[i]}
                row[kind] = scores.by_client.get(name, row.get(kind))
            for name, row in classes.items() if kind != "alone" else ():
                row[kind] = scores.by_class.get(name)
        return {"runs": runs, "clients": list(clients.values()), "classes": list(classes.values())}

    def _tables(self, most: int) -> dict[str, Table]:
        formats: dict[str, Any] = {"time": format_time, "up": format_size, "down": format_size}
        formats |= dict.fromkeys(("run", "client", "class", "images", "tested", "rounds"), str)
        tables = {}
        for name, rows in self.summary().items():
            shown = rows if name == "runs" else rows[:most]
            cells = [[formats.get(key, _percent)(x) for key, x in row.items()] for row in shown]
            more = len(rows) - len(shown)
            caption = f"summary.json has the other {more} {name}." if more else None
            if rows:
                tables[name] = Table(*rows[0], rows=cells, caption=caption)
        return tables

    def _notes(self) -> list[str]:
        return [f"{r.start.label}: {note.text}" for r in self.record.runs for note in r.notes]

    def print(self, console: Console) -> None:
        """The verdict, the runs and the first clients."""
        tables = self._tables(_PRINTED_ROWS)
        console.print(Text(plain(f"\n{self.verdict()}\n", console), style="bold"))
        for name, images in (("runs", "all"), ("clients", "each client's")):
            if name in tables:
                console.print(Text(f"Scores on {images} test images:"), tables[name], Text())
        for note in self._notes():
            console.print(Text(plain(note, console), style="yellow"))

    def _charts(self) -> Iterator[tuple[tuple[str, str], list[Chart]]]:
        runs = [run for run in self.record.runs if run.evals and run.start.method != "alone"]
        styles, alone = {self.clients.run: 4, "central": 0}, self._score("alone")
        for key, (title, field, words) in _AXES.items() if runs else ():
            curves = [
                Curve.through(run.start.label, ((getattr(e, field), e.accuracy) for e in run.evals))
                for run in runs[: 1 if key == "bytes" else None]
            ]
            top = min(1.0, 1.1 * max(alone or 0.01, *(max(curve.mean) for curve in curves)))
            x, y = Axis.along(curves, title, words), Axis(high=top, words=percent)
            if key == "steps":
                x = replace(x, numbers=range(0, int(x.high) + 1, max(1, int(x.high) // 5)))
            options = dict(name=f"score by {title}", target=alone)
            yield ("accuracy", key), chart_pair(curves, styles, x, y, (380, 320), **options)

    def _split(self) -> Table:
        clients = self.clients
        most = max(map(max, clients.counts)) or 1
        table = Table("", *clients.classes[:_PAGE_CLASSES], css="split")
        for name, counts in zip(clients.sizes, clients.counts[:_PAGE_ROWS], strict=False):
            cells = (Cell(str(n or ""), shade=n / most) for n in counts[:_PAGE_CLASSES])
            table.add_row(name, *cells)
        if len(clients.sizes) > _PAGE_ROWS or len(clients.classes) > _PAGE_CLASSES:
            shown = f"{_PAGE_ROWS} clients and {_PAGE_CLASSES} classes"
            table.caption = f"At most {shown} are shown; record.jsonl has all."
        return table

    def html(self) -> str:
        """The page; it embeds the pictures in the run's folder `predictions`."""
        pictures = sorted((self.record.folder / "predictions").glob("[0-9][0-9].jpg"))
        central = {run.start.label: svg.swatch(0) for run in self._finished("central")}
        return record_page(
            "federated.html",
            self.record,
            verdict=self.verdict(),
            clients=self.clients,
            tables=self._tables(_PAGE_ROWS),
            split=self._split(),
            notes=self._notes(),
            axes={key: title for key, (title, _, _) in _AXES.items()},
            panels=dict(self._charts()),
            swatches={self.clients.run: svg.swatch(4)} | central,
            alone=len(self._finished("alone")),
            pictures=[path.read_bytes() for path in pictures],
        )
