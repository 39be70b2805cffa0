"""What a placement takes on the virtual cluster, beside what was predicted."""

from __future__ import annotations

import numpy as np
import pytest

from thinwire.api.reproduce.ddto import random_scenario
from thinwire.planner.placement import carry_out, evaluate, load_scenario
from thinwire.planner.placement.solvers import Greedy, Random


@pytest.mark.parametrize("solver", [Greedy(), Random(0), Random(1)])
@pytest.mark.parametrize("seed", range(3))
def test_delay_and_energy_are_as_predicted(solver, seed):
    problem = random_scenario(4, 4, seed).problem
    places = solver.place(problem)
    predicted, carried = evaluate(problem, places), carry_out(problem, places)
    assert carried.delay_N == pytest.approx(predicted.delay_BN[0], rel=1e-4)
    assert carried.energy_N == pytest.approx(predicted.energy_BN[0], rel=1e-4)


def test_the_shipped_scenario_takes_what_was_predicted():
    problem = load_scenario("cameras").problem
    places = Greedy().place(problem)
    assert carry_out(problem, places).delay_N == pytest.approx(
        evaluate(problem, places).delay_BN[0], rel=1e-4
    )


def test_a_placement_by_hand(pair):
    carried = carry_out(pair, np.array([2, 0]))  # upload, backhaul, latency and work of the first
    assert carried.delay_N == pytest.approx([0.4 + 0.2 + 0.05 + 0.5, 2.0])
    assert carried.energy_N == pytest.approx([0.4 + 5.0, 4.0])
