"""What each worker did: its steps, what servers took from it and how stale that was, waiting."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from html import escape
from typing import Any

from rich.console import Console
from rich.table import Table

from thinwire._base.columns import WrappingTable
from thinwire.cluster.balance import dominant, imbalance_warnings
from thinwire.report.reader import Record, RunRecord
from thinwire.report.record import waits_of
from thinwire.report.table import plain
from thinwire.report.topology import cluster_of
from thinwire.report.words import percent_words, size_words
from thinwire.units import format_count

__all__ = [
    "WorkerRow",
    "lone_workers",
    "unfelt_speeds",
    "worker_rows",
    "workers_json",
    "workers_section",
    "workers_tables",
]

_MOST_ROWS = 12
_ALIKE = 1.1
"""Steps of the busiest worker over those of the laziest, up to which a terminal needs no table."""

_SLOW, _FELT = 0.67, 0.02
"""A cluster whose slowest machine is slower than that, but where computing takes no more of the
time, has slow machines that nobody can see."""


@dataclass(frozen=True, kw_only=True)
class WorkerRow:
    """One worker in one run; None where nothing is known of it.

    Args:
        worker: its rank.
        node: of the cluster.
        steps: batches that it trained on.
        commits: tensors that servers got from it.
        staleness: models that a server had given out since this worker's, mean over its commits.
        stalest: the most of them.
        waiting: share of its time, 0..1.
        sent: bytes.
    """

    worker: int
    node: str
    steps: int
    commits: int | None
    staleness: float | None
    stalest: int | None
    waiting: float | None
    sent: int | None


def worker_rows(run: RunRecord) -> list[WorkerRow]:
    """A row for each worker of a run that ended well; none where it isn't recorded."""
    end = run.end
    if end is None or run.status != "ok" or len(end.own_steps) != len(run.start.nodes):
        return []
    waits = [waited / whole if whole else None for waited, whole in waits_of(end)]

    def of(values: Sequence[Any], rank: int) -> Any:
        return values[rank] if rank < len(values) else None

    return [
        WorkerRow(
            worker=rank,
            node=run.start.nodes[rank],
            steps=steps,
            commits=of(end.commits, rank),
            staleness=of(end.staleness, rank),
            stalest=of(end.stalest, rank),
            waiting=of(waits, rank),
            sent=of(end.sent, rank),
        )
        for rank, steps in enumerate(end.own_steps)
    ]


def _first_runs(record: Record) -> list[tuple[RunRecord, list[WorkerRow]]]:
    """Of each method with several workers the first seed that tells of them."""
    found = []
    for label in record.labels:
        rows = ((run, worker_rows(run)) for run in record.of(label))
        first = next(((run, each) for run, each in rows if len(each) > 1), None)
        if first is not None:
            found.append(first)
    return found


def lone_workers(record: Record) -> list[str]:
    """A sentence for each method in which one machine did nearly all steps, and one if it has
    nearly all the cluster's speed."""
    told = []
    for run, rows in _first_runs(record):
        if found := dominant([row.steps for row in rows]):
            rank, share = found
            told.append(
                f"One machine does nearly all the work: with {run.start.label}, {rows[rank].node} "
                f"(worker {rank}) did {percent_words(share)} of all steps."
            )
    cluster = cluster_of(record.header.cluster)
    if cluster and any(r.start.mode == "virtual" and len(r.start.nodes) > 1 for r in record.runs):
        rates = [node.rate * (node.speed.mean if node.speed else 1.0) for node in cluster.nodes]
        told += imbalance_warnings(cluster, rates)
    return told


def unfelt_speeds(record: Record) -> list[str]:
    """That slow machines don't show, where computing is next to nothing of a step."""
    cluster = cluster_of(record.header.cluster)
    if cluster is None or min(cluster.relative_speeds()) > _SLOW:
        return []
    ends = [run.end for run in record.runs if run.end is not None and len(run.start.nodes) > 1]
    whole = sum(sum(phases.values()) for end in ends for phases in end.phases)
    computed = sum(phases.get("compute", 0.0) for end in ends for phases in end.phases)
    if not whole or computed > _FELT * whole:
        return []
    return [
        "The slow machines of this cluster don't show: computing is "
        f"{percent_words(computed / whole)} of the time, the rest is the network. A larger model "
        "or --set train.batch makes them matter."
    ]


_TITLES = ("worker", "steps", "commits", "staleness", "waiting", "sent")


def _cells(row: WorkerRow) -> list[str]:
    stale = "–"
    if row.staleness is not None:
        stale = f"{row.staleness:.1f} (most {row.stalest})"
    return [
        f"{row.worker} {row.node}",
        format_count(row.steps),
        "–" if row.commits is None else format_count(row.commits),
        stale,
        percent_words(row.waiting),
        size_words(row.sent),
    ]


def _columns(rows: Sequence[WorkerRow]) -> list[int]:
    """Those that say something: without a server nothing is committed."""
    served = any(row.commits is not None for row in rows)
    return [i for i, title in enumerate(_TITLES) if served or title not in ("commits", "staleness")]


def workers_tables(record: Record, console: Console) -> list[tuple[str, Table]]:
    """Title and table for each method with a server, and for a single one whose workers didn't all
    do the same."""
    tables = []
    for run, rows in _first_runs(record):
        steps = [row.steps for row in rows]
        alike = len(record.labels) > 1 or max(steps) <= _ALIKE * min(steps)
        if alike and rows[0].commits is None:
            continue
        more = len(rows) - _MOST_ROWS
        table = WrappingTable()
        table.caption = f"and {more} more in the page" if more > 0 else None
        columns = _columns(rows)
        for i in columns:
            table.add_column(_TITLES[i], justify="right" if i else "left")
        for row in rows[:_MOST_ROWS]:
            cells = _cells(row)
            table.add_row(*(plain(cells[i], console) for i in columns))
        title = plain(f"{run.start.label}, seed {run.start.seed}, by worker", console)
        tables.append((title, table))
    return tables


def workers_section(record: Record) -> str:
    """A table for each method, of its first seed; empty if nothing was recorded."""
    found = _first_runs(record)
    if not found:
        return ""
    parts = []
    for run, rows in found:
        columns = _columns(rows)
        head = "".join(f'<th scope="col">{_TITLES[i]}</th>' for i in columns)
        body = "".join(
            f'<tr><th scope="row">{escape(cells[0])}</th>'
            + "".join(
                f'<td data-title="{_TITLES[i]}"><span>{escape(cells[i])}</span></td>'
                for i in columns[1:]
            )
            + "</tr>"
            for cells in map(_cells, rows)
        )
        shown = " open" if rows[0].commits is not None else ""
        parts.append(
            f"<details{shown}><summary>{escape(run.start.label)}, seed {run.start.seed}</summary>"
            f'<div class="scroll"><table class="summary"><thead><tr>{head}</tr></thead>'
            f"<tbody>{body}</tbody></table></div></details>"
        )
    return (
        '<section class="workers"><h2>By worker</h2>'
        '<p class="soft">Steps: batches that a worker trained on. '
        "Commits: gradients or models that a server got from it. Staleness: how many other models "
        "the server had given out since this worker’s, on average and at most.</p>"
        f"{''.join(parts)}</section>"
    )


def workers_json(record: Record) -> list[dict[str, Any]]:
    """The rows of every run, for other programs."""
    return [
        {"label": run.start.label, "seed": run.start.seed, **asdict(row)}
        for run in record.runs
        for row in worker_rows(run)
    ]
