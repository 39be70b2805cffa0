"""The model over core and memory clock of Wang et al. (arXiv:2104.00486).

With both clocks over their defaults: T = t0 + tc / fc + tm / fm and P = p0 + γ fm + c V² fc, where
V = 0.5 + 2 (fc - 0.5)². It holds inside the measured range only.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from thinwire.energy.fit import Array
from thinwire.extras import needs


@dataclass(frozen=True, kw_only=True)
class TwoClockModel:
    """Time and power of one kernel.

    Args:
        time_terms: t0, tc, tm.
        power_terms: p0, γ, c.
    """

    time_terms: Array
    power_terms: Array

    @staticmethod
    def fit(core: Array, memory: Array, time: Array, power: Array) -> TwoClockModel:
        """Least squares of the relative errors, every term 0 or more."""
        with needs("scipy", "fitting the model of GPU clocks"):
            from scipy.optimize import nnls

        ones = np.ones_like(time)
        return TwoClockModel(
            time_terms=nnls(_time_columns(core, memory) / time[:, None], ones)[0],
            power_terms=nnls(_power_columns(core, memory) / power[:, None], ones)[0],
        )

    def time(self, core: ArrayLike, memory: ArrayLike) -> Array:
        """In the unit that it was fitted in."""
        return _time_columns(core, memory) @ self.time_terms

    def power(self, core: ArrayLike, memory: ArrayLike) -> Array:
        """Watts."""
        return _power_columns(core, memory) @ self.power_terms

    def best_memory(self, core: float, low: float, high: float) -> float:
        """The memory clock of least energy at a core clock, between two bounds, in closed form."""
        gain = float(self.power(core, 0.0) * self.time_terms[2])
        cost = float(self.power_terms[1] * self.time(core, math.inf))
        return min(max(math.sqrt(gain / cost), low), high) if cost else high


def _time_columns(core: ArrayLike, memory: ArrayLike) -> Array:
    fc, fm = np.broadcast_arrays(core, memory)
    return np.stack([np.ones(fc.shape), 1 / fc, 1 / fm], axis=-1)


def _power_columns(core: ArrayLike, memory: ArrayLike) -> Array:
    fc, fm = np.broadcast_arrays(core, memory)
    return np.stack([np.ones(fc.shape), fm, (0.5 + 2 * (fc - 0.5) ** 2) ** 2 * fc], axis=-1)
