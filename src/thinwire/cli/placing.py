"""The verb place: where each device's tasks run, and what other ways to place them would cost."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.text import Text

from thinwire._base.outputs import check_output
from thinwire._base.printing import page
from thinwire.errors import InputError
from thinwire.units import format_energy


def add_to(app: typer.Typer) -> None:
    """Add the verb to the command line."""
    app.command()(place)


def place(
    scenario: Annotated[
        str,
        typer.Argument(
            help="A cluster file with tasks (see docs/guides/placement.md), or the shipped "
            "scenario cameras."
        ),
    ] = "cameras",
    decisions: Annotated[
        int,
        typer.Option(
            help="Compare the solvers on this many placements under changing loads. 0 skips the "
            "comparison."
        ),
    ] = 1500,
    solvers: Annotated[
        str,
        typer.Option(
            metavar="NAMES",
            help="The solvers to compare, separated by commas. Default: the fast solvers.",
        ),
    ] = "",
    seed: Annotated[
        int, typer.Option(help="The random seed of the changing loads and of the solvers.")
    ] = 0,
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Draw each solver's cost over the decisions in this SVG file."
        ),
    ] = None,
) -> None:
    """Place work on devices, edge servers or a cloud, for the least energy and delay.

        thinwire place

        thinwire place mine.toml --decisions 0

        thinwire place cameras --solvers greedy,ddto-refined,mixed-integer --plot cost.svg

    The cost is the energy in joules, plus the scenario's delay_price for each second that a device
    waits. For each placement, the radio's bandwidth is divided among the devices at the least cost.
    """
    check_output("--plot", plot, "place", ".svg")
    if decisions == 0 and (plot is not None or solvers):
        option = "--plot" if plot is not None else "--solvers"
        raise InputError(f"{option} has no effect with --decisions 0: nothing is compared")
    from thinwire.api import placing
    from thinwire.planner.placement import DEFAULT, compare, load_scenario

    found, console = load_scenario(scenario), page()
    best = placing.place(found)
    console.print(
        Text.assemble((found.name, "bold"), found.description and f": {found.description}")
    )
    console.print(placing.placement_table(found, best.places))
    for note in found.notes:
        console.print(Text(f"- {note}", "yellow"))
    cost, least, off = format_energy(best.cost), format_energy(best.bound), best.off
    console.print(f"Cost: {cost}. No placement can cost less than {least}.")
    console.print(
        "Carried out on the virtual cluster, delays and energies differ from these by "
        f"{'less than 0.1' if off < 0.001 else f'{100 * off:.1f}'} %."
    )
    if decisions == 0:
        return
    names = [name.strip() for name in solvers.split(",")] if solvers else DEFAULT
    with Console(stderr=True).status("") as status:
        scores = compare(
            found, names, num_decisions=decisions, seed=seed,
            told=lambda name: status.update(f"{name}: placing while loads and channels change"),
        )  # fmt: skip
    console.print()
    console.print(placing.solvers_table(scores, decisions))
    if plot is not None:
        placing.save_plot(found, scores, plot)
