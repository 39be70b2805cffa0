"""How much longer than usual a node takes for a step.

One draw for a node and a step, from the seed and these two alone. So it doesn't matter in how many
pieces a program computes, and all programs meet the same weather: of two methods, the faster one is
faster, and not luckier.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from thinwire.cluster.spec import Cluster
from thinwire.seeds import seed_for


class Jitter:
    """Factors of mean 1, log-normal, by step and node.

    Args:
        cluster: whose nodes say how far they deviate.
        seed: of the run.

    Attributes:
        any: whether a node deviates at all.
        before: steps before the one that has the first draw, for comparisons of programs that are
            not all looked at from their first step on.
    """

    def __init__(self, cluster: Cluster, seed: int):
        self.before = 0
        self._seed = seed
        variance = np.log1p(np.array([node.jitter for node in cluster.nodes]) ** 2)
        self._sigma, self._mean = np.sqrt(variance), -variance / 2
        self.any = bool(variance.any())

    def of(self, step: int) -> np.ndarray:
        """Each node's factor in a step, (N,). Steps count from 1; 0 is what comes before them."""
        drawn = _normal(self._seed, step - self.before, len(self._sigma))
        return np.exp(self._sigma * drawn + self._mean)


@lru_cache(maxsize=64)
def _normal(seed: int, step: int, size: int) -> np.ndarray:
    """A node's number is the same in a cluster of more nodes."""
    return np.random.default_rng(seed_for(seed, "jitter", step)).standard_normal(size)
