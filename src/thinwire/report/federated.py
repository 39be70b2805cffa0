"""The report of a federated run: scores beside the baselines, by client and by class."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import msgspec
from rich.console import Console
from rich.text import Text

from thinwire.report import svg
from thinwire.report.charts import Axis, Chart, chart_pair, percent
from thinwire.report.curves import Curve
from thinwire.report.html import record_page
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import Clients, Scores
from thinwire.report.scores import (
    ON_ANSWERS,
    answers_table,
    doubts,
    ends,
    result,
    share,
    yardstick,
)
from thinwire.report.table import Cell, Table, plain
from thinwire.units import format_count, format_size, format_time

_PRINTED_ROWS, _PAGE_ROWS, _PAGE_CLASSES = 10, 100, 24
_MATRIX_CLASSES = 12
_BY_CLASS = {"mIoU": ("IoU", "pixels"), "mAP": ("AP", "boxes"), "mean AUC": ("AUC", "images")}

_AXES = {
    "steps": ("round", "step", format_count),
    "time": ("virtual time", "time", format_time),
    "bytes": ("bytes up and down", "sent", format_size),
}


def _cell(score: float | None, interval: tuple[float, float] | None, page: bool = True) -> Cell:
    """A score with its interval: below it on a page, and behind it on a terminal."""
    if page or not interval:
        return Cell(share(score), note=ends(interval))
    return Cell(f"{share(score)} ({ends(interval)})")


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

    @cached_property
    def _scores(self) -> Scores | None:
        """The federation's. An early record names no metric there, and counts no images."""
        run = self.record.runs[0]
        if run.scores is None or run.end is None:
            return None
        images = run.scores.images or sum(run.scores.tested.values())
        return msgspec.structs.replace(run.scores, metric=self.clients.metric, images=images)

    def _sentences(self) -> tuple[str, str]:
        """The result, and what it should be held against."""
        run, scores = self.record.runs[0], self._scores
        if scores is None:
            label = run.start.label
            return f"{label} stopped after round {len(run.steps)}; its command resumes it.", ""
        names = {"central": "central training reaches", "alone": "a client alone averages"}
        others = [
            f"{text} {share(self._score(k))}" for k, text in names.items() if self._finished(k)
        ]
        baselines = f"{', and '.join(others).capitalize()}." if others else ""
        context = " ".join(filter(None, (yardstick(scores), baselines)))
        return f"{run.start.label} reaches {result(scores)}.", context

    def verdict(self) -> str:
        """The result beside its baselines, and what it would hide."""
        return " ".join(filter(None, (*self._sentences(), *self._doubts())))

    def _doubts(self) -> list[str]:
        scores = self._scores
        if scores is None:
            return self.clients.warnings
        found, central = doubts(scores), self._score("central")
        low, high = scores.intervals.get(scores.metric, (1, 0))
        if central is not None and low <= central <= high:
            found.append("The difference from central training is within the interval.")
        return [*found, *self.clients.warnings]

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
            if scores.intervals:
                runs[-1] |= {"test images": scores.images, "intervals": scores.intervals}
            if scores.answers:
                runs[-1] |= {"answers": scores.answers}
            if kind == "federated" and scores.constant_scores:
                runs[-1] |= {"constant answer": scores.constant_scores}
            for i, (name, row) in enumerate(clients.items()):
                if kind == "federated":
                    tested = scores.tested.get(name, 0)
                    row |= {"tested": tested, "rounds": end.commits[i], "up": end.sent[i]}
                row[kind] = scores.by_client.get(name, row.get(kind))
            for name, row in classes.items() if kind != "alone" else ():
                row[kind] = scores.by_class.get(name)
        return {"runs": runs, "clients": list(clients.values()), "classes": list(classes.values())}

    def _runs_table(self, page: bool) -> Table:
        """Baselines send nothing, and their virtual time would count only the head's steps."""
        metric, first = self.clients.metric, self._scores
        names = sorted(first.overall if first else (), key=lambda name: name != metric)
        table = Table("run", *names, "virtual time", "up", "down")
        for run in self.record.runs:
            if (scores := run.scores) is None or (end := run.end) is None:
                continue
            cells = [
                _cell(scores.overall.get(name), scores.intervals.get(name), page) for name in names
            ]
            costs = format_time(end.time), format_size(sum(end.sent)), format_size(end.server_sent)
            own = run.start.method == "federated"
            label = Cell(run.start.label, mark="chosen" * own)
            table.add_row(label, *cells, *(costs if own else [""] * 3))
        if first and first.constant_scores:
            constant = (share(first.constant_scores.get(name)) for name in names)
            table.add_row(f"always {first.constant_answer}", *constant, *[""] * 3)
        return table

    def _answers(self, kind: str) -> Table | None:
        scores = next((run.scores for run in self._finished(kind)), None)
        if not (scores and scores.answers):
            return None
        table = answers_table(scores.answers)
        table.caption = ON_ANSWERS if kind == "federated" and len(scores.answers) > 1 else None
        return table

    def _clients_table(self, most: int) -> Table:
        rows = self.summary()["clients"]
        titles = {"images": "training images", "tested": "test images"}
        formats: dict[str, Any] = {"client": str, "up": format_size}
        formats |= dict.fromkeys(("images", "tested", "rounds"), "{:,}".format)
        cells = [[formats.get(key, share)(x) for key, x in row.items()] for row in rows[:most]]
        more = f"summary.json has the other {len(rows) - most} clients." if rows[most:] else None
        return Table(*(titles.get(key, key) for key in rows[0]), rows=cells, caption=more)

    def _classes_table(self) -> Table | None:
        """The weakest classes come first."""
        if (own := self._scores) is None:
            return None
        metric, unit = _BY_CLASS.get(self.clients.metric, ("recall", "images"))
        runs = [("federated", own), *(("central", r.scores) for r in self._finished("central"))]
        table = Table("class", f"test {unit}", *(f"{metric}, {kind}" for kind, _ in runs))
        names = sorted(self.clients.classes, key=lambda name: own.by_class.get(name, 2))
        total = sum(own.class_counts.values())
        for name in names[:_PAGE_ROWS]:
            count = own.class_counts.get(name)
            counted = "–" if count is None else f"{count:,}"
            table.add_row(
                name,
                share(count / total) if count and unit == "pixels" else counted,
                *(_cell(s.by_class.get(name), s.class_intervals.get(name)) for _, s in runs if s),
            )
        if names[_PAGE_ROWS:]:
            table.caption = f"summary.json has the other {len(names) - _PAGE_ROWS} classes."
        return table

    def _confusion(self) -> Table | None:
        """The whole matrix for a few classes, and else the most frequent errors."""
        if not (self._scores and self._scores.confusion):
            return None
        names, totals = self.clients.classes, self._scores.class_counts
        counts = {(names[true], names[said]): n for true, said, n in self._scores.confusion}
        if len(names) > _MATRIX_CLASSES:
            errors = sorted((p for p in counts if p[0] != p[1]), key=lambda pair: -counts[pair])
            rows = [(f"{a} → {b}", f"{counts[a, b]} of {totals[a]}") for a, b in errors[:12]]
            return Table("most frequent errors", "images", rows=rows) if rows else None
        table = Table("true class", *names, css="summary confusion")
        for true in names:
            row = (counts.get((true, said), 0) for said in names)
            table.add_row(true, *(Cell(str(n), shade=n / (totals[true] or 1)) for n in row))
        return table

    def _notes(self) -> list[str]:
        return [f"{r.start.label}: {note.text}" for r in self.record.runs for note in r.notes]

    def print(self, console: Console) -> None:
        """The verdict, the runs and the first clients."""
        console.print(Text(plain(f"\n{self.verdict()}\n", console), style="bold"))
        if self._scores:
            console.print(Text("Scores on all test images:"), self._runs_table(page=False), Text())
        if answers := self._answers("federated"):
            console.print(answers, Text())
        if answers := self._answers("personalized"):
            console.print(Text("The personalized models' answers:"), answers, Text())
        title = f"Each model's {self.clients.metric} on each client's test images:"
        console.print(Text(title), self._clients_table(_PRINTED_ROWS), Text())
        for note in self._notes():
            console.print(Text(plain(note, console), style="yellow"))

    def _charts(self) -> Iterator[tuple[tuple[str, str], list[Chart]]]:
        runs = [run for run in self.record.runs if run.evals and run.start.method != "alone"]
        styles, alone = {self.clients.run: 4, "central": 0}, self._score("alone")
        for key, (title, field, words) in _AXES.items() if runs else ():
            curves = [
                Curve.through(run.start.label, ((getattr(e, field), e.accuracy) for e in run.evals))
                for run in runs[: None if key == "steps" else 1]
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
        """The page. It has no pictures, and no names of files or patients."""
        headline, context = self._sentences()
        central = {run.start.label: svg.swatch(0) for run in self._finished("central")}
        return record_page(
            "federated.html",
            self.record,
            verdict=headline,
            context=context,
            clients=self.clients,
            tables={
                "runs": self._scores and self._runs_table(page=True),
                "clients": self._clients_table(_PAGE_ROWS),
                "answers": self._answers("federated"),
                "personalized": self._answers("personalized"),
                "classes": self._classes_table(),
                "confusion": self._confusion(),
            },
            split=self._split(),
            notes=[*self._doubts(), *self._notes()],
            axes={key: title for key, (title, _, _) in _AXES.items()},
            panels=dict(self._charts()),
            swatches={self.clients.run: svg.swatch(4)} | central,
            alone=len(self._finished("alone")),
        )
