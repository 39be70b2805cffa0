"""Measured curves whose authors state no licence: read from a folder of the user's."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from thinwire._base.tables import read_sheet
from thinwire.energy.curve import Curve, Point
from thinwire.energy.fit import Array
from thinwire.errors import InputError

WORKLOADS = "gpu_dvfs_v100_workloads.csv"
"""Columns workload, core_mhz, relative_speed, power_w."""

KERNELS = {"V100": "gpu_dvfs_v100_kernels.csv", "RTX 8000": "gpu_dvfs_rtx8000_kernels.csv"}
"""By GPU; columns app, kernel, core_mhz, time_ms, power_w."""

GRIDS = {
    "GTX 1080 Ti": ("gpu_dvfs_gtx1080ti.csv", 1800.0, 5000.0),
    "RTX 2070 Super": ("gpu_dvfs_gtx2070s.csv", 1880.0, 6300.0),
}
"""By GPU: a file with a column mem_mhz too, and the core and memory clocks that count as 1."""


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

    def at(clock: float) -> Iterator[tuple[float, float]]:
        for curve in curves:
            point = next(p for p in curve.points if p.setting == clock)
            yield point.time / curve.top.time, point.energy / curve.top.energy

    points = []
    for clock in (point.setting for point in curves[0].points):
        times, energies = zip(*at(clock), strict=True)
        points.append(
            Point(
                setting=clock,
                time=statistics.geometric_mean(times),
                energy=statistics.geometric_mean(energies),
            )
        )
    return _curve(name, points)


def _curve(name: str, points: list[Point]) -> Curve:
    ordered = sorted(points, key=lambda point: point.setting)
    return Curve(name=name, unit="MHz", points=tuple(ordered))


def _rows(
    file: Path, words: tuple[str, ...], numbers: tuple[str, ...]
) -> Iterator[tuple[str, list[float]]]:
    sheet = read_sheet(file)
    names = sheet.rows[0].cells if sheet.rows else []
    if missing := [name for name in (*words, *numbers) if name not in names]:
        raise InputError(f"{file}: no column {', '.join(missing)}")
    if len(sheet.rows) < 2:
        raise InputError(f"{file}: no measurement below the names of the columns")
    for row in sheet.rows[1:]:
        values = [sheet.number(row, row.at(names.index(name))) for name in numbers]
        if min(values) <= 0:
            raise InputError(f"{file}:{row.line}: {', '.join(numbers)} must be above 0")
        yield " ".join(row.at(names.index(name)) for name in words), values
