"""Plans, pilots, slack and scaling on the terminal."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from rich.console import Group, RenderableType
from rich.segment import Segment, Segments
from rich.text import Text

from thinwire.planner.explain import money, percent, ratio_text, whole_time
from thinwire.planner.pilot import Pilot
from thinwire.planner.predict import Prediction
from thinwire.planner.result import Plan
from thinwire.planner.scale import Scaled
from thinwire.report.table import Table
from thinwire.report.words import energy_words, size_words
from thinwire.units import format_count, format_energy, format_power, format_size, format_time

if TYPE_CHECKING:
    from thinwire.planner.coding import CodingPlan

_SHARE = "thinwire share train.py"
_ABOUT_SHARE = (
    "It needs no edit and keeps the script's batch and steps, so the figures above don't apply. "
    "After its first steps it says whether a second PC can help, before any has joined."
)


def plan_table(plan: Plan) -> Table:
    """A row for each method, the advised one marked; those of unknown cost in loss last."""
    aim, columns = plan.aim, _columns(plan)
    table = Table("simulated" if plan.simulated else "method", *columns, gap=1)
    for row in sorted(plan.ranked, key=lambda row: row.lossy and not (row.extra or row.named)):
        chosen, out = row is plan.chosen, not row.fits or aim.late(row) > 0
        mark = "✗" * out + "›" * chosen + "~" * (plan.simulated and not row.steps)
        name = row.short + (f" on {len(row.nodes)}" if row.without else "")
        cells = (cell(row) for cell in columns.values())
        table.add_row(f"{mark:1} {name}", *cells, style="bold" if chosen else "dim" * out)
    return table


def _columns(plan: Plan) -> dict[str, Callable[[Prediction], str]]:
    """Time, price and energy take the places of other columns, so that 80 characters do."""
    aim = plan.aim
    columns: dict[str, Callable[[Prediction], str]] = {"step": lambda r: brief(r.step_time)}
    if aim.samples:
        columns["takes"] = lambda r: brief(aim.duration(r))
    else:
        columns["samples/s"] = lambda r: format_count(r.samples_per_second)
    columns["vs one"] = lambda r: ratio_text(r.speedup_alone)
    columns["sent"] = lambda r: size_words(r.bytes_per_step or None)
    if aim.target == "energy":
        columns["J/sample"] = lambda r: energy_words(r.joules_per_sample)
    elif aim.target == "price" or plan.predictions[0].price_of(aim.samples) is not None:
        name = "price" if aim.samples else "price/M"
        columns[name] = lambda r: _cell(r.price_of(aim.samples or 10**6), money)
    else:
        columns["exposed"] = lambda r: percent(r.exposed_share) if r.communication else "–"
    columns["memory"] = lambda r: format_size(r.memory)
    columns["loss"] = lambda r: _loss(r) if r.lossy else "exact"
    return columns


def _loss(row: Prediction) -> str:
    return "?" if row.loss_increase is None else f"<{row.loss_increase:g}%"


def _legend(plan: Plan) -> Iterator[str]:
    aim, rows = plan.aim, plan.predictions
    if plan.best:
        yield "› advised."
    out = ["does not fit in memory"] * any(not row.fits for row in rows)
    if out := out + (
        [f"misses the deadline of {whole_time(aim.deadline)}"] if aim.deadline else []
    ):
        yield f"✗ {', or '.join(out)}."
    if any(row.label in plan.skipped for row in rows):
        yield "~ by formula."
    yield "Step and sent are per batch and worker."
    meanings = {
        "takes": f"Takes: for {format_count(aim.samples or 0)} samples.",
        "price": "Price: of these, in the cluster file's currency.",
        "price/M": "Price: of a million samples, in the cluster file's currency.",
        "exposed": "Exposed: communication that no computing hides.",
        "loss": "Loss: how far above DDP's it is expected to end, on the same samples; ? is "
        "unknown.",
    }
    yield from filter(None, map(meanings.get, _columns(plan)))
    yield from (f"On {len(row.nodes)}: without {row.without}." for row in rows if row.without)


def plan_report(plan: Plan, *more: RenderableType) -> RenderableType:
    """All that a plan says: the verdict first, and after `more` the line to paste."""
    better, row = plan.proposal, plan.chosen
    shown = filter(None, (*plan.predictions[:2], row))
    epochs = {r.label: f"{r.short} {format_time(r.epoch_time)}" for r in shown if r.epoch_time}
    sections = {
        "An epoch": [", ".join(epochs.values())] if epochs else (),
        "Why": plan.why,
        "Better": [better.text] if better and not better.instead else (),
        "Beware": plan.warnings,
        "Assumed": plan.assumptions,
        "How exact": plan.how_exact,
        "Not simulated": [f"{label}: {reason}" for label, reason in plan.skipped.items()],
    }
    parts = [Text(plan.verdict, "bold"), Text(), Text(plan.title), plan_table(plan)]
    parts += [Text(" ".join(_legend(plan)), "dim"), bullets(sections), *more]
    if row and len(plan.nodes) > 1 and not plan.split:
        parts += [Text("\nFor a script that is written for one PC:", "bold"), unbroken(_SHARE)]
        parts.append(Text(_ABOUT_SHARE))
    if plan.split:
        heading = "\nIn your script, in place of from_pretrained (docs/reference/split.md):"
        parts += [Text(heading, "bold"), unbroken(plan.line)]
    elif row and plan.line:
        rounds = ", which takes its steps from tw.rounds (docs/guides/own_loop.md)"
        how = rounds if _is_by_speed(plan, row) else ""
        parts += [Text(f"\nIn your script{how}:", "bold"), unbroken(plan.line)]
    elif row:
        parts.append(Text(f"\nRun your script unchanged, on {plan.fastest}.", "bold"))
    return Group(*parts)


def _is_by_speed(plan: Plan, row: Prediction) -> bool:
    """Whether the row's figures need faster machines to take more steps."""
    if row.method == "continuous" and "pace" not in row.settings:
        ddp = plan.predictions[1]
        return ddp.parts["the slowest node"] > 0.05 * ddp.compute
    return row.settings.get("pace") == "speed"


