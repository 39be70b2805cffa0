"""What each worker did: its steps, what servers took from it and how stale that was, waiting."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from thinwire.cluster.balance import dominant, imbalance_warnings
from thinwire.report.gantt import waiting_shares
from thinwire.report.reader import Record, RunRecord
from thinwire.report.table import Table
from thinwire.report.topology import cluster_of
from thinwire.report.words import percent_words, size_words
from thinwire.units import format_count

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
        share: of all samples, 0..1.
    """

    worker: int
    node: str
    steps: int
    commits: int | None
    staleness: float | None
    stalest: int | None
    waiting: float | None
    sent: int | None
    share: float | None = None


def worker_rows(run: RunRecord) -> list[WorkerRow]:
    """A row for each worker of a run that ended well; none where it isn't recorded."""
    end = run.end
    if end is None or run.status != "ok" or len(end.own_steps) != len(run.start.nodes):
        return []
    waits = waiting_shares(run)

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
            share=of(end.shares, rank),
        )
        for rank, steps in enumerate(end.own_steps)
    ]


def first_runs(record: Record) -> list[tuple[RunRecord, list[WorkerRow]]]:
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
    for run, rows in first_runs(record):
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


def worker_table(rows: Sequence[WorkerRow]) -> Table:
    """Commits and staleness are shown only for a method with a server."""
    served = any(row.commits is not None for row in rows)
    has_shares = any(row.share is not None for row in rows)
    work = ["steps", *["share of the samples"] * has_shares, *("commits", "staleness") * served]
    table = Table("worker", *work, "waiting", "sent")
    for row in rows:
        commits = "–" if row.commits is None else format_count(row.commits)
        stale = "–" if row.staleness is None else f"{row.staleness:.1f} (most {row.stalest})"
        share = [percent_words(row.share)] * has_shares
        cells = [format_count(row.steps), *share, *(commits, stale) * served]
        cells.append(percent_words(row.waiting))
        table.add_row(f"{row.worker} {row.node}", *cells, size_words(row.sent))
    return table


def workers_tables(record: Record) -> list[tuple[str, Table]]:
    """Title and table for each method with a server, and for a single one whose workers didn't all
    do the same."""
    tables = []
    for run, rows in first_runs(record):
        steps = [row.steps for row in rows]
        alike = len(record.labels) > 1 or max(steps) <= _ALIKE * min(steps)
        if alike and rows[0].commits is None:
            continue
        more = len(rows) - _MOST_ROWS
        table = worker_table(rows[:_MOST_ROWS])
        table.caption = f"and {more} more in the page" if more > 0 else None
        tables.append((f"{run.start.label}, seed {run.start.seed}, by worker", table))
    return tables


def workers_json(record: Record) -> list[dict[str, Any]]:
    """The rows of every run, for other programs."""
    return [
        {"label": run.start.label, "seed": run.start.seed, **asdict(row)}
        for run in record.runs
        for row in worker_rows(run)
    ]
