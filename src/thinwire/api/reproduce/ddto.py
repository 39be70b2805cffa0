"""DDTO and DDLO: several small networks decide where tasks run, beside what is optimal."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.methods import Paper
from thinwire.planner.placement import (
    SOLVERS,
    Exhaustive,
    Priced,
    Problem,
    Scenario,
    carry_out,
    compare,
    evaluate,
)
from thinwire.seeds import seed_for

_SHOWN = {
    "local": "all on their devices",
    "edge": "all at the edge",
    "cloud": "all in the cloud",
    "random": "at random",
    "greedy": "greedy",
    "priced": "a price on the radio",
    "ddlo": "DDLO",
    "ddto": "DDTO",
    "ddto-refined": "DDTO, refined",
}
_SEEDS = range(10, 15)
"""The scenarios that are judged. No setting was chosen on them."""

_DECISIONS = 2000
"""The networks begin to learn at decision 512, and only the second half is judged."""

_AT_MOST = {"ddto": 5.0, "ddto-refined": 2.0}


@dataclass(frozen=True)
class DDTOPaper:
    """The publication is known by its title alone, so every line is judged by a target of ours.

    Example:
        >>> DDTOPaper().name
        'ddto'
    """

    name: ClassVar[str] = "ddto"
    title: ClassVar[str] = "DDTO: networks that learn where tasks run, and what is optimal"
    paper: ClassVar[Paper] = Paper(
        authors="Wu, Zhang, Guan, Wolter and Xu",
        title="Collaborate Edge and Cloud Computing With Distributed Deep Learning for Smart City "
        "Internet of Things",
        venue="IEEE Internet of Things Journal 7(9)",
        year=2020,
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        learned = resting_on(
            "trained", (*_binary(), *_three_places(), *_larger(), *_larger_plain(), *_change())
        )
        lines = (*learned, *resting_on("simulated", _carried()))
        return result_of(
            self,
            lines,
            (
                "The publication was known by its title only: none of its figures is shown, and "
                "the model with three places is thinwire's reconstruction. DDLO's networks, "
                "schedule and constants are those of its authors' code; here the uplink is shared "
                "optimally, there equally. Plain DDTO has 20 networks with centred inputs.",
                "Each decision is taken on loads and channels that were never seen before, and is "
                "then learned. The least possible cost is a lower bound, Lagrange's dual.",
                "Refined is thinwire's addition: each device takes its cheapest part of all "
                "proposals, and of those in which the least certain tasks go elsewhere.",
            ),
            ("the publication's own claims, which were not available",),
        )


def binary_scenario() -> Scenario:
    """DDLO's: 3 devices with 3 tasks of 10 to 30 MB, 100 Mbit/s, on the device or at the edge."""
    bits, ones = 8 * 20e6, np.ones(9)
    edge_energy, edge_time = 1.42e-7 + 1.5e-7, 1900 / 10e9
    problem = Problem(
        owned_TN=np.repeat(np.eye(3), 3, axis=0),
        radio_N=np.zeros(3, dtype=int),
        rate_R=np.array([100e6 / 8]),
        size_T=ones * bits / 8,
        work_T3=np.outer(ones, (4.75e-7 * bits, edge_time * bits, edge_time * bits)),
        energy_T3=np.outer(ones, (3.25e-7 * bits, edge_energy * bits, edge_energy * bits)),
        send_power_N=np.zeros(3),  # it counts the energy of sending by the bit
        signal_N=np.ones(3),
        load_T=ones,
        backhaul=math.inf,
        latency=0.0,
        delay_price=1.0,
    )
    return _scenario(problem, load_change=0.5)


def random_scenario(num_devices: int, num_tasks: int, seed: int) -> Scenario:
    """Devices of 4 to 20 GFLOP/s, tasks of 0.1 to 1 MB and 1 to 40 GFLOP, an edge and a cloud.

    Args:
        num_devices: that share one radio of 8 Mbit/s for each of them.
        num_tasks: of each device.
        seed: of what they are like.
    """
    rng = np.random.default_rng(seed_for(seed, "placement scenario", num_devices, num_tasks))
    total = num_devices * num_tasks
    size, operations = rng.uniform(1e5, 1e6, total), rng.uniform(1e9, 4e10, total)
    flops = np.repeat(rng.uniform(4e9, 2e10, num_devices), num_tasks)
    busy = np.stack([operations / flops, operations / 6e10, operations / 4e12], axis=1)
    problem = Problem(
        owned_TN=np.repeat(np.eye(num_devices), num_tasks, axis=0),
        radio_N=np.zeros(num_devices, dtype=int),
        rate_R=np.array([1e6 * num_devices]),
        size_T=size,
        work_T3=busy,
        energy_T3=busy * (4.0, 5.0, 100.0),
        send_power_N=np.full(num_devices, 1.5),
        signal_N=rng.uniform(0.5, 1, num_devices),
        load_T=np.ones(total),
        backhaul=2.5e6,
        latency=0.04,
        delay_price=2.0,
    )
    return _scenario(problem, load_change=0.5, signal_change=0.6)


