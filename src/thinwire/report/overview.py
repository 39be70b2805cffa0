"""What a user asks first of a script's real run: its time, its speed-up, and who waited."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from thinwire.report.compare import MethodSummary
from thinwire.report.gantt import waiting_shares
from thinwire.report.reader import RunRecord
from thinwire.report.record import End
from thinwire.report.words import loss_words, percent_words, time_words
from thinwire.units import format_count

_FELT = 0.1
"""A rank that waits for less of its time than this has lost nothing worth a cause."""


class Figure(NamedTuple):
    """A large number with a title above it, and a remark below."""

    title: str
    value: str
    remark: str


class Bar(NamedTuple):
    """A time for the run's samples. Only the run's own is measured."""

    label: str
    seconds: float
    text: str
    is_measured: bool


@dataclass(frozen=True, kw_only=True)
class Overview:
    """The top of the page.

    Args:
        figures: the main numbers.
        bars: this run beside one host and DDP; none where the summary compares nothing.
        waiting: who waited for whom, as a sentence; empty for a single rank.
        ranks: each rank's name, and its seconds by phase.
    """

    figures: list[Figure]
    bars: list[Bar]
    waiting: str
    ranks: list[tuple[str, dict[str, float]]]


def overview(run: RunRecord, row: MethodSummary, metric: str) -> Overview | None:
    """That of a run with a summary. `metric` is the kind of the row's final loss."""
    end = run.end
    if end is None or not end.outcome:
        return None
    names = rank_names(run)
    waits = {
        name: share
        for name, share in zip(names, waiting_shares(run), strict=False)
        if share is not None
    }
    work = f"{format_count(end.steps)} steps"
    if end.samples:
        work += f", {format_count(end.samples)} samples"
    figures = [Figure("training time", time_words(end.training_time or end.time), work)]
    if end.speedup:
        bound = "≈" if run.start.method == "split" else "≤"
        over = f"over {end.fastest_host} alone"
        figures.append(Figure("speed-up", f"{bound} {end.speedup:.2f}×", over))
    if len(waits) > 1:
        name = max(waits, key=lambda name: waits[name])
        figures.append(Figure("most waiting", percent_words(waits[name]), f"of the time of {name}"))
    if row.final_loss is not None:
        remark = "the last evaluation" if metric == "test_loss" else "mean of the last tenth"
        title = "held-out loss" if metric == "test_loss" else "training loss"
        figures.append(Figure(title, loss_words(row.final_loss.mean), remark))
    return Overview(
        figures=figures,
        bars=_bars(end) if end.speedup and run.start.method != "split" else [],
        waiting=waiting_words(waits) if len(waits) > 1 else "",
        ranks=[(name, own) for name, own in zip(names, end.phases, strict=False) if own],
    )


def rank_names(run: RunRecord) -> list[str]:
    """Each rank by its host, or by its number where a host has several."""
    hosts = run.start.nodes
    if len(set(hosts)) == 1:
        return [f"rank {rank}" for rank in range(len(hosts))]
    return [x if hosts.count(x) == 1 else f"rank {rank} on {x}" for rank, x in enumerate(hosts)]


def _bars(end: End) -> list[Bar]:
    alone = f"at most {time_words(end.time_alone)}"
    bars = [
        Bar("this run", end.training_time, time_words(end.training_time), True),
        Bar(f"{end.fastest_host} alone", end.time_alone, alone, False),
    ]
    if end.time_ddp:
        bars.append(Bar("DDP", end.time_ddp, f"{time_words(end.time_ddp)} or more", False))
    return bars


def waiting_words(waits: dict[str, float]) -> str:
    """Who waited for whom, from each rank's share of waiting. What even the slowest rank waits, it
    waits for the link or for delays that take turns. The others' further waits are for that rank.

    >>> waiting_words({"desktop": 0.64, "laptop": 0.03})
    'desktop waited for 64 % of its time, mostly for laptop, which waited for only 3.0 %.'
    """
    slowest = min(waits, key=lambda name: waits[name])
    fastest = max(waits, key=lambda name: waits[name])
    least, most = waits[slowest], waits[fastest]
    if most < _FELT:
        return f"No rank waited for more than {percent_words(most)} of its time."
    if most > 2 * least:
        return (
            f"{fastest} waited for {percent_words(most)} of its time, mostly for {slowest}, which "
            f"waited for only {percent_words(least)}."
        )
    return (
        f"Every rank waited for {percent_words(least)} of its time or more, and {fastest} for "
        f"{percent_words(most)}. So they waited mostly for the link, or for each other in turn."
    )
