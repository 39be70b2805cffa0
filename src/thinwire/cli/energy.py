"""The verbs of `thinwire energy`."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from thinwire._base.files import check_file
from thinwire._base.numbers import read_number
from thinwire._base.outputs import check_output
from thinwire._base.printing import page
from thinwire._base.system.shell import command_line
from thinwire.cli._streams import say
from thinwire.errors import InputError
from thinwire.units import parse_power, parse_time

if TYPE_CHECKING:
    from thinwire.energy.curve import Curve, Point


_COMMAND_LAST = {"allow_interspersed_args": False}  # what follows the command is the command's

JsonOption = Annotated[
    Path | None,
    typer.Option("--json", metavar="FILE", help="Also write the results to this JSON file."),
]
ObjectiveOption = Annotated[
    str,
    typer.Option(
        help="The quantity to minimise: energy, time, or energy-delay, which is their product. "
        "A percentage such as 70% is the weight of energy against time."
    ),
]
SlowdownOption = Annotated[
    str,
    typer.Option(
        metavar="PERCENT",
        help="Allow at most this slowdown, such as 10%, compared with the highest clock.",
    ),
]
LatencyOption = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="For inference, require that 99 % of the requests are answered within this time, "
        "such as 50ms.",
    ),
]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group = typer.Typer(
        no_args_is_help=True,
        rich_markup_mode="markdown",
        help="Measure the energy of a job, and find the clock that saves most.",
    )
    group.command(context_settings=_COMMAND_LAST)(measure)
    group.command(context_settings=_COMMAND_LAST)(sweep)
    group.command()(choose)
    group.command()(slack)
    group.command()(restore)
    app.add_typer(group, name="energy")


def measure(
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[COMMAND]...",
            help="The command to measure. Without one, the machine is measured as it is now.",
        ),
    ] = None,
    seconds: Annotated[
        float, typer.Option(min=0.1, help="Without a command, measure for this many seconds.")
    ] = 5.0,
    json_: JsonOption = None,
) -> int:
    """Measure a command's energy on all GPUs, CPUs and memory that have a sensor.

        thinwire energy measure python train.py --epochs 1

    Without a command, the machine is measured as it is now, for example when idle. The output names
    devices without a sensor, and never counts them as 0 J.

    The exit code is the command's. Without a command it is 0, or 1 if nothing could be measured.
    """
    check_output("--json", json_, ["energy measure", *(command or [])])
    from thinwire.api import energy

    found, code = energy.measure(command or [], seconds)
    for text in (found, *found.notes):
        print(text, file=sys.stderr if command else sys.stdout)
    if json_ is not None:
        energy.save_energy(found, json_, command or [])
    return code if command else int(found.joules is None)


def sweep(
    command: Annotated[
        list[str],
        typer.Argument(
            metavar="COMMAND...",
            help="The command to measure. It must do the same work each time, for a minute or "
            "more.",
        ),
    ],
    apply: Annotated[
        bool,
        typer.Option(
            "--apply",
            help="Really change the clocks. Without this option, the sweep only says what it would "
            "do.",
        ),
    ] = False,
    what: Annotated[
        str,
        typer.Option(
            help="What the sweep changes: the GPUs' clock, their power limit, or the CPU's "
            "frequency.",
            metavar="clock|power|cpu",
        ),
    ] = "clock",
    settings: Annotated[
        int,
        typer.Option(
            min=2, max=50, help="How many clocks or limits to try. The command runs once for each."
        ),
    ] = 5,
    objective: ObjectiveOption = "energy",
    max_slowdown: SlowdownOption = "",
    max_latency: LatencyOption = "",
    host_power: Annotated[
        str,
        typer.Option(
            metavar="WATTS",
            help="The power that the machine's parts without a sensor draw, such as '100 W'.",
        ),
    ] = "0 W",
    shared: Annotated[
        bool, typer.Option("--shared", help="Sweep even if other processes use the GPU.")
    ] = False,
    unlock: Annotated[
        bool,
        typer.Option(
            "--unlock",
            help="Sweep even if a GPU's clock seems to be locked, and leave it unlocked.",
        ),
    ] = False,
    csv: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Write the measurements to this file, for `energy choose`."
        ),
    ] = None,
) -> int:
    """Run a command at several clocks and say which one saves most energy.

        thinwire energy sweep python train.py --steps 500

        sudo env PATH="$PATH" thinwire energy sweep --apply python train.py --steps 500

    Without --apply nothing is changed. The clocks are restored afterwards, also after an error,
    Ctrl-C or a kill. Setting clocks needs root, or SYS_ADMIN in a container. The sweep sets the
    GPUs in CUDA_VISIBLE_DEVICES, or else all GPUs. It never goes above a present limit.

    With --max-latency, the command writes the seconds of each request, one a line, to the file
    that the environment variable THINWIRE_LATENCY_FILE names.

    The exit code is 0 for success, 1 if the command failed, 2 for wrong input, and 3 if a device
    can't be set or measured.
    """
    check_file("--csv", csv)
    from thinwire.api import energy
    from thinwire.energy.control import PRIVILEGE
    from thinwire.energy.sweep import LATENCY_FILE, Request

    if unlock and what != "clock":
        raise InputError(f"--unlock has no effect with --what {what}: it is for --what clock")
    request = Request(
        name=Path(command[0]).name,
        settings=settings,
        objective=_objective(objective),
        max_slowdown=_part(max_slowdown),
        host_power=parse_power(host_power),
        shared=shared,
        unlock=unlock,
        max_latency=_latency(max_latency),
    )
    if not apply:
        controls, tried = energy.dry_run(what, settings)
        names = ", ".join(control.device.name for control in controls)
        listed, unit = ", ".join(f"{value:g}" for value in tried), controls[0].unit
        print(f"Dry run: nothing is set. With --apply, {names} would be set to {listed} {unit},")
        print(f"and `{command_line(command)}` would run at each, and once more at the highest.")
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
            help="A CSV file with the columns mhz (or watts_limit), seconds and joules. "
            "--max-latency also needs latency_seconds.",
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
        str,
        typer.Argument(
            help="The cluster: a preset or a TOML file. Only machines that wait for slower ones "
            "can save energy."
        ),
    ] = "gpu-straggler",
    work: Annotated[
        str,
        typer.Option(
            help="Use the measurements whose names contain this text, such as resnet50. Default: "
            "V100."
        ),
    ] = "",
    curves: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Use your own measurements, in the format of `energy choose`."
        ),
    ] = None,
    idle: Annotated[
        str, typer.Option(metavar="WATTS", help="The power that a GPU draws while it waits.")
    ] = "50 W",
    max_slowdown: SlowdownOption = "1%",
    model: Annotated[
        str, typer.Option(help="The model, named as for `thinwire plan`.")
    ] = "resnet50",
    batch: Annotated[int, typer.Option(min=1, help="The batch size of each machine.")] = 256,
    method: Annotated[
        str, typer.Option(help="The training method, which must be synchronous.")
    ] = "gtopk",
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Write the slowed cluster to this file, for `compare` and `plan`."
        ),
    ] = None,
) -> int:
    """Estimate the energy saved by slowing down machines that wait for others.

        thinwire energy slack gpu-straggler --work resnet50

    Each row assumes one measured curve of time and energy for all GPUs. It chooses a power limit or
    clock for each machine, and simulates a step with and without them. Only the GPUs' energy is
    counted.
    """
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
    """Restore the clocks and power limits after a sweep was killed.

    The next sweep also restores them.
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
