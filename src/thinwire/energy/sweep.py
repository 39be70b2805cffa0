"""The same work at several clocks or power limits of this machine's devices, then restored."""

from __future__ import annotations

import math
import os
import statistics
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from thinwire._base.files import read_text
from thinwire._base.numbers import read_number
from thinwire._base.system.shell import command_line
from thinwire.energy.control import NEAR_MHZ, ClockControl, Control, ControlError, FrequencyControl
from thinwire.energy.curve import Curve, Point
from thinwire.energy.meter import Energy, Meter, measured
from thinwire.energy.restore import restored
from thinwire.energy.search import SPREAD, search, spread
from thinwire.errors import InputError, ThinwireError
from thinwire.units import format_time, parse_time

LATENCY_FILE = "THINWIRE_LATENCY_FILE"
"""The environment variable that tells a command where to write its requests' latencies."""

_DRIFT = 0.02
_LOOK = 0.2  # seconds between two looks at it
_PATIENCE = 10.0  # seconds that a command has to end when asked to


class CommandFailed(ThinwireError):
    """The measured command can't be started, or ended with an error."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """How a sweep is done.

    Args:
        name: of the work.
        settings: how many are measured at first.
        objective: see `cheapest`.
        max_slowdown: see `cheapest`.
        host_power: watts of the machine that no sensor here sees; counted for the whole time.
        shared: measure also where other processes use the GPU.
        unlock: sweep also a clock that seems to be locked. The lock is then lost.
        max_latency: see `cheapest`; the work must then return its requests' latencies.
    """

    name: str = "work"
    settings: int = SPREAD
    objective: str = "energy"
    max_slowdown: float = math.inf
    host_power: float = 0.0
    shared: bool = False
    unlock: bool = False
    max_latency: float = math.inf


@dataclass(frozen=True, kw_only=True)
class Swept:
    """What was found.

    Args:
        curve: all that was measured.
        best: of its points.
        notes: what spoils it.
    """

    curve: Curve
    best: Point
    notes: tuple[str, ...]


def common_values(controls: Sequence[Control]) -> list[int]:
    """Values that all of the GPUs can be set to, the highest first."""
    first, *others = [control.values() for control in controls]
    values = [value for value in first if all(value in other for other in others)]
    if len(values) < 2:
        raise ControlError(
            f"{controls[0].device.name}: there are fewer than two settings to choose from. "
            "A sweep doesn't go above a limit that is in force"
        )
    return values


def sweep(
    controls: Sequence[Control],
    work: Callable[[], Sequence[float] | None],
    meter: Meter,
    request: Request,
    file: Path,
    say: Callable[[str], None] = lambda text: None,
) -> Swept:
    """Measure the work at some settings, choose one, and leave the GPUs as they were.

    Args:
        controls: the same setting of each GPU that the work uses.
        work: always the same amount; on an accelerator, it ends with a synchronisation. Under a
            bound on the latency, it returns the seconds of each request that it has answered.
        meter: of those GPUs at least.
        request: how.
        file: see `restored`.
        say: told before each measurement.

    Raises:
        ControlError: they can't be set, or the energy can't be measured.
        InputError: even the highest setting misses the bound on the latency.
    """
    unit = controls[0].unit
    if not request.shared:
        _check_alone(controls)
    notes: dict[str, None] = {}
    parts: dict[tuple[str, ...], None] = {}
    points: list[Point] = []

    def measure(value: float) -> Point:
        say(f"{request.name}: at {value:g} {unit}")
        set_all(int(value))
        with _followed(controls) as clocks, measured(meter) as window:
            answered = work()
        energy = window.energy
        if energy.joules is None:
            raise ControlError(f"the energy can't be measured: {energy.reason}")
        for control in controls:
            if not _is_measured(control, energy):
                name, why = control.device.name, "; ".join(energy.notes)
                raise ControlError(f"{name}: its energy can't be measured: {why}")
        parts.setdefault(tuple(energy.parts))
        if len(parts) > 1:
            raise ControlError(
                f"a sensor failed between two measurements: {'; '.join(energy.notes)}"
            )
        notes.update(dict.fromkeys(energy.notes))
        if clocks and abs(found := statistics.median(clocks) - value) > NEAR_MHZ:
            notes[f"asked for {value:g} {unit}, the GPU ran at {value + found:g} {unit} (heat, its "
                  "power limit, or little to do)"] = None  # fmt: skip
        joules = energy.joules + request.host_power * energy.elapsed
        latency = None
        if math.isfinite(request.max_latency):
            latency = _percentile(answered or ())
            # The highest setting is measured first. If it fails, the others need not run.
            if not points and latency > request.max_latency:
                raise InputError(
                    f"even at {value:g} {unit}, the highest setting, 99 % of the requests take up "
                    f"to {format_time(latency)}. The bound is {format_time(request.max_latency)}"
                )
        points.append(Point(setting=value, time=energy.elapsed, energy=joules, latency=latency))
        return points[-1]

    with restored(controls, file) as set_all:
        # Only now are the limits and locks the owner's, and not those of a sweep that was killed.
        values = common_values(controls)
        if not request.unlock:
            _check_unlocked(controls)
        curve, best = search(
            measure,
            spread(values, request.settings),
            values,
            name=request.name,
            unit=unit,
            objective=request.objective,
            max_slowdown=request.max_slowdown,
            max_latency=request.max_latency,
        )
        again = measure(curve.top.setting)
    return Swept(curve=curve, best=best, notes=(*notes, *_doubts(curve, again)))


def _percentile(latencies: Sequence[float]) -> float:
    """The shortest time within which 99 % of the requests were answered."""
    if not latencies:
        raise CommandFailed(
            "the work reported no latency. A command must write the seconds of each request, one a "
            f"line, to the file that the environment variable {LATENCY_FILE} names"
        )
    return sorted(latencies)[(99 * len(latencies) + 99) // 100 - 1]


def _is_measured(control: Control, energy: Energy) -> bool:
    if isinstance(control, FrequencyControl):
        return any(name.startswith("package") for name in energy.parts)
    return control.device.name in energy.parts


@contextmanager
def _followed(controls: Sequence[Control]) -> Iterator[list[int]]:
    """The values at which the cards work during the block."""
    ended, found = threading.Event(), []

    def follow() -> None:
        while not ended.wait(_LOOK):
            found.extend(v for v in (control.running() for control in controls) if v is not None)

    thread = threading.Thread(target=follow, daemon=True)
    thread.start()
    try:
        yield found
    finally:
        ended.set()
        thread.join()


def _check_alone(controls: Sequence[Control]) -> None:
    for device in (control.device for control in controls):
        others = [str(pid) for pid in device.processes() if pid != os.getpid()]
        if others:
            raise ControlError(
                f"{device.name}: other processes compute on it ({', '.join(others)}): they would "
                "be slowed down and measured too; end them, or add --shared"
            )


def _check_unlocked(controls: Sequence[Control]) -> None:
    for control in controls:
        if isinstance(control, ClockControl) and (clock := control.apparent_lock()):
            raise ControlError(
                f"{control.device.name}: its clock seems to be locked at {clock} MHz, and a sweep "
                "couldn't put that lock back. Use --what power, or add --unlock if the clock may "
                "be left unlocked"
            )


def _doubts(curve: Curve, again: Point) -> list[str]:
    doubts, top = [], curve.top
    drift = max(abs(again.time / top.time - 1), abs(again.energy / top.energy - 1))
    if drift > _DRIFT:
        doubts.append(
            f"at {top.setting:g} {curve.unit} the last run differs from the first by "
            f"{100 * drift:.0f} %: savings of that size mean nothing; let each run take longer"
        )
    for point in curve.suspects():
        doubts.append(
            f"at {point.setting:g} {curve.unit} the time grew by more than the clock fell: another "
            "clock ran than was asked for (heat, or the power limit)"
        )
    return doubts


def work_of(words: Sequence[str]) -> Callable[[], None]:
    """A command as work for `sweep`, which raises `CommandFailed` where it fails."""
    return lambda: _run_to_success(words)


def requests_of(words: Sequence[str]) -> Callable[[], list[float]]:
    """As `work_of`, for a command that writes its requests' latencies to `LATENCY_FILE`."""

    def work() -> list[float]:
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "latencies.txt")
            file.touch()
            _run_to_success(words, {LATENCY_FILE: str(file)})
            return [_seconds(line) for line in read_text(file).splitlines() if line.strip()]

    return work


