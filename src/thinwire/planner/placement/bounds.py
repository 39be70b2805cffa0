"""Placements with a proof: how much cheaper any other could be at most.

Given its part of the radio, a device's best placement depends on no other device. So both solvers
try each placement of one device's tasks, 3^M for M tasks, and only the radio joins the devices.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from thinwire.extras import needs
from thinwire.planner.placement.problem import PLACES, Demand, Problem


@lru_cache(maxsize=8)
def _options(owned: bytes, num_tasks: int) -> np.ndarray:
    owned_TN = np.frombuffer(owned).reshape(num_tasks, -1)
    place_T = (np.cumsum(owned_TN, axis=0) * owned_TN).sum(1).astype(int) - 1
    num_options = len(PLACES) ** (int(place_T.max()) + 1)
    return np.arange(num_options)[:, None] // len(PLACES) ** place_T % len(PLACES)


def _by_device(problem: Problem) -> tuple[np.ndarray, Demand]:
    """(O, T) decisions in which each device's tasks take every placement, and what they ask."""
    options_OT = _options(problem.owned_TN.astype(float).tobytes(), problem.num_tasks)
    return options_OT, Demand(problem, options_OT)


def _joined(problem: Problem, options_OT: np.ndarray, chosen_N: np.ndarray) -> np.ndarray:
    """(T,) places, where each device has its own row of the options."""
    return options_OT[chosen_N[problem.owned_TN.argmax(1)], np.arange(problem.num_tasks)]


class MixedInteger:
    """HiGHS over shares in steps, through scipy.

    A cost is no linear function of a share, so shares come in steps. A device whose share lies
    between two of them pays for the lower and costs what the higher would: a relaxation, so that
    `bound` holds for every placement and every division of the radio. The decision is then worth
    what `evaluate` says, with shares divided exactly.

    Args:
        step: ratio of a share to the next, above 1; the bound is loose by less than that.

    Attributes:
        bound: joules; no placement of the last problem costs less.
    """

    def __init__(self, step: float = 1.02):
        self._shares = step ** -np.arange(np.ceil(np.log(1000) / np.log(step)))[::-1]
        self.bound = 0.0

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`."""
        with needs("scipy", "the solver mixed-integer"):
            from scipy.optimize import LinearConstraint, milp
            from scipy.sparse import csr_array

        options_OT, demand = _by_device(problem)
        shares, num_devices = self._shares, len(problem.radio_N)
        costs = np.empty((num_devices, len(shares)))
        chosen = np.empty_like(costs, dtype=int)
        for i, share in enumerate(shares):
            cost_ON = demand.outcome(share * problem.rate_R[problem.radio_N]).cost_BN
            chosen[:, i], costs[:, i] = cost_ON.argmin(0), cost_ON.min(0)
        paid = np.concatenate([[0.0], shares[:-1]])
        one_each = np.kron(np.eye(num_devices), np.ones(len(shares)))
        radios = np.kron(np.eye(len(problem.rate_R))[:, problem.radio_N], paid)
        found = milp(
            costs.ravel(),
            integrality=np.ones(costs.size),
            bounds=(0, 1),
            constraints=[
                LinearConstraint(csr_array(one_each), 1, 1),
                LinearConstraint(csr_array(radios), -np.inf, 1),
            ],
        )
        assert found.x is not None, found.message  # all on their devices is always allowed
        self.bound = float(found.mip_dual_bound)
        level_N = found.x.reshape(costs.shape).argmax(1)
        return _joined(problem, options_OT, chosen[np.arange(num_devices), level_N])


class Priced:
    """A price on the radio's rate, raised until what devices would buy fits (Lagrange's dual).

    Each device takes the placement that is cheapest at that price. The more devices, the nearer it
    comes to the optimum; with few, a part of the radio may be left to a placement that is not best.

    Attributes:
        bound: joules; no placement of the last problem costs less.
    """

    def __init__(self) -> None:
        self.bound = 0.0

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`."""
        options_OT, demand = _by_device(problem)
        radio_N, rate_R = problem.radio_N, problem.rate_R
        devices = np.arange(len(radio_N))
        # In joules per byte per second, as logarithms; at the highest nobody buys.
        low, high = np.full(len(rate_R), -60.0), np.full(len(rate_R), 60.0)
        chosen = np.zeros(len(radio_N), dtype=int)
        self.bound = 0.0
        for _ in range(50):
            middle = (low + high) / 2
            rate_price = np.exp(middle)[radio_N]
            rate_ON = demand.at(rate_price)
            total_ON = demand.outcome(rate_ON).cost_BN + rate_price * rate_ON
            option_N = total_ON.argmin(0)
            dual = total_ON.min(0).sum() - np.exp(middle) @ rate_R
            self.bound = max(self.bound, float(dual))
            bought = np.bincount(radio_N, rate_ON[option_N, devices], len(rate_R))
            fits = bought <= rate_R
            low, high = np.where(fits, low, middle), np.where(fits, middle, high)
            chosen = np.where(fits[radio_N], option_N, chosen)
        return _joined(problem, options_OT, chosen)
