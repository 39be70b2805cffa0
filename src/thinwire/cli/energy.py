"""The verbs of `thinwire energy`."""

from __future__ import annotations

import math
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from thinwire._base.files import check_file
from thinwire._base.numbers import read_number
from thinwire._base.printing import page
from thinwire.cli._streams import say
from thinwire.cli.everyday import PANEL
from thinwire.errors import InputError
from thinwire.units import parse_power, parse_time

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
LatencyOption = Annotated[
    str,
    typer.Option(
        metavar="TIME", help="For inference: 99 % of the requests must be answered within: 50ms."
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
    check_file("--json", json_)
    from thinwire.api import energy

    found, code = energy.measure(command or [], seconds)
    for text in (found, *found.notes):
        print(text, file=sys.stderr if command else sys.stdout)
    if json_ is not None:
        energy.save_energy(found, json_)
    return code if command else int(found.joules is None)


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
    max_latency: LatencyOption = "",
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

    With --max-latency, the command writes the seconds of each request, one a line, to the file
    that the environment variable THINWIRE_LATENCY_FILE names.

    Exit codes: 0 done, 1 the command failed, 2 bad input, 3 a device can't be set or measured.
    """
    check_file("--csv", csv)
    from thinwire.api import energy
    from thinwire.energy.control import PRIVILEGE
    from thinwire.energy.sweep import LATENCY_FILE, Request

    request = Request(
        name=Path(command[0]).name,
        settings=settings,
        objective=_objective(objective),
        max_slowdown=_part(max_slowdown),
        host_power=parse_power(host_power),
        shared=shared,
        max_latency=_latency(max_latency),
    )
    if not apply:
        controls, tried = energy.dry_run(what, settings)
        names = ", ".join(control.device.name for control in controls)
        listed, unit = ", ".join(f"{value:g}" for value in tried), controls[0].unit
        print(f"Dry run: nothing is set. With --apply, {names} would be set to {listed} {unit},")
        print(f"and `{shlex.join(command)}` would run at each, and once more at the highest.")
        if max_latency:
            print(f"It must write each request's seconds, one a line, to the file ${LATENCY_FILE}.")
        print(f"Note that {PRIVILEGE}.")
        return 0
    found, hold = energy.sweep(command, what, request, csv, say)
    _show(found.curve, found.best, found.notes)
    if found.best != found.curve.top:
        print(f"To hold it: sudo {hold}")
    return 0


def choose(
    table: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="Columns mhz (or watts_limit), seconds, joules; latency_seconds for "
            "--max-latency.",
        ),
    ],
    objective: ObjectiveOption = "energy",
    max_slowdown: SlowdownOption = "",
    max_latency: LatencyOption = "",
) -> int:
    """Choose a clock or power limit from measurements that you have.

    thinwire energy choose resnet50.csv --max-slowdown 10%
    """
    from thinwire.api import energy

    _show(*energy.choose(table, _objective(objective), _part(max_slowdown), _latency(max_latency)))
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
    check_file("--out", out)
    from thinwire.api import energy

    watts, job = parse_power(idle), {"model": model, "batch": batch, "method": method}
    results = energy.slack(
        cluster, watts, _part(max_slowdown), work=work, curves=curves, out=out, say=say, **job
    )
    page().print(energy.slack_table(results))
    print(f"Assumed: {model}, batch {batch}, {method}; a waiting GPU draws {watts:g} W (--idle).")
    for curve, _ in results:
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
    from thinwire.api import energy

    page().print(energy.curve_table(curve, best))
    print(energy.verdict(curve, best), *(f"- {note}" for note in notes), sep="\n")


def _objective(text: str) -> str:
    """Refused before anything is measured."""
    from thinwire.energy.curve import Point, cost_of

    cost_of(text, Point(setting=1, time=1, energy=1))
    return text


def _latency(text: str) -> float:
    """A time; "" is no bound."""
    try:
        seconds = parse_time(text) if text else math.inf
    except InputError as error:
        raise InputError(f"--max-latency: {error}") from None
    if not seconds > 0:
        raise InputError(f"--max-latency {text!r}: must be above 0, such as 50ms")
    return seconds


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
