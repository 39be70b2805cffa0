"""The verb place: where each device's tasks run, and what other ways to place them would cost."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.text import Text

from thinwire._base.files import check_file, write_file
from thinwire._base.printing import page
from thinwire.cli.everyday import PANEL
from thinwire.errors import InputError
from thinwire.units import format_energy, format_rate, format_time

if TYPE_CHECKING:
    import numpy as np

    from thinwire.placement import Scenario, Score
    from thinwire.report.table import Table


def add_to(app: typer.Typer) -> None:
    """Add the verb to the command line."""
    app.command(rich_help_panel=PANEL)(place)


def place(
    scenario: Annotated[
        str,
        typer.Argument(
            help="A cluster file with tasks (docs/guides/placement.md), or cameras (shipped)."
        ),
    ] = "cameras",
    decisions: Annotated[
        int,
        typer.Option(help="Decisions over which solvers are compared; 0 skips the comparison."),
    ] = 1500,
    solvers: Annotated[
        str, typer.Option(metavar="NAMES", help="Comma-separated. Default: the fast solvers.")
    ] = "",
    seed: Annotated[int, typer.Option(help="Seed of the changes and the solvers.")] = 0,
    plot: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Draw cost over decisions: FILE.svg.")
    ] = None,
) -> None:
    """Place work on devices, edge servers or a cloud, for the least energy and delay.

        thinwire place

        thinwire place mine.toml --decisions 0

        thinwire place cameras --solvers greedy,ddto-refined,mixed-integer --plot cost.svg

    The cost is energy in joules, and as many for each second that a device waits as the scenario
    says. The radio is shared as is best for each placement.
    """
    from rich.console import Console

    check_file("--plot", plot, ".svg")
    if decisions == 0 and (plot is not None or solvers):
        option = "--plot" if plot is not None else "--solvers"
        raise InputError(f"{option} has no effect with --decisions 0: nothing is compared")
    from thinwire.placement import (
        DEFAULT,
        Priced,
        carry_out,
        compare,
        evaluate,
        improve,
        load_scenario,
    )

    found = load_scenario(scenario)
    names = [name.strip() for name in solvers.split(",")] if solvers else DEFAULT
    console = page()
    dual = Priced()
    best = improve(found.problem, dual.place(found.problem))
    console.print(
        Text.assemble((found.name, "bold"), found.description and f": {found.description}")
    )
    console.print(_placement(found, best))
    for note in found.notes:
        console.print(Text(f"- {note}", "yellow"))
    cost = float(evaluate(found.problem, best).cost_B[0])
    least = format_energy(dual.bound)
    console.print(f"Cost: {format_energy(cost)}. No placement can cost less than {least}.")
    off = carry_out(found.problem, best).off(evaluate(found.problem, best))
    console.print(
        "Carried out on the virtual cluster, delays and energies differ from these by "
        f"{'less than 0.1' if off < 0.001 else f'{100 * off:.1f}'} %."
    )
    if decisions == 0:
        return
    with Console(stderr=True).status("") as status:
        scores = compare(
            found, names, num_decisions=decisions, seed=seed,
            told=lambda name: status.update(f"{name}: placing while loads and channels change"),
        )  # fmt: skip
    console.print()
    console.print(_comparison(scores, decisions))
    if plot is not None:
        from thinwire.placement.compare import plot_scores

        write_file("--plot", plot, plot_scores(found.name, scores))


def _placement(scenario: Scenario, places: np.ndarray) -> Table:
    from thinwire.placement import PLACES, evaluate
    from thinwire.report.table import Table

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


def _comparison(scores: list[Score], decisions: int) -> Table:
    from thinwire.report.table import Table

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
