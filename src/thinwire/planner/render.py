"""A plan on the terminal."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from thinwire._base.columns import WrappingTable
from thinwire.planner._words import percent, ratio_text
from thinwire.planner.advise import Plan
from thinwire.planner.predict import Prediction
from thinwire.planner.scale import Scaled
from thinwire.units import format_count, format_size, format_time

__all__ = ["brief", "plan_report", "plan_table", "plan_title", "scale_table", "three"]


def plan_table(plan: Plan) -> Table:
    """The methods as a table: a row each, the chosen one marked.

    Times and bytes are per step of one batch; "exposed" is communication that nothing hides.
    """
    table = WrappingTable()
    table.add_column("method", no_wrap=True)
    for name in ("samples/s", "step", "exposed", "bytes/step", "vs DDP", "vs one"):
        table.add_column(name, justify="right", no_wrap=True)
    best = max(p.samples_per_second for p in plan.predictions)
    instead = plan.proposal is not None and plan.proposal.instead
    for p in plan.predictions:
        chosen = p.method == plan.choice and not instead
        table.add_row(
            Text(f"{'›' if chosen else ' '} {_short(p)}", style="bold" if chosen else ""),
            three(p.samples_per_second) + ("*" if p.samples_per_second == best else " "),
            brief(p.step_time),
            percent(p.exposed_share) if p.communication else "–",
            format_size(p.bytes_per_step),
            ratio_text(p.speedup_ddp),
            ratio_text(p.speedup_alone),
        )
    return table


def plan_title(plan: Plan) -> str:
    """What is trained, and where."""
    job = plan.workload
    return (
        f"{job.name} ({format_count(job.num_params)} parameters), batch {job.batch} per worker, "
        f"on {plan.cluster}"
    )


def plan_report(plan: Plan) -> RenderableType:
    """Everything a plan says: verdict, table, reasons, proposals, warnings, assumptions."""
    better = plan.proposal
    parts: list[RenderableType] = [Text(plan.verdict, style="bold"), Text()]
    parts.append(Text(plan_title(plan)))
    parts += [plan_table(plan), Text(_LEGEND, style="dim")]
    epochs = [
        f"{p.method} {format_time(p.epoch_time)}"
        for p in plan.predictions
        if p.epoch_time is not None
    ]
    for heading, lines in (
        ("An epoch", [", ".join(epochs)] if epochs else ()),
        ("Why", plan.why),
        ("Better", [better.text] if better and not better.instead else ()),
        ("Beware", plan.warnings),
        ("Assumed", plan.assumptions),
    ):
        if lines:
            parts += [Text(), Text(heading, style="bold"), *(Text(f"- {x}") for x in lines)]
    return Group(*parts)


_LEGEND = (
    "› recommended: the simplest within 10 % of the most samples/s (*). Step and bytes are per "
    "batch and worker. Exposed: the share of a step spent communicating and not computing (ddp: "
    "with the best possible overlap)."
)


def _short(p: Prediction) -> str:
    return p.label.replace(", density ", " ").replace(" (fastest node)", "")


def brief(seconds: float) -> str:
    """A time that is short enough for a column."""
    text = format_time(seconds).replace(" h", "h")
    return text.replace(" min", "m").replace(" s", "s") if " min" in text else text


def three(value: float) -> str:
    """Three significant digits, without an exponent."""
    digits = 2 if value < 10 else 1 if value < 100 else 0
    return f"{value:,.{digits}f}"


def scale_table(results: Sequence[Scaled], title: str) -> Table:
    """Efficiency and step time by number of workers and method, the best of each row marked.

    Args:
        results: of `scale`.
        title: above the table.
    """
    methods = list(dict.fromkeys(each.method for each in results))
    texts = {
        (each.size, each.method): f"{brief(each.step_time)} {percent(each.efficiency):>5}"
        for each in results
    }
    # Two spaces between columns, or one where minutes would not fit 80 columns.
    wide = len("workers") + len(methods) * (2 + max(map(len, texts.values())))
    table = WrappingTable(gap=2 if wide <= 80 else 1)
    table.title = f"{title}: step time and efficiency"
    table.add_column("workers", justify="right", no_wrap=True)
    for method in methods:
        table.add_column(method, justify="right", no_wrap=True)
    for size in dict.fromkeys(each.size for each in results):
        row = [each for each in results if each.size == size]
        best = max(row, key=lambda each: each.efficiency).method
        cells = [
            Text(texts[size, method], style="bold green" if method == best else "")
            for method in methods
        ]
        table.add_row(f"{size:,}", *cells)
    table.caption = (
        "Efficiency: samples per second over what the machines would do with nothing to exchange. "
        "Samples are not accuracy: all but ddp change the updates."
    )
    return table
