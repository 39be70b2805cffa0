"""Pairs of workers, chosen by bandwidth and by when they last met.

Shape suffixes: N workers.
"""

from __future__ import annotations

import bisect
import functools
from typing import Literal, TypeAlias

import numpy as np

from thinwire.seeds import seed_for

Pairs: TypeAlias = tuple[tuple[int, int], ...]
Rule: TypeAlias = Literal["paper", "code", "random"]

_CHOICES = 3
"""Fast links that an automatic threshold leaves each worker: with fewer the same pairs recur."""

_MARGIN = 0.95
"""Links this close to the slowest one that is needed count as fast, too."""

_TRIES = 8
"""Greedy matchings that are tried before the blossom algorithm, which costs about fifty."""


class Coordinator:
    """Says who meets whom. Its answer depends only on the seed, the round, the rates and `met_NN`,
    so every worker runs a copy and no assignment is ever sent.

    A round takes a random maximum matching of the fast links. When the pairs of the last `window`
    rounds don't connect all workers, it takes one of the pairs that haven't met for longer.

    Args:
        rates_NN: bytes per second; the slower direction counts. Infinite where unknown.
        seed: of the run.
        threshold: links above this rate are fast. None takes the highest rate that leaves each
            worker three links and all workers a partner.
        window: rounds for which a pair counts as recent.
        rule: for workers that the matching leaves out. "paper" pairs them at random; "code" then
            pairs all workers at random, as the authors' code does; "random" always does.

    Attributes:
        met_NN: the round in which each pair last met.

    >>> rates = np.array([[0, 9, 1, 1], [9, 0, 1, 1], [1, 1, 0, 9], [1, 1, 9, 0]])
    >>> Coordinator(rates).pairs(0)
    ((0, 1), (2, 3))
    """

    def __init__(
        self,
        rates_NN: np.ndarray,
        *,
        seed: int = 0,
        threshold: float | None = None,
        window: int = 10,
        rule: Rule = "paper",
    ):
        self.met_NN = np.zeros(rates_NN.shape, dtype=np.int64)
        self._seed, self._threshold, self._window, self._rule = seed, threshold, window, rule
        self.update(rates_NN)

    def update(self, rates_NN: np.ndarray) -> None:
        """From now on choose by these rates."""
        rates = np.minimum(rates_NN, rates_NN.T)
        self._fast = _fast_links(rates) if self._threshold is None else rates > self._threshold

    def pairs(self, step: int) -> Pairs:
        """Who meets in a round, counted from 0. Of an odd number of workers one rests."""
        size, seed = len(self.met_NN), seed_for(self._seed, "pairs", step)
        found: Pairs = ()
        if self._rule != "random":
            age = step - self.met_NN
            allowed = self._fast if connected(age < self._window) else age > self._window
            found = matching(allowed, seed)
        if self._rule == "code" and len(found) < size // 2:
            found = ()
        if len(found) < size // 2:
            taken = {rank for pair in found for rank in pair}
            rest = [rank for rank in shuffled(size, seed_for(seed, "rest")) if rank not in taken]
            found += tuple(zip(rest[::2], rest[1::2], strict=False))
        return tuple(sorted((min(pair), max(pair)) for pair in found))

    def record(self, step: int, pairs: Pairs) -> None:
        """Note that these pairs have met."""
        for a, b in pairs:
            self.met_NN[a, b] = self.met_NN[b, a] = step

    def play(self, rounds: int) -> list[Pairs]:
        """Choose and record the pairs of the first rounds."""
        found = []
        for step in range(rounds):
            found.append(self.pairs(step))
            self.record(step, found[-1])
        return found


def _fast_links(rates_NN: np.ndarray) -> np.ndarray:
    size = len(rates_NN)
    rates_NN = np.where(np.eye(size, dtype=bool), 0.0, rates_NN)
    choices = max(1, min(_CHOICES, size // 2 - 1))
    highest = np.sort(rates_NN, axis=1)[:, -choices].min()
    falling = np.unique(rates_NN[rates_NN <= highest])[::-1].tolist()
    first = bisect.bisect_left(
        falling, True, key=lambda rate: len(matching(rates_NN >= rate, 0)) == size // 2
    )
    return rates_NN >= _MARGIN * falling[first]


def shuffled(count: int, seed: int) -> list[int]:
    """0..count-1 in random order; from raw bits, which are the same in every release of numpy."""
    return np.argsort(np.random.PCG64(seed).random_raw(count), kind="stable").tolist()


def connected(edges_NN: np.ndarray) -> bool:
    """Whether a symmetric boolean matrix joins all ranks. Runs in every step, where building a
    networkx graph would cost more than the search."""
    reached = new = np.arange(len(edges_NN)) == 0
    while new.any():
        new = edges_NN[new].any(axis=0) & ~reached
        reached = reached | new
    return bool(reached.all())


def matching(edges_NN: np.ndarray, seed: int) -> Pairs:
    """A random maximum matching of a symmetric boolean matrix, whose diagonal is ignored."""
    return _matching(edges_NN.tobytes(), len(edges_NN), seed)


@functools.lru_cache(maxsize=128)  # the workers of a virtual cluster all ask the same
def _matching(matrix: bytes, size: int, seed: int) -> Pairs:
    ends = np.argwhere(np.triu(np.frombuffer(matrix, dtype=bool).reshape(size, size), 1))
    edges, most = ends.tolist(), len(np.unique(ends)) // 2
    for attempt in range(_TRIES):
        free, found = [True] * size, []
        for place in shuffled(len(edges), seed + attempt):
            a, b = edges[place]
            if free[a] and free[b]:
                free[a] = free[b] = False
                found.append((a, b))
        if len(found) == most:
            return tuple(found)
    import networkx as nx

    # Whole weights of 64 bits: one matching is the heaviest, whichever release looks for it.
    weights = np.random.PCG64(seed).random_raw(len(edges)).tolist()
    graph = nx.Graph()
    graph.add_weighted_edges_from((a, b, w) for (a, b), w in zip(edges, weights, strict=True))
    return tuple(nx.max_weight_matching(graph, maxcardinality=True))
