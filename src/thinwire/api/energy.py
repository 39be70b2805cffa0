"""The work behind `thinwire energy`, and its tables.

`energy.sweep` is imported late: Windows can't, but can choose from measurements.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire._base.outputs import check_output, write_output
from thinwire.cluster import cluster_to_toml, load_cluster
from thinwire.energy import Energy, measured, meter_here
from thinwire.energy.control import Control, controls_of
from thinwire.energy.curve import Curve, Point, cheapest, read_curve, read_curves
from thinwire.energy.search import spread
from thinwire.energy.slack import check_idle, measured_curves
from thinwire.errors import InputError
from thinwire.report.table import Table
from thinwire.units import format_energy, format_power, format_time

if TYPE_CHECKING:
    from thinwire.energy.sweep import Request, Swept
    from thinwire.planner.slack import UsedSlack


def measure(command: Sequence[str], seconds: float) -> tuple[Energy, int]:
    """The energy and exit code of a command. Without one, the machine's energy in `seconds`."""
    from thinwire.energy.sweep import run_command

    code = 0
    with measured(meter_here(_visible_gpus())) as window:
        if command:
            code = run_command(command)
        else:
            time.sleep(seconds)
    return window.energy, code


def save_energy(energy: Energy, path: Path, command: Sequence[str] = ()) -> None:
    """Write the measurement of a command as JSON."""
    text = json.dumps(energy.to_dict(), indent=2) + "\n"
    write_output("--json", path, ["energy measure", *command], text)


def dry_run(what: str, count: int) -> tuple[Sequence[Control], list[float]]:
    """The controls that `sweep` would set, and its first `count` values, the highest first."""
    from thinwire.energy.sweep import common_values

    controls = controls_of(what, _visible_gpus())
    return controls, spread(common_values(controls), count)[::-1]


def sweep(
    command: Sequence[str],
    what: str,
    request: Request,
    csv: Path | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> tuple[Swept, str]:
    """Run a command at several settings of `what`, a key of `CONTROLS`, and restore the devices.

    Returns:
        What was found, and the shell command that holds the best setting.
    """
    from thinwire.energy import sweep as sweeps
    from thinwire.energy.restore import state_file

    job = ["energy sweep", what, *command]
    check_output("--csv", csv, job)
    controls, meter = controls_of(what, _visible_gpus()), meter_here(_visible_gpus())
    work = (sweeps.requests_of if math.isfinite(request.max_latency) else sweeps.work_of)(command)
    found = sweeps.sweep(controls, work, meter, request, state_file(), say)
    if csv is not None:
        write_output("--csv", csv, job, found.curve.to_csv())
    hold = controls[0].command.format(found.best.setting)
    if what != "cpu" and _visible_gpus() is not None:  # or it would also set the GPUs of others
        hold += " -i " + ",".join(control.device.uuid for control in controls)
    return found, hold


def _visible_gpus() -> str | None:
    return os.environ.get("CUDA_VISIBLE_DEVICES")


def choose(
    table: Path,
    objective: str = "energy",
    max_slowdown: float = math.inf,
    max_latency: float = math.inf,
) -> tuple[Curve, Point, list[str]]:
    """The curve in a file of measurements, its best point, and notes on them."""
    curve = read_curve(table)
    why = "the time grew by more than the clock fell, so the GPU probably ran at another clock"
    skipped = [f"{point.setting:g} MHz is not considered: {why}" for point in curve.suspects()]
    return curve, cheapest(curve, objective, max_slowdown, max_latency), [*curve.notes, *skipped]


def slack(
    cluster: str,
    idle: float,
    max_slowdown: float,
    *,
    work: str = "",
    curves: Path | None = None,
    out: Path | None = None,
    say: Callable[[str], None] = lambda text: None,
    **job: Any,
) -> list[tuple[Curve, UsedSlack | None]]:
    """Simulate a cluster whose waiting machines slow down, once for each measured curve.

    Args:
        cluster: a preset or a TOML file.
        idle: watts that a waiting GPU draws.
        max_slowdown: of a step, relative.
        work: takes the curves with this in their names; by default a V100's, or all of a file.
        curves: a file of measurements, instead of those that ship.
        out: where the slowed cluster is written; needs exactly one curve.
        say: takes the progress.
        job: model, batch and method, see `use_slack`.

    Returns:
        Each curve with its result; None where it draws less than `idle` at work.
    """
    from thinwire.planner.slack import use_slack

    check_output("--out", out, "energy slack")
    found = measured_curves() if curves is None else read_curves(curves)
    work = work or ("V100" if curves is None else "")
    chosen = [curve for name, curve in found.items() if work.lower() in name.lower()]
    if not chosen:
        raise InputError(f"--work {work!r}: no such measurement; there are: {'; '.join(found)}")
    if out is not None and len(chosen) > 1:
        names = "; ".join(curve.name for curve in chosen)
        raise InputError(f"--out needs exactly one measurement, but --work matches {names}")
    if out is not None:
        check_idle(idle, chosen)  # or there would be no cluster to write
    machines, results = load_cluster(cluster), []
    say(f"simulating {len(chosen)} clusters ...")
    for curve in chosen:
        used = None
        if idle <= _least_power(curve):
            used = use_slack(machines, curve, idle, max_slowdown, **job)
            if out is not None:
                write_output("--out", out, "energy slack", cluster_to_toml(used.cluster))
        results.append((curve, used))
    return results


def _least_power(curve: Curve) -> float:
    return min(point.power for point in curve.points)


def slack_table(results: Sequence[tuple[Curve, UsedSlack | None]]) -> Table:
    """A row for each result of `slack`."""
    table = Table("measured", "down to", "saved", "longer")
    for curve, used in results:
        if used is None:
            table.add_row(curve.name, f"only {_least_power(curve):.0f} W at work", "-", "-")
        else:
            lowest = f"{min(used.settings.values()):g} {curve.unit}"
            table.add_row(curve.name, lowest, _percent(used.saving), _percent(used.slowdown))
    return table


def curve_table(curve: Curve, best: Point) -> Table:
    """A row for each setting, the highest first."""
    what = "clock" if curve.unit == "MHz" else "power limit"
    latency = ["latency"] if curve.top.latency else []
    table = Table(what, "time", "energy", "power", "saved", "longer", *latency, "")
    for point in reversed(curve.points):
        costs = format_time(point.time), format_energy(point.energy), format_power(point.power)
        changes = [_percent(curve.saving(point)), _percent(curve.slowdown(point))]
        changes += [format_time(point.latency or 0.0) for _ in latency]
        mark, style = ("best", "bold") if point == best else ("", "")
        table.add_row(f"{point.setting:g} {curve.unit}", *costs, *changes, mark, style=style)
    return table


def verdict(curve: Curve, best: Point) -> str:
    """The best setting in a sentence, and what isn't known about it."""
    text = f"{best.setting:g} {curve.unit}"
    if best == curve.top:
        return f"Best: {text}, the highest measured: no lower one does better here."
    edge = " It is the lowest measured: a lower one may save more." if curve.at_edge(best) else ""
    if best.latency:
        edge = f" It answers 99 % of the requests within {format_time(best.latency)}.{edge}"
    return (
        f"Best: {text} saves {_percent(curve.saving(best))} of the energy and takes "
        f"{_percent(curve.slowdown(best))} longer than {curve.top.setting:g} {curve.unit}.{edge}"
    )


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"
