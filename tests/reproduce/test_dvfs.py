"""Measured GPU curves: what ships holds by itself; the rest is read from a folder."""

from __future__ import annotations

import os
import random
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from thinwire.api.reproduce import load_reproduction, with_data
from thinwire.api.reproduce.dvfs import (
    GRIDS,
    KERNELS,
    TwoClockModel,
    mean_curve,
    read_grids,
    read_kernels,
    read_workloads,
)
from thinwire.energy.curve import Curve, Point, cheapest
from thinwire.energy.fit import fit
from thinwire.energy.search import search
from thinwire.errors import InputError

FIVE = [757.0, 952.0, 1140.0, 1335.0, 1530.0]
TEN_PERCENT = {
    "ResN50": (1275, 18.1),
    "VGG19": (1207, 21.7),
    "GeMM": (1402, 11.7),
    "LSTM": (1275, 15.8),
    "ViT_b": (1207, 14.8),
    "DeiT_s": (952, 33.0),
    "ShuffleN": (825, 38.6),
    "BWtest": (952, 27.5),
}
"""Best clock of all thirteen at most a tenth longer, and percent saved."""


@pytest.fixture(scope="module")
def folder() -> Path:
    """Curves that may not be shipped."""
    place = os.environ.get("THINWIRE_ENERGY_DATA")
    if place is None:
        pytest.skip("THINWIRE_ENERGY_DATA names no folder with the V100's curves")
    return Path(place)


def test_power_limits_save_at_least_as_much_as_published_for_clocks():
    result = load_reproduction("dvfs").run()
    assert result.exit_code == 0
    means = {line.name: line.ours for line in result.lines if line.kind == "claim"}
    assert means == pytest.approx({"A40": 18.2, "P100": 16.6, "RTX 6000": 21.6, "V100": 23.5}, 0.01)
    assert "--data FOLDER" in result.notes[-1]


def write_curves(folder: Path) -> None:
    """Two made-up workloads over the V100's clocks, with a valley each."""
    rng, lines = random.Random(0), ["workload,core_mhz,relative_speed,power_w"]
    for name, m in (("a", 0.3), ("b", 0.8)):
        for clock in (757, 825, 885, 952, 1012, 1080, 1140, 1207, 1275, 1335, 1402, 1462, 1530):
            f = clock / 1530
            time = ((1 / f) ** 4 + m**4) ** 0.25 / (1 + m**4) ** 0.25
            power = (40 + 130 * f * max(0.85, 0.5 + 0.5 * f) ** 2) * (1 + 0.002 * rng.random())
            lines.append(f"{name},{clock},{1 / time},{power}")
    (folder / "gpu_dvfs_v100_workloads.csv").write_text("\n".join(lines))


@pytest.mark.slow
def test_curves_of_the_users_add_the_rules_that_choose_a_clock(tmp_path):
    write_curves(tmp_path)
    result = with_data(load_reproduction("dvfs"), tmp_path).run()
    sections = result.sections()
    assert len(sections["Energy saved by the best clock, V100, against 1530 MHz"]) == 2
    assert len(sections["Energy above that of the best clock"]) == 8
    longer = [line for line in result.lines if line.name.startswith("how much longer")]
    assert [line.holds for line in longer] == [True] * 3


def test_data_are_refused_where_they_have_no_effect_or_are_not_there(tmp_path):
    with pytest.raises(InputError, match="no effect with oktopk"):
        with_data(load_reproduction("oktopk"), tmp_path)
    with pytest.raises(InputError, match="no such folder"):
        with_data(load_reproduction("dvfs"), tmp_path / "nowhere")
    with pytest.raises(InputError, match=r"workloads\.csv: cannot be read"):
        with_data(load_reproduction("dvfs"), tmp_path).run()
    (tmp_path / "gpu_dvfs_v100_workloads.csv").write_text("workload,mhz\na,1\n")
    with pytest.raises(InputError, match="no column core_mhz, relative_speed, power_w"):
        read_workloads(tmp_path)


def test_curves_that_lack_a_clock_are_refused_by_name(tmp_path):
    write_curves(tmp_path)
    file = tmp_path / "gpu_dvfs_v100_workloads.csv"
    file.write_text(file.read_text().replace("b,952,", "b,950,"))
    with pytest.raises(InputError, match="'b' has no measurement at 952 MHz"):
        with_data(load_reproduction("dvfs"), tmp_path).run()


def measured(curve: Curve, clock: float) -> Point:
    return next(point for point in curve.points if point.setting == clock)


