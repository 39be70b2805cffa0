"""The verbs of `thinwire energy`."""

from __future__ import annotations

import json
import math
import os
import shlex
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from thinwire._base.files import check_file, write_file
from thinwire._base.numbers import read_number
from thinwire.cli.everyday import PANEL
from thinwire.errors import InputError
from thinwire.units import format_energy, format_power, format_time, parse_power

if TYPE_CHECKING:
    from thinwire.energy.curve import Curve, Point


_COMMAND_LAST = {"allow_interspersed_args": False}  # what follows the command is the command's

JsonOption = Annotated[
    Path | None, typer.Option("--json", metavar="FILE", help="Write everything there too.")
]
ObjectiveOption = Annotated[
    str,
    typer.Option(
        help="What to minimize: energy, energy-delay (its product with time), time, or "
        "energy's share against time: 70%."
    ),
]
SlowdownOption = Annotated[
    str,
    typer.Option(
        metavar="PERCENT", help="Largest slowdown allowed, against the highest clock: 10%."
    ),
]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group = typer.Typer(
        no_args_is_help=True,
        rich_markup_mode="markdown",
        help="Measure what work costs in joules, and find the clock that saves most.",
    )
    group.command(context_settings=_COMMAND_LAST)(measure)
    group.command(context_settings=_COMMAND_LAST)(sweep)
    group.command()(choose)
    group.command()(slack)
    group.command()(restore)
    app.add_typer(group, name="energy", rich_help_panel=PANEL)


def measure(
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[COMMAND]...", help="Without one: the machine as it is now."),
    ] = None,
    seconds: Annotated[
        float, typer.Option(min=0.1, help="How long to measure without a command.")
    ] = 5.0,
    json_: JsonOption = None,
) -> int:
    """Say how many joules a command took, of all GPUs, processors and memory with a sensor.

        thinwire energy measure python train.py --epochs 1

    Without a command it measures what the machine draws now, for example when idle. What has no
    sensor is named, never counted as 0 J.

    Exit codes: the command's; without one 0, or 1 when nothing could be measured.
    """
    from thinwire.energy import measured, meter_here
    from thinwire.energy.sweep import run_command

    check_file("--json", json_)
    code, words = 0, command or []
    with measured(meter_here(os.environ.get("CUDA_VISIBLE_DEVICES"))) as window:
        if words:
            code = run_command(words)
        else:
            time.sleep(seconds)
    energy = window.energy
    for text in (energy, *energy.notes):
        print(text, file=sys.stderr if words else sys.stdout)
    if json_ is not None:
        write_file("--json", json_, json.dumps(energy.to_dict(), indent=2) + "\n")
    return code if words else int(energy.joules is None)


