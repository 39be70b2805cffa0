"""Which clock is measured, and which is taken."""

from __future__ import annotations

import math
import random
import statistics
import threading

import pytest

from thinwire.energy import Energy
from thinwire.energy.control import ClockControl, ControlError, controls_of
from thinwire.energy.curve import Curve, Point, cheapest, cost_of, read_curve
from thinwire.energy.fit import fit
from thinwire.energy.search import search, spread
from thinwire.energy.slack import measured_curves
from thinwire.energy.sweep import Request, sweep
from thinwire.errors import InputError

CLOCKS = [757, 825, 885, 952, 1012, 1080, 1140, 1207, 1275, 1335, 1402, 1462, 1530]


def point(clock: float, rng: random.Random | None = None, *, m: float = 0.7) -> Point:
    """By the model itself, with 1 % of noise where there is an rng."""
    f = clock / 1530
    volts = max(0.85, 0.85 + 0.15 * (f - 0.7) / 0.3)
    noise = [1 + 0.01 * rng.gauss(0, 1) if rng else 1.0 for _ in range(2)]
    time = ((0.9 / f) ** 4 + m**4) ** 0.25 * noise[0]
    return Point(setting=clock, time=time, energy=time * (40 + 130 * f * volts**2) * noise[1])


def curve_of(clocks: list[int], rng: random.Random | None = None) -> Curve:
    return Curve(name="c", unit="MHz", points=tuple(point(clock, rng) for clock in clocks))


@pytest.mark.slow
def test_a_fit_of_seven_noisy_clocks_finds_the_best_one():
    truth = curve_of(CLOCKS)
    best, near, regrets = cheapest(truth), 0, []
    for seed in range(60):
        found = fit(curve_of(CLOCKS[::2], random.Random(seed))).best([*map(float, CLOCKS)])
        steps = CLOCKS.index(int(found.setting)) - CLOCKS.index(int(best.setting))
        near += abs(steps) <= 1
        regrets.append(point(found.setting).energy / best.energy - 1)
    assert near >= 54
    assert statistics.median(regrets) <= 0.005
    assert max(regrets) <= 0.03


def test_without_noise_the_fit_is_the_curve():
    found = fit(curve_of(CLOCKS))
    assert found.q == 4.0
    for clock in CLOCKS:
        assert found.at(clock).energy == pytest.approx(point(clock).energy, rel=1e-3)


def test_a_fit_says_nothing_outside_what_was_measured():
    with pytest.raises(InputError, match="was not measured"):
        fit(curve_of(CLOCKS)).at(600)


@pytest.mark.parametrize("bound", [0.0, 0.03, 0.1, 0.2, math.inf])
def test_what_is_taken_was_measured_and_holds_the_bound(bound):
    asked = []

    def measure(clock: float) -> Point:
        asked.append(clock)
        return point(clock)

    curve, best = search(measure, spread(CLOCKS), CLOCKS, name="w", unit="MHz", max_slowdown=bound)
    assert best.setting in asked
    assert curve.slowdown(best) <= bound
    assert len(asked) == len(set(asked)) <= 8
    assert asked[0] == 1530
    # Under a bound the fit looks between the five clocks; without one they are all there is.
    most = 1.01 if math.isfinite(bound) else 1.023
    assert best.energy <= most * cheapest(curve_of(CLOCKS), max_slowdown=bound).energy


def test_a_clock_that_did_not_run_is_not_chosen():
    slow = Point(setting=900, time=2.0, energy=1.0)
    curve = Curve(name="c", unit="MHz", points=(slow, point(1530)))
    assert curve.suspects() == [slow]
    assert cheapest(curve).setting == 1530


def test_the_more_energy_counts_the_lower_the_power_limit():
    for name, curve in measured_curves().items():
        chosen = [cheapest(curve, f"{share}%") for share in range(0, 101, 5)]
        energies = [each.energy for each in chosen]
        assert energies == sorted(energies, reverse=True), name
        assert chosen[0].time == cheapest(curve, "time").time
        assert chosen[-1] == cheapest(curve, "energy")