@pytest.mark.parametrize("name", TEN_PERCENT)
def test_a_bound_on_the_time_holds_for_what_was_measured(folder, name):
    curve = next(c for c in read_workloads(folder) if c.name == name)
    best = cheapest(curve, max_slowdown=0.1)
    assert (best.setting, round(100 * curve.saving(best), 1)) == TEN_PERCENT[name]
    clocks = [point.setting for point in curve.points]
    _, found = search(
        lambda clock: measured(curve, clock), FIVE, clocks, name=name, unit="MHz", max_slowdown=0.1
    )
    assert curve.slowdown(found) <= 0.1
    assert found == best
    fitted = measured(curve, fit(curve.only(FIVE)).best(clocks).setting)
    assert fitted.energy <= 1.035 * cheapest(curve).energy
    assert 0.25 <= curve.saving(fitted) <= 0.39


def test_all_workloads_at_their_best_clock(folder):
    savings = sorted(100 * c.saving(cheapest(c)) for c in read_workloads(folder))
    assert len(savings) == 33
    assert (savings[0], savings[16], savings[-1]) == pytest.approx((13.1, 31.35, 38.6), abs=0.05)


@pytest.mark.parametrize(
    ("gpu", "clock", "saved", "rejected"),
    [("V100", 945, 21.0, [405, 600]), ("RTX 8000", 1110, 21.7, [])],
)
def test_the_mean_of_twenty_kernels_has_a_valley(folder, gpu, clock, saved, rejected):
    curve = mean_curve(gpu, read_kernels(folder / KERNELS[gpu]))
    best = cheapest(curve)
    place = curve.points.index(best)
    assert best.setting == clock
    assert 100 * curve.saving(best) == pytest.approx(saved, abs=0.05)
    assert min(curve.points[i].energy for i in (place - 1, place + 1)) > best.energy
    assert [point.setting for point in curve.suspects()] == rejected


def test_clocks_that_did_not_run_are_found_in_single_kernels(folder):
    curves = read_kernels(folder / KERNELS["V100"])
    found = Counter(point.setting for curve in curves for point in curve.suspects())
    assert found == {405: 18, 502: 10, 600: 12}


@pytest.mark.parametrize(("name", "memory"), [("gtx1080ti", "5500"), ("gtx2070s", "7300")])
def test_consumer_cards_were_measured_above_their_best_clock(folder, tmp_path, name, memory):
    """Most optima lie at an end of the range; what lies beyond it is never guessed."""
    header, *rows = (folder / f"gpu_dvfs_{name}.csv").read_text().splitlines()
    column = header.split(",").index("mem_mhz")
    kept = [row for row in rows if row.split(",")[column] == memory]
    (tmp_path / "kernels.csv").write_text("\n".join([header, *kept]))
    curves = read_kernels(tmp_path / "kernels.csv")
    ends = [c for c in curves if cheapest(c) in (c.points[0], c.top)]
    assert len(ends) >= len(curves) / 2
    with pytest.raises(InputError, match="was not measured"):
        fit(curves[0]).at(0.9 * curves[0].points[0].setting)


@pytest.mark.parametrize("gpu", GRIDS)
def test_the_model_of_two_clocks_is_within_a_percent_on_consumer_cards(folder, gpu):
    file, *defaults = GRIDS[gpu]
    errors = []
    for core, memory, time, power in read_grids(folder / file, *defaults):
        model = TwoClockModel.fit(core, memory, time, power)
        errors.append([model.time(core, memory) / time - 1, model.power(core, memory) / power - 1])
    assert np.abs(errors).mean(axis=(0, 2)).max() <= 0.01


@pytest.mark.parametrize("waiting", [0.0, 0.15, 0.3, 2.0])
def test_the_best_memory_clock_in_closed_form_is_that_of_a_fine_grid(waiting):
    core, memory = np.mgrid[0.8:1.1:5j, 0.7:1.1:4j].reshape(2, -1)
    time = 0.1 + 0.6 / core + waiting / memory
    power = 60 + 50 * memory + 90 * (0.5 + 2 * (core - 0.5) ** 2) ** 2 * core
    model, grid = TwoClockModel.fit(core, memory, time, power), np.linspace(0.5, 1.2, 7001)
    assert model.power_terms == pytest.approx([60, 50, 90])
    best = grid[(model.time(0.9, grid) * model.power(0.9, grid)).argmin()]
    assert model.best_memory(0.9, 0.5, 1.2) == pytest.approx(best, abs=1e-4)