def _scenario(problem: Problem, *, load_change: float, signal_change: float = 0.0) -> Scenario:
    devices = tuple(f"device-{i}" for i in range(len(problem.radio_N)))
    owners = problem.owned_TN.argmax(1)
    tasks = tuple((devices[owner], f"task-{i}") for i, owner in enumerate(owners))
    return Scenario(
        name="published", problem=problem, devices=devices, tasks=tasks, load_change=load_change,
        signal_change=signal_change,
    )  # fmt: skip


def _binary() -> Iterator[Line]:
    scenario, best = binary_scenario(), Exhaustive(places=(0, 1))
    solver = SOLVERS["ddlo"](scenario.problem, 0)
    rng = np.random.default_rng(seed_for(0, "ddlo"))
    ratios = []
    for i in range(20_000):
        problem = scenario.draw(rng)
        places = solver.place(problem)
        if i >= 16_000 and i % 20 == 0:
            optimum, chosen = evaluate(problem, np.stack([best.place(problem), places])).cost_B
            ratios.append(optimum / chosen)
    yield Line(
        section="DDLO: 3 devices with 3 tasks, device or edge, 20,000 decisions",
        name="least cost over that of the last 4,000",
        ours=float(np.mean(ratios)),
        kind="claim",
        at_least=0.99,
    )


def _three_places() -> Iterator[Line]:
    """Means over scenarios, then how much the scenarios differ."""
    found = [
        compare(random_scenario(5, 3, seed), tuple(_SHOWN), num_decisions=_DECISIONS, seed=seed)
        for seed in _SEEDS
    ]
    over = 100 * np.array([[s.late(s.ratios).mean() - 1 for s in scores] for scores in found])
    for name, mean, spread in zip(_SHOWN, over.mean(0), over.std(0, ddof=1), strict=True):
        yield Line(
            section=f"Device, edge or cloud: cost above the least possible, {len(_SEEDS)} "
            "scenarios of 5 devices with 3 tasks",
            name=f"{_SHOWN[name]} (± {spread:.2g})",
            ours=float(mean),
            unit="%",
            kind="claim" if name in _AT_MOST else "beside",
            at_most=_AT_MOST.get(name),
        )


def _larger() -> Iterator[Line]:
    for num_devices, num_tasks in ((10, 4), (20, 5)):
        scenario = random_scenario(num_devices, num_tasks, 0)
        (score,) = compare(scenario, ("ddto-refined",), num_decisions=1000)
        yield Line(
            section="Larger: DDTO, refined, above the least possible",
            name=f"{num_devices} devices with {num_tasks} tasks",
            ours=100 * float(score.late(score.ratios).mean() - 1),
            unit="%",
            kind="claim",
            at_most=2.0,
        )


def _larger_plain() -> Iterator[Line]:
    for num_devices, num_tasks in ((10, 4), (20, 5)):
        scenario = random_scenario(num_devices, num_tasks, _SEEDS[0])
        for score in compare(scenario, ("ddto", "cloud"), num_decisions=_DECISIONS):
            yield Line(
                section="Larger: plain DDTO and the cloud, above the least possible",
                name=f"{_SHOWN[score.solver]}, {num_devices} devices with {num_tasks} tasks",
                ours=100 * float(score.late(score.ratios).mean() - 1),
                unit="%",
                kind="beside",
            )


def _change() -> Iterator[Line]:
    for name, load, signal in (("a tenth of the signal", 1.0, 0.1), ("twice the load", 2.0, 1.0)):
        yield Line(
            section="After a change: decisions until 20 in a row cost at most 5 % above the least, "
            "the slower of 2 scenarios",
            name=name,
            ours=max(
                decisions_after_change(random_scenario(5, 3, seed), load=load, signal=signal)
                for seed in range(2)
            ),
            kind="claim",
            at_most=500,
        )


def _carried() -> Iterator[Line]:
    for num_devices, num_tasks in ((5, 3), (20, 5)):
        problem = random_scenario(num_devices, num_tasks, 0).problem
        places = Priced().place(problem)
        yield Line(
            section="Carried out on the virtual cluster: delay and energy, off the predicted",
            name=f"{num_devices} devices with {num_tasks} tasks",
            ours=100 * carry_out(problem, places).off(evaluate(problem, places)),
            unit="%",
            kind="claim",
            at_most=5.0,
        )


def decisions_after_change(
    scenario: Scenario, *, load: float, signal: float, before: int = 700, most: int = 1000
) -> int:
    """How many decisions refined DDTO takes until the mean of the next 20 is within 5 %.

    Args:
        scenario: what it has learned.
        load: times the load of every task, from then on.
        signal: times the signal of every device.
        before: decisions before the change.
        most: to be tried after it; the answer where it doesn't come back.
    """
    solver = SOLVERS["ddto-refined"](scenario.problem, 0)
    rng = np.random.default_rng(seed_for(0, "change"))
    for _ in range(before):
        solver.place(scenario.draw(rng))
    loads = np.full(scenario.problem.num_tasks, float(load))
    signals = np.full(len(scenario.devices), float(signal))
    changed = replace(scenario, problem=scenario.problem.changed(loads, signals))
    ratios: list[float] = []
    for i in range(most):
        problem = changed.draw(rng)
        cost = float(evaluate(problem, solver.place(problem)).cost_B[0])
        dual = Priced()
        dual.place(problem)
        ratios.append(cost / dual.bound)
        if i >= 19 and np.mean(ratios[-20:]) <= 1.05:
            return i - 19
    return most