def _seconds(line: str) -> float:
    """A line of the file of latencies: seconds, or a time with its unit."""
    try:
        try:
            seconds = float(read_number(line.strip()))
        except InputError:
            seconds = parse_time(line.strip())
    except InputError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise CommandFailed(
            f"the command wrote {line[:40]!r} to {LATENCY_FILE}; each line must be a request's "
            "time above 0, such as 0.012 (seconds) or 12 ms"
        )
    return seconds


def _run_to_success(words: Sequence[str], variables: Mapping[str, str] | None = None) -> None:
    if code := run_command(words, variables):
        raise CommandFailed(f"{command_line(words)}: ended with {code}: nothing is measured")


def run_command(words: Sequence[str], variables: Mapping[str, str] | None = None) -> int:
    """Run a command to its end and return its exit code; what ends this process ends it too.

    Args:
        words: the command.
        variables: added to its environment.

    Raises:
        CommandFailed: it can't be started.
    """
    try:
        process = subprocess.Popen(words, env={**os.environ, **(variables or {})})
    except OSError as error:
        raise CommandFailed(f"{words[0]}: cannot be started: {error.strerror}") from None
    try:
        code = process.wait()
    except BaseException:
        process.terminate()
        try:
            process.wait(_PATIENCE)
        except subprocess.TimeoutExpired:
            process.kill()
        raise
    return code if code >= 0 else 128 - code
