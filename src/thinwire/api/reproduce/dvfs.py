"""GPU clocks and deep learning: what the best one saves, and how few measurements find it.

The authors of the curves over clocks state no licence, so those are read from the user's folder.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

import numpy as np
from numpy.typing import ArrayLike

from thinwire._base.tables import read_sheet
from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Kind, Line, Result, resting_on
from thinwire.energy.curve import Curve, Point, cheapest
from thinwire.energy.fit import Array, fit
from thinwire.energy.search import search
from thinwire.energy.slack import measured_curves
from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.methods import Paper

WORKLOADS = "gpu_dvfs_v100_workloads.csv"
"""Columns workload, core_mhz, relative_speed, power_w."""

KERNELS = {"V100": "gpu_dvfs_v100_kernels.csv", "RTX 8000": "gpu_dvfs_rtx8000_kernels.csv"}
"""By GPU; columns app, kernel, core_mhz, time_ms, power_w."""

GRIDS = {
    "GTX 1080 Ti": ("gpu_dvfs_gtx1080ti.csv", 1800.0, 5000.0),
    "RTX 2070 Super": ("gpu_dvfs_gtx2070s.csv", 1880.0, 6300.0),
}
"""By GPU: a file with a column mem_mhz too, and the core and memory clocks that count as 1."""

_LEAST = 8.7
"""Percent of energy that the best clock saves in training, on the GPU where it saves least."""

_PUBLISHED = {"P100": 23.1, "V100": 14.5}
"""Percent by GPU, mean over four networks in training."""

_FIVE = (757.0, 952.0, 1140.0, 1335.0, 1530.0)
_CONSTANT = 952.0
_BOUNDS = (0.05, 0.1, 0.2)
_WANTED_MEAN, _WANTED_WORST = 0.6, 4.4  # percent above the best clock's energy

Choice = Callable[[Curve, float], Point]
"""Chooses a clock, given the largest slowdown."""


@dataclass(frozen=True)
class DVFSPaper:
    """Measured GPU curves beside the published savings, and rules that choose a clock.

    Args:
        data: a folder with curves that may not be shipped; None: without them.

    Example:
        >>> DVFSPaper().name
        'dvfs'
    """

    data: Path | None = None

    name: ClassVar[str] = "dvfs"
    title: ClassVar[str] = "GPU clocks and power limits: energy saved in training"
    paper: ClassVar[Paper] = Paper(
        authors="Tang, Wang, Wang and Chu",
        title="The Impact of GPU DVFS on the Energy and Performance of Deep Learning: "
        "an Empirical Study",
        venue="ACM e-Energy",
        year=2019,
        url="https://arxiv.org/abs/1905.11012",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        lines = [*_limits()]
        if self.data is not None:
            curves = read_workloads(self.data)
            lines += [*_workloads(curves), *_kernels(self.data), *_rules(curves)]
            lines += _two_clocks(self.data)
        untested = ("inference, where the paper saves 19.6 to 26.4 %", "a sweep on a real GPU")
        return result_of(self, resting_on("data", lines), _notes(self.data), untested)


def _saved(section: str, curve: Curve, name: str, series: str) -> Line:
    """What the best setting of a curve saves; it and its price are in the name."""
    best = cheapest(curve)
    longer = 100 * curve.slowdown(best)
    return Line(
        section=section,
        name=f"{name}: {best.setting:g} {curve.unit}, {longer:.0f} % longer",
        ours=100 * curve.saving(best),
        unit="%",
        kind="beside",
        series=series,
    )


def _limits() -> Iterator[Line]:
    section = "Energy saved by the best power limit"
    by_gpu: dict[str, list[Line]] = {}
    for name, curve in measured_curves().items():
        gpu, _, work = name.partition(", ")
        by_gpu.setdefault(gpu, []).append(_saved(section, curve, f"{gpu}, {work}", gpu))
    for gpu, lines in by_gpu.items():
        yield from lines
        yield Line(
            section=f"{section}: mean by GPU, published: by the best clock",
            name=gpu,
            published=_PUBLISHED.get(gpu),
            ours=statistics.mean(line.ours for line in lines),
            unit="%",
            kind="claim",
            at_least=_LEAST,
        )


def _workloads(curves: Sequence[Curve]) -> Iterator[Line]:
    section = "Energy saved by the best clock, V100, against 1530 MHz"
    for curve in curves:
        yield _saved(section, curve, curve.name, "V100")


def _kernels(folder: Path) -> Iterator[Line]:
    section = "Energy saved by the best clock, mean of 20 kernels"
    for gpu, file in KERNELS.items():
        if not (folder / file).exists():
            continue
        curve = mean_curve(gpu, read_kernels(folder / file))
        rejected = ", ".join(f"{point.setting:g}" for point in curve.suspects())
        yield replace(
            _saved(section, curve, gpu, series=""),
            published=_PUBLISHED.get(gpu),
            kind="claim",
            at_least=_LEAST,
            note=f"left out, since another clock ran: {rejected} MHz" if rejected else "",
        )


def _two_clocks(folder: Path) -> Iterator[Line]:
    for gpu, (file, *defaults) in GRIDS.items():
        if not (folder / file).exists():
            continue
        found: dict[str, list[float]] = {}
        for core, memory, time, power in read_grids(folder / file, *defaults):
            model = TwoClockModel.fit(core, memory, time, power)
            best, ends = core[(time * power).argmin()], (memory.min(), memory.max())
            for name, value in {
                "mean error of time": abs(model.time(core, memory) / time - 1).mean(),
                "mean error of power": abs(model.power(core, memory) / power - 1).mean(),
                "best core clock at the edge of the sweep": best in (core.min(), core.max()),
                "best memory clock at the edge of the sweep": model.best_memory(best, *ends)
                in ends,
            }.items():
                found.setdefault(name, []).append(100 * float(value))
        for name, values in found.items():
            yield Line(
                section="The group's model of core and memory clock; too narrow for savings",
                name=f"{gpu}: {name}",
                ours=statistics.mean(values),
                unit="%",
                kind="fitted" if "error" in name else "beside",
            )


def _rules(curves: Sequence[Curve]) -> Iterator[Line]:
    """How far rules are from the best of all clocks."""
    section = "Energy above that of the best clock"
    rules: dict[str, tuple[Choice, Kind]] = {
        "the cheapest of five measured clocks (shipped)": (_of_five, "claim"),
        "a model fitted to these five": (_fitted, "beside"),
        "the published sum of two times, fitted to all clocks": (_as_sum, "beside"),
        f"{_CONSTANT:g} MHz for everything": (_constant, "beside"),
    }
    for name, (rule, kind) in rules.items():
        yield from _regrets(section, name, curves, rule, math.inf, kind)
    for bound in _BOUNDS:
        section = f"Energy above that of the best clock, at most {100 * bound:g} % longer"
        name = "a model's proposal, measured (shipped)"
        yield from _regrets(section, name, curves, _searched, bound, "claim")
        name = "the cheapest of five measured clocks"
        yield from _regrets(section, name, curves, _of_five, bound, "beside")
        yield Line(
            section=section,
            name="how much longer the shipped rule takes, at most",
            ours=100 * max(curve.slowdown(_searched(curve, bound)) for curve in curves),
            unit="%",
            kind="claim",
            at_most=100 * bound,
        )


def _regrets(
    section: str, name: str, curves: Sequence[Curve], rule: Choice, bound: float, kind: Kind
) -> Iterator[Line]:
    off = [
        100 * (rule(curve, bound).energy / cheapest(curve, max_slowdown=bound).energy - 1)
        for curve in curves
    ]
    for what, ours, wanted in (
        ("mean", statistics.mean(off), _WANTED_MEAN),
        ("worst", max(off), _WANTED_WORST),
    ):
        yield Line(
            section=section,
            name=f"{name}: {what}",
            ours=ours,
            unit="%",
            kind=kind,
            at_most=wanted if kind == "claim" else None,
        )


def _at(curve: Curve, clock: float) -> Point:
    for point in curve.points:
        if point.setting == clock:
            return point
    raise InputError(
        f"--data: {curve.name!r} has no measurement at {clock:g} MHz, which the comparison needs. "
        "Add that row, or remove the rows of that name"
    )


def _clocks(curve: Curve) -> list[float]:
    return [point.setting for point in curve.points]


def _of_five(curve: Curve, bound: float) -> Point:
    return cheapest(curve.only(_FIVE), max_slowdown=bound)


def _constant(curve: Curve, _: float) -> Point:
    return _at(curve, _CONSTANT)


def _fitted(curve: Curve, _: float) -> Point:
    return _at(curve, fit(curve.only(_FIVE)).best(_clocks(curve)).setting)


def _as_sum(curve: Curve, _: float) -> Point:
    return _at(curve, fit(curve, powers=(1.0,)).best(_clocks(curve)).setting)


def _searched(curve: Curve, bound: float) -> Point:
    """What a sweep would take, measuring being looking it up."""
    _, best = search(
        lambda clock: _at(curve, clock),
        _FIVE,
        _clocks(curve),
        name=curve.name,
        unit=curve.unit,
        max_slowdown=bound,
    )
    return best


def _notes(data: Path | None) -> tuple[str, ...]:
    notes = (
        "Power limits are from training jobs and profiles of the authors of Zeus (Apache-2.0), "
        "which come with thinwire. The publication set clocks instead; its savings by GPU, "
        "8.7 to 23.1 %, are "
        "means over AlexNet, VGG-16, GoogLeNet and ResNet-50. Only its least saving is judged: "
        "it saves more on the P100 than on the V100, and these data have the other order.",
    )
    if data is None:
        return (
            *notes,
            f"Curves over clocks state no licence and aren't shipped. --data FOLDER reads "
            f"{WORKLOADS} there (from zyjopensource/GPU-DVFS-Dataset), and if they are there "
            f"{' and '.join(KERNELS.values())} (from blackjack2015/NV-DVFS-Benchmark).",
        )
    return (
        *notes,
        "Savings over clocks are against the highest clock measured, 1530 MHz for the workloads "
        "and 1380 MHz for the kernels on the V100; the publication's default was 1380 MHz. The "
        "rules were chosen with these 33 workloads in view.",
    )


def read_grids(file: Path, core_mhz: float, memory_mhz: float) -> list[Array]:
    """For each kernel four rows: both clocks over the given ones, milliseconds and watts."""
    found: dict[str, list[list[float]]] = {}
    columns = ("core_mhz", "mem_mhz", "time_ms", "power_w")
    for name, numbers in _rows(file, ("app", "kernel"), columns):
        found.setdefault(name, []).append(numbers)
    return [(np.array(rows) / [core_mhz, memory_mhz, 1, 1]).T for rows in found.values()]


def read_workloads(folder: Path) -> list[Curve]:
    """Each workload over the clocks; seconds and joules are those of one unit of work."""
    found: dict[str, list[Point]] = {}
    for name, (clock, speed, power) in _rows(
        folder / WORKLOADS, ("workload",), ("core_mhz", "relative_speed", "power_w")
    ):
        found.setdefault(name, []).append(
            Point(setting=clock, time=1 / speed, energy=power / speed)
        )
    return [_curve(name, points) for name, points in found.items()]


def read_kernels(file: Path) -> list[Curve]:
    """Each kernel over the clocks."""
    found: dict[str, list[Point]] = {}
    columns = ("core_mhz", "time_ms", "power_w")
    for name, (clock, time, power) in _rows(file, ("app", "kernel"), columns):
        seconds = time / 1000
        found.setdefault(name, []).append(
            Point(setting=clock, time=seconds, energy=seconds * power)
        )
    return [_curve(name, points) for name, points in found.items()]


def mean_curve(name: str, curves: list[Curve]) -> Curve:
    """Geometric means of time and energy over that at the highest clock."""
    points = []
    for clock in _clocks(curves[0]):
        time = statistics.geometric_mean(_at(c, clock).time / c.top.time for c in curves)
        energy = statistics.geometric_mean(_at(c, clock).energy / c.top.energy for c in curves)
        points.append(Point(setting=clock, time=time, energy=energy))
    return _curve(name, points)


def _curve(name: str, points: list[Point]) -> Curve:
    ordered = sorted(points, key=lambda point: point.setting)
    return Curve(name=name, unit="MHz", points=tuple(ordered))


def _rows(
    file: Path, words: tuple[str, ...], numbers: tuple[str, ...]
) -> Iterator[tuple[str, list[float]]]:
    sheet = read_sheet(file)
    names = [cell.lower() for cell in sheet.rows[0].cells] if sheet.rows else []
    if missing := [name for name in (*words, *numbers) if name.lower() not in names]:
        raise InputError(f"{file}: no column {', '.join(missing)}")
    if len(sheet.rows) < 2:
        raise InputError(f"{file}: no measurement below the names of the columns")
    for row in sheet.rows[1:]:
        values = [sheet.number(row, row.at(names.index(name.lower()))) for name in numbers]
        if min(values) <= 0:
            raise InputError(f"{file}:{row.line}: {', '.join(numbers)} must be above 0")
        yield " ".join(row.at(names.index(name.lower())) for name in words), values


@dataclass(frozen=True, kw_only=True)
class TwoClockModel:
    """Time and power of one kernel over core and memory clock (Wang et al., arXiv:2104.00486).

    With both clocks over their defaults: T = t0 + tc / fc + tm / fm and P = p0 + γ fm + c V² fc,
    where V = 0.5 + 2 (fc - 0.5)². It holds inside the measured range only.

    Args:
        time_terms: t0, tc, tm.
        power_terms: p0, γ, c.
    """

    time_terms: Array
    power_terms: Array

    @staticmethod
    def fit(core: Array, memory: Array, time: Array, power: Array) -> TwoClockModel:
        """Least squares of the relative errors, every term 0 or more."""
        with needs("scipy", "fitting the model of GPU clocks"):
            from scipy.optimize import nnls

        ones = np.ones_like(time)
        return TwoClockModel(
            time_terms=nnls(_time_columns(core, memory) / time[:, None], ones)[0],
            power_terms=nnls(_power_columns(core, memory) / power[:, None], ones)[0],
        )

    def time(self, core: ArrayLike, memory: ArrayLike) -> Array:
        """In the unit that it was fitted in."""
        return _time_columns(core, memory) @ self.time_terms

    def power(self, core: ArrayLike, memory: ArrayLike) -> Array:
        """Watts."""
        return _power_columns(core, memory) @ self.power_terms

    def best_memory(self, core: float, low: float, high: float) -> float:
        """The memory clock of least energy at a core clock, between two bounds, in closed form."""
        gain = float(self.power(core, 0.0) * self.time_terms[2])
        cost = float(self.power_terms[1] * self.time(core, math.inf))
        return min(max(math.sqrt(gain / cost), low), high) if cost else high


def _time_columns(core: ArrayLike, memory: ArrayLike) -> Array:
    fc, fm = np.broadcast_arrays(core, memory)
    return np.stack([np.ones(fc.shape), 1 / fc, 1 / fm], axis=-1)


def _power_columns(core: ArrayLike, memory: ArrayLike) -> Array:
    fc, fm = np.broadcast_arrays(core, memory)
    return np.stack([np.ones(fc.shape), fm, (0.5 + 2 * (fc - 0.5) ** 2) ** 2 * fc], axis=-1)