def sweep(
    command: Annotated[
        list[str],
        typer.Argument(metavar="COMMAND...", help="Always the same work, of a minute or more."),
    ],
    apply: Annotated[
        bool, typer.Option("--apply", help="Really set them. Without it, only say what would be.")
    ] = False,
    what: Annotated[
        str,
        typer.Option(
            help="What is set: the GPUs' clock or power limit, or the processor's frequency.",
            metavar="clock|power|cpu",
        ),
    ] = "clock",
    settings: Annotated[
        int, typer.Option(min=2, max=50, help="Settings to measure; the command runs for each.")
    ] = 5,
    objective: ObjectiveOption = "energy",
    max_slowdown: SlowdownOption = "",
    host_power: Annotated[
        str,
        typer.Option(
            metavar="WATTS", help="What the machine draws beside all that has a sensor: 100 W."
        ),
    ] = "0 W",
    shared: Annotated[
        bool, typer.Option("--shared", help="Also where other processes use the GPU.")
    ] = False,
    csv: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write the measurements there, for `energy choose`."),
    ] = None,
) -> int:
    """Run a command at several clocks and say which one saves most energy.

        thinwire energy sweep python train.py --steps 500

        sudo env PATH="$PATH" thinwire energy sweep --apply python train.py --steps 500

    Without --apply nothing is set. Afterwards the clocks are as before, also after an error,
    Ctrl-C or a kill. Setting them takes root, or SYS_ADMIN in a container. It sets the GPUs in
    CUDA_VISIBLE_DEVICES, all by default.

    Exit codes: 0 done, 1 the command failed, 2 bad input, 3 a device can't be set or measured.
    """
    from thinwire.energy import meter_here
    from thinwire.energy import sweep as sweeps
    from thinwire.energy.control import PRIVILEGE, controls_of
    from thinwire.energy.restore import state_file
    from thinwire.energy.search import spread

    check_file("--csv", csv)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    request = sweeps.Request(
        name=Path(command[0]).name,
        settings=settings,
        objective=_objective(objective),
        max_slowdown=_part(max_slowdown),
        host_power=parse_power(host_power),
        shared=shared,
    )
    controls = controls_of(what, visible)
    unit = controls[0].unit
    if not apply:
        tried = spread(sweeps.common_values(controls), settings)
        names = ", ".join(control.device.name for control in controls)
        listed = ", ".join(f"{value:g}" for value in reversed(tried))
        print(f"Dry run: nothing is set. With --apply, {names} would be set to {listed} {unit},")
        print(f"and `{shlex.join(command)}` would run at each, and once more at the highest.")
        print(f"Note that {PRIVILEGE}.")
        return 0
    meter = meter_here(visible)
    found = sweeps.sweep(
        controls,
        sweeps.work_of(command),
        meter,
        request,
        state_file(),
        say=lambda text: print(text, file=sys.stderr, flush=True),
    )
    if csv is not None:
        write_file("--csv", csv, found.curve.to_csv())
    _show(found.curve, found.best, found.notes)
    if found.best != found.curve.top:
        print(f"To hold it: sudo {controls[0].command.format(found.best.setting)}")
    return 0


def choose(
    table: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="Columns mhz (or watts_limit), seconds, joules."),
    ],
    objective: ObjectiveOption = "energy",
    max_slowdown: SlowdownOption = "",
) -> int:
    """Choose a clock or power limit from measurements that you have.

    thinwire energy choose resnet50.csv --max-slowdown 10%
    """
    from thinwire.energy.curve import cheapest, read_curve

    curve = read_curve(table)
    best = cheapest(curve, _objective(objective), _part(max_slowdown))
    why = "the time grew by more than the clock fell, so the GPU probably ran at another clock"
    skipped = [f"{point.setting:g} MHz is not considered: {why}" for point in curve.suspects()]
    _show(curve, best, [*curve.notes, *skipped])
    return 0