@pytest.mark.parametrize("text", ["enrgy", "0.7", "120%", "-1%", "%"])
def test_an_objective_that_is_none_is_refused(text):
    with pytest.raises(InputError, match="energy-delay"):
        cost_of(text, point(1530))


def test_a_table_that_was_written_is_read_again(tmp_path):
    file = tmp_path / "c.csv"
    curve = curve_of(CLOCKS)
    file.write_text(curve.to_csv())
    assert read_curve(file).points == curve.points


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("", "empty"),
        ("clock,seconds,joules\n1,2,3", "must name the columns mhz or watts_limit"),
        ("mhz,seconds,joules\n900,0,3", r"c.csv:2: time = 0.0"),
        ("mhz,seconds,joules\n", "no measurement"),
        ("workload,mhz,seconds,joules\na,1,1,1\nb,1,1,1", "2 workloads: a, b"),
    ],
)
def test_a_bad_table_is_refused_by_its_line(tmp_path, text, named):
    (tmp_path / "c.csv").write_text(text)
    with pytest.raises(InputError, match=named):
        read_curve(tmp_path / "c.csv")


class Card:
    """A meter that knows the fake card's clock."""

    def __init__(self, nvml, measured: str = "gpu0 Fake V100"):
        self.nvml, self.measured = nvml, measured
        self.seen: list[int] = []

    def start(self) -> None: ...

    def stop(self) -> Energy:
        clock = self.nvml.read()[0]["locked"][0]
        self.seen.append(clock)
        found = point(clock)
        parts = {self.measured: found.energy}
        return Energy(elapsed=found.time, joules=found.energy, how="fake", parts=parts)


def test_a_sweep_measures_each_clock_and_the_highest_again(nvml, tmp_path):
    card = Card(nvml)
    found = sweep(controls_of("clock"), lambda: None, card, Request(), tmp_path / "state")
    assert card.seen == [1530, 757, 1335, 952, 1140, 1530]
    assert found.best == cheapest(found.curve)
    assert found.notes == ()
    assert nvml.read()[0]["locked"] is None


@pytest.mark.slow
def test_what_the_host_draws_moves_the_best_clock_up(nvml, tmp_path):
    alone, whole = (
        sweep(controls_of("clock"), lambda: None, Card(nvml), request, tmp_path / "state")
        for request in (Request(), Request(host_power=300.0))
    )
    assert whole.best.setting > alone.best.setting


def test_a_clock_is_not_chosen_by_the_processors_energy_alone(nvml, tmp_path):
    with pytest.raises(ControlError, match="gpu0 Fake V100: its energy can't be measured"):
        sweep(
            controls_of("clock"), lambda: None, Card(nvml, "package-0"), Request(), tmp_path / "s"
        )
    assert nvml.read()[0]["locked"] is None


def test_a_gpu_that_others_use_is_left_alone(nvml, tmp_path):
    nvml.write(pids=[1])
    with pytest.raises(ControlError, match="other processes compute on it"):
        sweep(controls_of("clock"), lambda: None, Card(nvml), Request(), tmp_path / "s")
    assert nvml.read()[0]["calls"] == []


@pytest.mark.slow
def test_a_card_that_runs_slower_than_asked_is_named(nvml, tmp_path):
    nvml.write(throttled=1200, throttle_bits=0x4)
    looks = threading.Event()
    controls = controls_of("clock")

    class Watched(ClockControl):
        def running(self) -> int | None:
            looks.set()
            return super().running()

    def work() -> None:
        looks.clear()
        assert looks.wait(30)

    found = sweep([Watched(controls[0].device)], work, Card(nvml), Request(), tmp_path / "state")
    assert (
        "asked for 1530 MHz, the GPU ran at 1200 MHz (heat, its power limit, or little to do)"
        in found.notes
    )
    assert not any("asked for 1140" in note for note in found.notes)
