"""The cost by hand, and the radio's division against a general optimiser."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest

from thinwire.api.reproduce.ddto import random_scenario
from thinwire.planner.placement import Problem, evaluate
from thinwire.planner.placement.problem import Demand


def test_work_on_the_device_takes_its_time_and_energy_and_no_radio(pair):
    outcome = evaluate(pair, np.array([0, 0]))
    assert outcome.delay_BN.tolist() == [[8.0, 2.0]]
    assert outcome.energy_BN.tolist() == [[16.0, 4.0]]
    assert outcome.rate_BN.tolist() == [[0.0, 0.0]]
    assert outcome.cost_B.tolist() == [20.0 + 3 * 10.0]


def test_a_lone_upload_has_the_whole_radio(pair):
    outcome = evaluate(pair, np.array([2, 0]))
    assert outcome.rate_BN == pytest.approx(np.array([[10e6, 0.0]]))
    assert outcome.delay_BN == pytest.approx(np.array([[0.4 + 0.75, 2.0]]))
    assert outcome.energy_BN == pytest.approx(np.array([[5.0 + 0.4, 4.0]]))


def test_like_uploads_share_by_the_root_of_their_bytes_over_the_signal(pair):
    # 4 MB at full signal and 1 MB at a quarter need the same airtime.
    assert evaluate(pair, np.array([1, 1])).rate_BN == pytest.approx(np.array([[5e6, 5e6]]))
    clear = dataclasses.replace(pair, signal_N=np.ones(2))
    rates = evaluate(clear, np.array([1, 1])).rate_BN[0]
    assert rates[0] / rates[1] == pytest.approx(2.0)


def _best_by_search(problem: Problem, places: np.ndarray) -> float:
    """The least cost that scipy finds over all divisions of the radio."""
    from scipy.optimize import minimize

    demand = Demand(problem, places[None])
    sends = demand.at(np.ones(len(problem.radio_N)))[0] > 0

    def cost(logits: np.ndarray) -> float:
        rates = np.zeros(len(sends))
        rates[sends] = np.exp(logits - logits.max())
        return float(demand.outcome(rates[None] / rates.sum() * problem.rate_R[0]).cost_B[0])

    tight = {"maxiter": 4000, "maxfev": 6000, "xatol": 1e-9, "fatol": 1e-12}
    return minimize(cost, np.zeros(sends.sum()), method="Nelder-Mead", options=tight).fun


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("send_power", [0.0, 1.5])
def test_no_other_division_of_the_radio_costs_less(seed, send_power):
    problem = random_scenario(3, 3, seed).problem
    problem = dataclasses.replace(
        problem,
        send_power_N=np.full(3, send_power),
        rate_R=problem.rate_R * (0.3, 1, 5)[seed % 3],
    )
    # One task stays on each device, so that uploads and the device's own work run side by side.
    places = np.random.default_rng(seed).integers(1, 3, 9) * (np.arange(9) % 3 > 0)
    outcome = evaluate(problem, places)
    assert outcome.rate_BN.sum() <= problem.rate_R[0] * (1 + 1e-9)
    assert outcome.cost_B[0] == pytest.approx(_best_by_search(problem, places), rel=1e-6)


def test_radios_do_not_share_with_each_other(pair):
    apart = dataclasses.replace(pair, radio_N=np.array([0, 1]), rate_R=np.array([10e6, 2e6]))
    assert evaluate(apart, np.array([1, 2])).rate_BN == pytest.approx(np.array([[10e6, 2e6]]))


def test_rate_that_saves_nothing_is_left_over(pair):
    free = dataclasses.replace(
        pair,
        owned_TN=np.array([[1.0, 0.0], [1.0, 0.0]]),
        send_power_N=np.zeros(2),
    )
    outcome = evaluate(free, np.array([0, 1]))  # 8 s of own work hide 1 MB and a second at the edge
    assert outcome.rate_BN[0, 0] == pytest.approx(1e6 / 7)
    assert outcome.delay_BN[0, 0] == pytest.approx(8.0)


def test_loads_and_signals_change_the_work_and_not_the_latency(pair):
    twice = pair.changed(np.array([2.0, 2.0]), np.array([0.5, 1.0]))
    outcome = evaluate(twice, np.array([2, 0]))
    assert outcome.delay_BN == pytest.approx(
        np.array([[2 * 2 * 0.4 + 2 * (0.5 + 0.2) + 0.05, 4.0]])
    )
