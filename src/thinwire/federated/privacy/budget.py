"""The budget of differential privacy. Opacus does the accounting.

Every release is a sum over all patients, of vectors of norm 1 at most, plus Gaussian noise. Nothing
is sampled, so the sampling rate is 1.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Iterable
from dataclasses import dataclass

from thinwire.errors import InputError
from thinwire.extras import needs

DELTA = 1e-5
"""The default δ."""

# Opacus' own orders of Rényi divergence end at 63, which can't certify an ε below 0.11.
_LEAST, _MOST = 0.2, 100.0


def check_budget(epsilon: float, delta: float) -> None:
    """Raise an `InputError` for a budget that can't be accounted for."""
    if not _LEAST <= epsilon <= _MOST:
        raise InputError(f"epsilon = {epsilon:g}: it must be {_LEAST:g} to {_MOST:g}, such as 3")
    if not 0 < delta <= 0.01:
        raise InputError(f"delta = {delta:g}: it must be above 0 and at most 0.01, such as 1e-5")


@dataclass(frozen=True, kw_only=True)
class Budget:
    """What one run may release.

    Args:
        epsilon: for all of its releases together.
        delta: likewise.
        releases: how many noised sums it takes.
        shared_by: so many sites' noise together suffices; 1 without secure sums.
        run: its id. A resumed run has the same, and goes on with what is left.
    """

    epsilon: float
    delta: float
    releases: int
    shared_by: int = 1
    run: str = ""

    def __post_init__(self) -> None:
        check_budget(self.epsilon, self.delta)
        if min(self.releases, self.shared_by) < 1:
            raise InputError(f"{self}: releases and shared_by must be at least 1")

    @property
    def noise(self) -> float:
        """The deviation that the noise in a sum needs: Opacus' noise multiplier."""
        return _multiplier(self.epsilon, self.delta, self.releases)

    @property
    def site_noise(self) -> float:
        """The deviation of the noise that each site adds."""
        return self.noise / self.shared_by**0.5


@functools.cache
def _multiplier(epsilon: float, delta: float, releases: int) -> float:
    with needs("opacus", "--epsilon"):
        from opacus.accountants.utils import get_noise_multiplier
    with warnings.catch_warnings(action="ignore"):  # of orders at the edge, while it searches
        try:
            return get_noise_multiplier(
                target_epsilon=epsilon,
                target_delta=delta,
                sample_rate=1,
                steps=releases,
                accountant="rdp",
                epsilon_tolerance=epsilon / 1000,
            )
        except ValueError:
            raise InputError(
                f"epsilon = {epsilon:g} is too small for delta = {delta:g}: raise one of them"
            ) from None


def epsilon_of(history: Iterable[tuple[float, int]], delta: float) -> float:
    """The ε of several runs, each given by its noise multiplier and its number of releases."""
    with needs("opacus", "--epsilon"):
        from opacus.accountants import RDPAccountant
    accountant = RDPAccountant()
    accountant.history = [(noise, 1.0, count) for noise, count in history if count]
    with warnings.catch_warnings(action="ignore"):
        return float(accountant.get_epsilon(delta))