def bullets(sections: Mapping[str, Sequence[str]]) -> RenderableType:
    """Lists under their headings, without the empty ones."""
    parts = []
    for heading, lines in sections.items():
        if lines:
            parts += [Text(), Text(heading, "bold"), *(Text(f"- {line}") for line in lines)]
    return Group(*parts)


def unbroken(line: str) -> RenderableType:
    """A line to be copied, which is never wrapped. Print it with `crop=False`."""
    return Segments([Segment(line), Segment.line()])


def pilot_report(pilot: Pilot) -> RenderableType:
    """What a pilot adds to a plan: its rows, the soonest at the common loss first."""
    loss = _cell(pilot.common_loss, "{:.2g}".format)
    table = Table("pilot", "step", "loss", "accuracy", f"to {loss}", "vs ssgd", gap=1)
    dense = next((each.reached for each in pilot.rows if each.label == pilot.dense), None)
    for each in pilot.rows:
        leads = each is pilot.rows[0] and each.reached is not None
        table.add_row(
            Text(f"{'›' if leads else ' '} {each.row.short}", "bold" * leads),
            brief(each.row.step_time),
            _cell(each.loss, "{:.3g}".format),
            _cell(each.accuracy, lambda share: f"{100 * share:.1f} %"),
            _cell(each.reached, brief),
            _cell(dense / each.reached if dense and each.reached else None, ratio_text),
        )
    legend = (
        f"Real gradients of {pilot.task}, {pilot.steps} steps of {pilot.batch} samples a worker "
        f"(one machine: as many samples), seed {pilot.seed}. Loss, accuracy: on the test data "
        f"after {_cell(pilot.common_time, brief)} of virtual time. To {loss}: virtual time until "
        "the test loss stays below the lowest that every converging method reaches."
    )
    notes = bullets({"About the pilot": pilot.notes})
    return Group(Text(f"\n{pilot.verdict}\n", "bold"), table, Text(legend, "dim"), notes)


def slack_report(slack: Mapping[str, Any]) -> RenderableType:
    """The result of `slack.slack_of_plan`."""
    lines = []
    for row in slack["rows"]:
        nodes: dict[float, list[str]] = {}
        for name, setting in row["settings"].items():
            nodes.setdefault(setting, []).append(name)
        settings = "; ".join(f"{k:g} {slack['unit']} on {', '.join(v)}" for k, v in nodes.items())
        joules = f"{format_energy(row['joules_per_sample'])} a sample"
        lines.append(
            f"{row['label']}: {100 * row['saving']:.1f} % less energy ({joules}), "
            f"{100 * row['slowdown']:.1f} % longer. Set {settings}."
            if row["saving"] > 0
            else f"{row['label']}: no lower setting saves energy in that time ({joules})."
        )
    assumed = (
        f"Joules are the GPUs' alone: each as measured in {slack['curve']!r}, and "
        f"{format_power(slack['idle'])} while it waits (--slack-idle)."
    )
    lines = lines or ["none: no machine waits for another."]
    return bullets({"Slack, with steps at most 1 % longer": [*lines, assumed]})


def coding_table(plan: CodingPlan) -> Table:
    """The step of coded layers by k and s."""
    most = max(split.s for split in plan.splits)
    table = Table("k", "no code", *(f"s = {s}" for s in range(1, most + 1)), left=0)
    for k, splits in itertools.groupby(plan.splits, lambda split: split.k):
        table.add_row(str(k), *(format_time(split.step_time) for split in splits))
    return table


def scale_table(results: Sequence[Scaled], title: str) -> Table:
    """Step time and efficiency by number of workers and method, the best of each row marked."""
    methods = list(dict.fromkeys(each.method for each in results))
    texts = {each: f"{brief(each.step_time)} {percent(each.efficiency):>5}" for each in results}
    wide = len("workers") + len(methods) * (2 + max(map(len, texts.values())))
    table = Table("workers", *methods, left=0, gap=2 if wide <= 80 else 1)
    for size in dict.fromkeys(each.size for each in results):
        row = [each for each in texts if each.size == size]
        best = max(row, key=lambda each: each.efficiency)
        table.add_row(f"{size:,}", *(Text(texts[r], "bold green" * (r is best)) for r in row))
    table.title = f"{title}: step time and efficiency"
    table.caption = (
        "Efficiency: samples per second over what the machines would do with nothing to exchange. "
        "Samples are not accuracy: all but ddp change the updates."
    )
    return table


def _cell(value: float | None, text: Callable[[float], str]) -> str:
    return "–" if value is None else text(value)


def brief(seconds: float) -> str:
    """A time that is short enough for a column."""
    text = format_time(seconds).replace(" h", "h")
    return text.replace(" min", "m").replace(" s", "s") if " min" in text else text
