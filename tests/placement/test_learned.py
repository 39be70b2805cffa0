"""The networks learn from nothing but costs."""

from __future__ import annotations

import numpy as np
import pytest

from thinwire.api.reproduce.ddto import binary_scenario, decisions_after_change, random_scenario
from thinwire.errors import InputError
from thinwire.planner.placement import SOLVERS, Exhaustive, compare, evaluate
from thinwire.planner.placement.learned import DDTO


def test_the_same_seed_decides_the_same():
    scenario = random_scenario(2, 2, 0)
    problems = [scenario.draw(np.random.default_rng(i)) for i in range(5)]
    first, again, other = (DDTO(scenario.problem, seed, refined=False) for seed in (0, 0, 1))
    decisions = [[solver.place(p).tolist() for p in problems] for solver in (first, again, other)]
    assert decisions[0] == decisions[1] != decisions[2]


def test_ddlo_never_uses_the_cloud():
    scenario = random_scenario(3, 3, 0)
    ddlo = SOLVERS["ddlo"](scenario.problem, 0)
    for i in range(20):
        assert ddlo.place(scenario.draw(np.random.default_rng(i))).max() <= 1


@pytest.mark.slow
def test_two_places_are_chosen_within_a_per_cent_of_the_optimum():
    scenario, best = binary_scenario(), Exhaustive(places=(0, 1))
    solver = DDTO(scenario.problem, places=(0, 1))
    rng = np.random.default_rng(0)
    ratios = []
    for i in range(1000):
        problem = scenario.draw(rng)
        places = solver.place(problem)
        if i >= 700 and i % 10 == 0:
            optimum, chosen = evaluate(problem, np.stack([best.place(problem), places])).cost_B
            ratios.append(optimum / chosen)
    assert np.mean(ratios) >= 0.99


@pytest.mark.slow
def test_three_places_are_learned_to_within_2_per_cent_of_the_bound():
    scores = {s.solver: s for s in compare(random_scenario(5, 3, 0), num_decisions=1000)}
    over = {name: s.late(s.ratios).mean() - 1 for name, s in scores.items()}
    assert over["ddto-refined"] <= 0.02
    early = scores["ddto-refined"].ratios[:20].mean() - 1
    assert early > 3 * over["ddto-refined"]  # it is learned, not given
    assert min(over, key=over.__getitem__) in ("greedy", "priced")
    assert over["ddto"] < over["cloud"]
    assert scores["ddto"].ratios[-10:].mean() <= 1.05  # the plain form too, once it has learned


@pytest.mark.slow
def test_after_a_change_of_channels_it_is_back_within_500_decisions():
    assert decisions_after_change(random_scenario(5, 3, 0), load=1.0, signal=0.1) <= 500


def test_an_unknown_solver_is_refused_with_the_nearest():
    with pytest.raises(InputError, match="did you mean 'greedy'"):
        compare(random_scenario(2, 2, 0), ("gredy",))


def test_refined_proposals_find_a_place_that_no_network_thinks_of():
    """Loads never change, so the networks propose the same again and again."""
    problem = random_scenario(1, 1, 0).problem
    optimum = Exhaustive().place(problem).tolist()
    for seed in range(8):
        assert DDTO(problem, seed).place(problem).tolist() == optimum
