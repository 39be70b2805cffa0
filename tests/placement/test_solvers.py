"""Every solver against all decisions, tried one by one."""

from __future__ import annotations

import numpy as np
import pytest

from thinwire.api.reproduce.ddto import random_scenario
from thinwire.errors import InputError
from thinwire.planner.placement import Exhaustive, Priced, Problem, evaluate
from thinwire.planner.placement.bounds import MixedInteger
from thinwire.planner.placement.solvers import Everywhere, Greedy, Random


def cost(problem: Problem, places: np.ndarray) -> float:
    return float(evaluate(problem, places).cost_B[0])


@pytest.fixture(scope="module", params=range(4))
def small(request) -> tuple[Problem, float]:
    """A problem of 3 devices with 2 tasks, and its optimum."""
    problem = random_scenario(3, 2, request.param).problem
    return problem, cost(problem, Exhaustive().place(problem))


def test_no_solver_beats_all_decisions_and_the_good_ones_come_near(small):
    problem, optimum = small
    for solver in (Everywhere(0), Everywhere(1), Everywhere(2), Random(0)):
        assert cost(problem, solver.place(problem)) >= optimum
    for solver in (Greedy(), Priced(), MixedInteger()):
        assert optimum <= cost(problem, solver.place(problem)) * (1 + 1e-9) <= 1.02 * optimum


@pytest.mark.parametrize("solver", [Priced(), MixedInteger()])
def test_the_optimum_lies_just_above_the_bound(small, solver):
    problem, optimum = small
    solver.place(problem)
    assert 0.97 * optimum <= solver.bound <= optimum * (1 + 1e-9)


def test_more_decisions_than_can_be_tried_are_refused():
    problem = random_scenario(4, 3, 0).problem
    with pytest.raises(InputError, match=r"12 tasks have 3\^12 placements.*mixed-integer"):
        Exhaustive().place(problem)


def test_solvers_place_by_radio():
    """Two gateways are two problems."""
    import dataclasses

    one = random_scenario(2, 2, 0).problem
    two = dataclasses.replace(one, radio_N=np.array([0, 1]), rate_R=np.array([2e6, 1e5]))
    optimum = cost(two, Exhaustive().place(two))
    for solver in (Priced(), MixedInteger()):
        assert cost(two, solver.place(two)) == pytest.approx(optimum, rel=0.01)
        assert solver.bound <= optimum * (1 + 1e-9)