def slack(
    cluster: Annotated[
        str, typer.Argument(help="A preset or a TOML file; unevenness is what there is to use.")
    ] = "gpu-straggler",
    work: Annotated[
        str,
        typer.Option(help="Part of the names of the measurements to use: resnet50. Default: V100."),
    ] = "",
    curves: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Measurements of your own, see `energy choose`."),
    ] = None,
    idle: Annotated[
        str, typer.Option(metavar="WATTS", help="What a GPU draws while it waits.")
    ] = "50 W",
    max_slowdown: SlowdownOption = "1%",
    model: Annotated[str, typer.Option(help="The model, as in `plan`.")] = "resnet50",
    batch: Annotated[int, typer.Option(min=1, help="Samples of each machine and step.")] = 256,
    method: Annotated[str, typer.Option(help="A synchronous method.")] = "gtopk",
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write the slowed cluster there, for `compare`, `plan`."),
    ] = None,
) -> int:
    """Estimate the energy saved by slowing down machines that wait for others.

        thinwire energy slack gpu-straggler --work resnet50

    Each row takes one measured curve for the GPUs of all machines, chooses a power limit or clock
    for each machine, and simulates the step before and after. Joules are the GPUs'; what the rest
    of a machine draws is not in them.
    """
    from thinwire._base.printing import page
    from thinwire.cluster import cluster_to_toml, load_cluster
    from thinwire.energy.curve import read_curves
    from thinwire.energy.slack import measured_curves
    from thinwire.planner.slack import use_slack
    from thinwire.report.table import Table

    check_file("--out", out)
    found = measured_curves() if curves is None else read_curves(curves)
    work = work or ("V100" if curves is None else "")
    chosen = [curve for name, curve in found.items() if work.lower() in name.lower()]
    if not chosen:
        raise InputError(f"--work {work!r}: no such measurement; there are: {'; '.join(found)}")
    if out is not None and len(chosen) > 1:
        names = "; ".join(curve.name for curve in chosen)
        raise InputError(f"--out needs exactly one measurement, but --work matches {names}")
    machines, watts, bound = load_cluster(cluster), parse_power(idle), _part(max_slowdown)
    table = Table("measured", "down to", "saved", "longer")
    print(f"simulating {len(chosen)} clusters ...", file=sys.stderr, flush=True)
    for curve in chosen:
        if watts > (least := min(point.power for point in curve.points)):
            table.add_row(curve.name, f"only {least:.0f} W at work", "-", "-")
            continue
        used = use_slack(machines, curve, watts, bound, model=model, batch=batch, method=method)
        lowest = min(point.setting for point in used.pacing.points)
        table.add_row(
            curve.name, f"{lowest:g} {curve.unit}", _percent(used.saving), _percent(used.slowdown)
        )
        if out is not None:
            write_file("--out", out, cluster_to_toml(used.cluster))
    page().print(table)
    print(f"Assumed: {model}, batch {batch}, {method}; a waiting GPU draws {watts:g} W (--idle).")
    for curve in chosen:
        for note in curve.notes:
            print(f"- {curve.name}, {note}")
    return 0


def restore() -> int:
    """Put back clocks and power limits that a killed sweep has left.

    The next sweep does so by itself.
    """
    from thinwire.energy.restore import restore_leftovers, state_file

    count = restore_leftovers(state_file())
    print(f"{count} restored" if count else "nothing to restore")
    return 0


def _show(curve: Curve, best: Point, notes: Sequence[str]) -> None:
    from thinwire._base.printing import page
    from thinwire.report.table import Table

    what = "clock" if curve.unit == "MHz" else "power limit"
    table = Table(what, "time", "energy", "power", "saved", "longer", "")
    for point in reversed(curve.points):
        costs = format_time(point.time), format_energy(point.energy), format_power(point.power)
        changes = _percent(curve.saving(point)), _percent(curve.slowdown(point))
        mark, style = ("best", "bold") if point == best else ("", "")
        table.add_row(f"{point.setting:g} {curve.unit}", *costs, *changes, mark, style=style)
    page().print(table)
    print(_choice(curve, best), *(f"- {note}" for note in notes), sep="\n")


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _choice(curve: Curve, best: Point) -> str:
    """The best setting in a sentence, and what isn't known about it."""
    text = f"{best.setting:g} {curve.unit}"
    if best == curve.top:
        return f"Best: {text}, the highest measured: no lower one does better here."
    edge = " It is the lowest measured: a lower one may save more." if curve.at_edge(best) else ""
    return (
        f"Best: {text} saves {_percent(curve.saving(best))} of the energy and takes "
        f"{_percent(curve.slowdown(best))} longer than {curve.top.setting:g} {curve.unit}.{edge}"
    )


def _objective(text: str) -> str:
    """Refused before anything is measured."""
    from thinwire.energy.curve import Point, cost_of

    cost_of(text, Point(setting=1, time=1, energy=1))
    return text


def _part(text: str) -> float:
    """A percentage; "" is no bound."""
    if not text:
        return math.inf
    number, sign, rest = text.partition("%")
    if not sign or rest.strip():
        raise InputError(f"--max-slowdown {text!r}: write a percentage, such as 10%")
    part = float(read_number(number.strip())) / 100
    if part < 0:
        raise InputError(f"--max-slowdown {text!r}: must be 0% or more")
    return part
