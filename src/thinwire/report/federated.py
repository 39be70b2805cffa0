"""The report of a federated run: scores beside the baselines, by client and by class."""

from __future__ import annotations

import base64
import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from thinwire.report.charts import Axis, line_chart
from thinwire.report.curves import Curve
from thinwire.report.html import settings_section, static_page
from thinwire.report.pictures import chosen_css, cluster_section, swatch, timelines_section
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import Clients
from thinwire.report.table import plain
from thinwire.units import format_count, format_size, format_time

__all__ = ["FederatedReport"]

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

    def _tables(self) -> dict[str, list[dict[str, str]]]:
        formats: dict[str, Any] = {"time": format_time, "up": format_size, "down": format_size}
        formats |= dict.fromkeys(("run", "client", "class", "images", "tested", "rounds"), str)
        return {
            name: [{key: formats.get(key, _percent)(x) for key, x in row.items()} for row in rows]
            for name, rows in self.summary().items()
        }

    def _notes(self) -> list[str]:
        return [f"{r.start.label}: {note.text}" for r in self.record.runs for note in r.notes]

    def print(self, console: Console) -> None:
        """The verdict, the runs and the first clients."""
        tables = self._tables()
        console.print(Text(plain(f"\n{self.verdict()}\n", console), style="bold"))
        shown = tables["clients"][:_PRINTED_ROWS]
        for title, rows in (
            ("all test images", tables["runs"]),
            ("each client's test images", shown),
        ):
            if rows:
                first, *rest = rows[0]
                columns = (Column(key, justify="right") for key in rest)
                table = Table(first, *columns, box=box.SIMPLE_HEAD, pad_edge=False)
                for row in rows:
                    table.add_row(*(Text(plain(cell, console)) for cell in row.values()))
                console.print(Text(f"Scores on {title}:"), table)
        if more := len(tables["clients"]) - len(shown):
            console.print(Text(f"summary.json has the other {more} clients."))
        for note in self._notes():
            console.print(Text(plain(note, console), style="yellow"))

    def _charts(self) -> Iterator[tuple[str, str, list[str]]]:
        runs = [run for run in self.record.runs if run.evals and run.start.method != "alone"]
        styles, alone = {self.clients.run: 4, "central": 0}, self._score("alone")
        for key, (title, field, words) in _AXES.items() if runs else ():
            curves = []
            for run in runs[: 1 if key == "bytes" else None]:
                x, y = zip(*((getattr(e, field), e.accuracy) for e in run.evals), strict=True)
                curves.append(Curve(label=run.start.label, x=x, mean=y, low=y, high=y, num_seeds=1))
            top = min(1.0, 1.1 * max(alone or 0.01, *(max(curve.mean) for curve in curves)))
            end = max(curve.x[-1] for curve in curves) or 1
            whole = range(0, end + 1, max(1, end // 5)) if key == "steps" else ()
            axes = (
                Axis(title=title, low=0, high=end, words=words, numbers=whole),
                Axis(title="", low=0, high=top, words=lambda value: f"{100 * value:g} %"),
            )
            options: dict[str, Any] = {
                "name": f"score by {title}",
                "target": alone,
                "crossings": {},
            }
            charts = [
                line_chart(curves, styles, *axes, width=width, height=height, **options).svg
                for width, height in ((1000, 380), (360, 320))
            ]
            yield key, title, charts

    def html(self) -> str:
        """The page; it embeds the pictures in the run's folder `predictions`."""
        import jinja2

        record = self.record
        pages = jinja2.Environment(loader=jinja2.PackageLoader("thinwire.report"), autoescape=True)
        pictures = sorted((record.folder / "predictions").glob("[0-9][0-9].jpg"))
        body = pages.get_template("federated.html").render(
            verdict=self.verdict(),
            settings=record.header.settings,
            clients=self.clients,
            tables=self._tables(),
            notes=self._notes(),
            charts=list(self._charts()),
            legend={self.clients.run: swatch(4)}
            | {run.start.label: swatch(0) for run in self._finished("central")},
            alone=len(self._finished("alone")),
            pictures=[base64.b64encode(path.read_bytes()).decode() for path in pictures],
            sections=[timelines_section(record), cluster_section(record), settings_section(record)],
            max_rows=_PAGE_ROWS,
            max_classes=_PAGE_CLASSES,
        )
        return static_page("federated training", body, chosen_css())
