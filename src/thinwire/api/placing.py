"""The work behind `thinwire place`, and its tables."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from rich.text import Text

from thinwire._base.outputs import write_output
from thinwire.planner.placement import PLACES, Priced, Scenario, Score, carry_out, evaluate, improve
from thinwire.planner.placement.compare import plot_scores
from thinwire.report.table import Table
from thinwire.units import format_energy, format_rate, format_time


@dataclass(frozen=True, kw_only=True)
class Placement:
    """The best placement that was found.

    Args:
        places: of each task, an index of `PLACES`.
        cost: joules, delay's price included.
        bound: joules that any placement costs at least.
        off: how far delays and energies on the virtual cluster differ from the formulas', relative.
    """

    places: np.ndarray
    cost: float
    bound: float
    off: float


def place(scenario: Scenario) -> Placement:
    """Place a scenario's tasks, and try the placement on the virtual cluster."""
    problem, dual = scenario.problem, Priced()
    places = improve(problem, dual.place(problem))
    outcome = evaluate(problem, places)
    off = carry_out(problem, places).off(outcome)
    return Placement(places=places, cost=float(outcome.cost_B[0]), bound=dual.bound, off=off)


def save_plot(scenario: Scenario, scores: list[Score], path: Path) -> None:
    """Write the solvers' costs over the decisions as SVG."""
    write_output("--plot", path, "place", plot_scores(scenario.name, scores))


def placement_table(scenario: Scenario, places: np.ndarray) -> Table:
    """A row for each device: where its tasks run, and what that takes."""
    outcome = evaluate(scenario.problem, places)
    titles = "", "on itself", "at the edge", "in a cloud", "radio", "delay", "energy"
    table = Table(*titles, left=4, wrap=True)
    for i, device in enumerate(scenario.devices):
        tasks = [
            "\n".join(
                task
                for (owner, task), at in zip(scenario.tasks, places, strict=True)
                if owner == device and at == number
            )
            for number in range(len(PLACES))
        ]
        rate = float(outcome.rate_BN[0, i])
        table.add_row(
            device, *tasks, format_rate(rate) if rate else "–",
            format_time(float(outcome.delay_BN[0, i])),
            format_energy(float(outcome.energy_BN[0, i])),
        )  # fmt: skip
    return table


def solvers_table(scores: list[Score], decisions: int) -> Table:
    """A row for each solver that `placement.compare` has scored."""
    title = f"{decisions:,} decisions, the second half judged: mean ± standard deviation"
    table = Table("solver", "judged", "cost", "above the least", "time a decision")
    table.title = Text(title, "bold")
    for score in scores:
        costs, over = score.late(score.costs), 100 * (score.late(score.ratios) - 1)
        spread = 100 * costs.std() / costs.mean()
        table.add_row(
            score.solver, str(len(costs)), f"{format_energy(costs.mean())} ± {spread:.0f} %",
            f"{abs(over.mean()):.1f} ± {over.std():.1f} %", format_time(score.seconds),
        )  # fmt: skip
    return table
