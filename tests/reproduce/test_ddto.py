"""The scenarios that DDLO and DDTO are judged by; what is learned is tested in tests/placement."""

from __future__ import annotations

import numpy as np
import pytest

from thinwire.api.reproduce import ddto
from thinwire.planner.placement import evaluate


def test_ddlo_costs_what_its_authors_formula_says():
    """Energy by the bit, and the longer of local and offloaded work; an equal uplink is optimal."""
    bits = 20e6 * 8
    places = np.array([0, 1, 1] * 3)
    upload = 2 * bits / (100e6 / 3)
    offloaded = upload + 2 * bits * 1900 / 10e9
    energy = bits * (3.25e-7 + 2 * (1.42e-7 + 1.5e-7))
    cost = 3 * (energy + max(bits * 4.75e-7, offloaded))
    found = evaluate(ddto.binary_scenario().problem, places)
    assert found.cost_B[0] == pytest.approx(cost)


def test_scenarios_differ_by_seed_and_have_the_size_asked_for():
    first, second = (ddto.random_scenario(5, 3, seed).problem for seed in (0, 1))
    assert first.num_tasks == 15
    assert first.size_T.tolist() != second.size_T.tolist()


@pytest.mark.slow
def test_changes_of_channel_and_load_are_made_up_for():
    lines = list(ddto._change())
    assert [line.holds for line in lines] == [True, True]
    assert lines[0].ours > 0
