"""The tables of speed.py."""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Mapping, Sequence
from statistics import mean, median

from common._spread import spread
from common._stored_rows import Row
from common._tables import markdown, seconds_cell, speed_up_cell
from sharing._speed_cases import SPEEDS, WAYS, Llama, Scenario

Cells = dict[str, str]

_DISTANCE = "distance from `python`'s weights"


def cells_of(scenario: Scenario, alone: Sequence[Row], results: Sequence[Row]) -> Cells:
    """The figures of one way in a scenario, from its repeated runs and those of `python`."""
    script = scenario.script
    # Among few steps, a full collection of garbage would count too much. It takes 0.3 s.
    middle = median if isinstance(script, Llama) and script.in_trainer else mean
    before = [middle(result["steps"]) for result in alone]
    after = [middle(result["steps"]) for result in results]
    shares = [1 - result["parts"][0] for result in results if result["parts"]]
    distances = [_distance(result["change"], alone[0]["change"]) for result in results]
    return {
        "`python`'s step, s": seconds_cell(before),
        "step, s": seconds_cell(after),
        "speed-up": speed_up_cell(before, after),
        "limit": f"{script.limit(scenario.speeds):.2f}",
        "joiners computed": f"{100 * median(shares):.0f} %" if shares else "",
        _DISTANCE: f"{max(distances):.0e}" if alone[0]["change"] else "",
        "notes": _notes(results),
    }


def overview(rows: Mapping[str, Cells]) -> str:
    """A line for each way and a column for each set of hosts, from the cells by scenario."""
    lines = []
    for way in WAYS:
        found = {hosts: rows.get(f"{way}, {hosts}") for hosts in SPEEDS}
        line = {"speed-up (limit)": way}
        for hosts, cells in found.items():
            line[hosts] = f"{cells['speed-up']} ({float(cells['limit']):g})" if cells else ""
        if distances := [cells[_DISTANCE] for cells in found.values() if cells]:
            lines.append(line | {f"largest {_DISTANCE}": max(distances, key=float)})
    return markdown(lines)


def describe_costs(alone: Sequence[Row], results: Sequence[Row]) -> str:
    """What a divided step adds on the first host, beyond the Trainer's own work between passes."""
    usual = list(map(median, zip(*alone[0]["costs"], strict=True)))
    steps = (costs for result in results for costs in result["costs"])
    divided = (costs for costs in steps if costs[2] > usual[2])  # by their waits
    added = [map(operator.sub, costs, usual) for costs in divided]
    seconds, simulated, waits, kernels = zip(*added, strict=True)
    own = [1000 * (total - x) for total, x in zip(seconds, simulated, strict=True)]
    return (
        f"{spread(own)} ms of Python, {spread([1000 * x for x in simulated])} ms in the simulator, "
        f"{median(waits):.0f} waits and {median(kernels):.0f} kernels"
    )


def _notes(results: Sequence[Row]) -> str:
    """What wasn't exact, and whether the timed steps were too early to be steady."""
    said = "\n".join(line for result in results for line in result["lines"])
    notes = [f"{bits} bits" for bits in dict.fromkeys(re.findall(r"travel in (\d+) bits", said))]
    if re.search(r"nlike on one PC.*(step before|step late)", said):
        notes.append("delayed")
    if any(result["late"] for result in results):
        notes.append("a first check ended among the timed steps")
    return ", ".join(notes)


def _distance(change: Sequence[float], change_alone: Sequence[float]) -> float:
    """As a fraction of the weights' whole change under `python`."""
    return math.dist(change, change_alone) / math.hypot(*change_alone) if change else math.nan
