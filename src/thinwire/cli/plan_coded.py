"""`thinwire plan --coded`: whether coded layers pay, and with which k and s."""

from __future__ import annotations

import itertools
import json
import re
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console

from thinwire._base.columns import WrappingTable
from thinwire._base.printing import NARROW, page
from thinwire.errors import InputError
from thinwire.units import format_time, parse_time

if TYPE_CHECKING:
    from thinwire.cli.planning import Question
    from thinwire.coded import Pauses
    from thinwire.coded.timing import LayerShape
    from thinwire.planner.coding import CodingPlan

__all__ = ["CodedOption", "PausesOption", "WidthsOption", "plan_coded"]

CodedOption = Annotated[
    bool, typer.Option("--coded", help="Say instead whether coded layers pay, with which k and s.")
]
WidthsOption = Annotated[
    str, typer.Option(help="With --coded, instead of --model: an MLP, such as 4096,4096,1024.")
]
PausesOption = Annotated[
    str, typer.Option(help="With --coded: how often and long a worker stalls a product: 0.1:30ms.")
]


def plan_coded(q: Question, widths: str, pauses: str, as_json: bool) -> int:
    """Print the plan; returns the exit code.

    Raises:
        InputError: options that are missing, wrong or without effect.
    """
    from thinwire.cli.planning import cluster_of
    from thinwire.planner.coding import plan_coding

    _refuse_unused(q)
    cluster, assumptions = cluster_of(q)
    assumptions = tuple(each for each in assumptions if not each.startswith("Memory"))
    layers, rest = _layers(q, widths)
    with Console(stderr=True).status("simulating ..."):
        found = plan_coding(cluster, layers, _pauses(pauses or "0:0s"), rest)
    assumptions += (
        f"{found.nodes[0]} is the master and never pauses; the fastest others are the workers.",
        "Only operations and messages take time; decoding and memory traffic don't.",
        *(() if pauses else ("Workers never stall (give --pauses, such as 0.1:30ms).",)),
    )
    if as_json:
        told = {"answer": found.answer, "pays": found.pays, "assumptions": assumptions}
        print(json.dumps({"schema": 1, **told, **asdict(found)}, indent=2))
        return 0
    console = page(NARROW)
    title = f"A step of {q.model or widths}, batch {q.batch}, on {cluster.name}"
    console.print(f"{title}; coded layers: {len(layers)}", markup=False, highlight=False)
    console.print(_table(found))
    console.print(found.answer, style="bold", highlight=False)
    for sentence in assumptions:
        console.print(f"Assumed: {sentence}", style="dim", markup=False, highlight=False)
    return 0


def _refuse_unused(q: Question) -> None:
    from thinwire.planner import Settings

    for key in ("params", "step_time", "task", "density", "accumulate", "every"):
        if getattr(q, key) != getattr(Settings(), key, ""):
            raise InputError(f"--{key.replace('_', '-')} has no effect with --coded")


def _layers(q: Question, widths: str) -> tuple[list[LayerShape], float]:
    """The layers to be coded, and the operations of all others."""
    from thinwire.coded.timing import LayerShape
    from thinwire.models import describe
    from thinwire.planner.coding import large_layers

    if bool(q.model) == bool(widths):
        raise InputError("--coded needs the layers: give either --model or --widths 4096,4096")
    if not 1 <= q.batch <= 10**9:
        raise InputError(f"--batch {q.batch}; allowed: 1 to 10^9")
    if q.model:
        table = describe(q.model, batch=q.batch)
        layers = large_layers(table)
        rest = table.forward_flops + table.backward_flops - sum(each.flops for each in layers)
        return layers, max(0.0, rest)
    if not re.fullmatch(r"[1-9]\d{0,6}(, ?[1-9]\d{0,6})+", widths):
        raise InputError(f"--widths {widths}: give two or more below 10^7, such as 4096,4096,1024")
    pairs = itertools.pairwise(map(int, widths.split(",")))
    return [LayerShape(inputs=a, outputs=b, positions=q.batch) for a, b in pairs], 0.0


def _pauses(text: str) -> Pauses:
    from thinwire.coded import Pauses

    probability, _, seconds = text.partition(":")
    try:
        return Pauses(probability=float(probability), seconds=parse_time(seconds))
    except ValueError:
        raise InputError(
            f"--pauses {text}: give a probability from 0 to 1 and a time, such as 0.1:30ms"
        ) from None


def _table(plan: CodingPlan) -> WrappingTable:
    table = WrappingTable()
    most = max(split.s for split in plan.splits)
    for name in ("k", "no code", *(f"s = {s}" for s in range(1, most + 1))):
        table.add_column(name, justify="right")
    for k, splits in itertools.groupby(plan.splits, lambda split: split.k):
        table.add_row(str(k), *(format_time(split.step_time) for split in splits))
    return table
