"""Placements that need no training: everything in one place, at random, greedily, all of them."""

from __future__ import annotations

from itertools import product
from typing import Protocol

import numpy as np

from thinwire.errors import InputError
from thinwire.planner.placement.problem import PLACES, Problem, evaluate

_MOST = 3**11
_CHUNK = 8192


class Solver(Protocol):
    """Places the tasks of a problem; one that learns does so from every call."""

    def place(self, problem: Problem) -> np.ndarray:
        """(T,) numbers of `PLACES`."""
        ...


class Everywhere:
    """All tasks in one place: what no placement at all would cost."""

    def __init__(self, place: int):
        self._place = place

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`."""
        return np.full(problem.num_tasks, self._place)


class Random:
    """Each task anywhere, all places alike."""

    def __init__(self, seed: int):
        self._rng = np.random.default_rng(seed)

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`."""
        return self._rng.integers(len(PLACES), size=problem.num_tasks)


class Greedy:
    """From all tasks on their devices, moves the task that saves most, until none saves any."""

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`."""
        return improve(problem, np.zeros(problem.num_tasks, dtype=np.int64))


def improve(problem: Problem, places: np.ndarray) -> np.ndarray:
    """Move the task that saves most, until none saves any.

    Args:
        problem: what is placed.
        places: (T,) where to begin.
    """
    cost = float(evaluate(problem, places).cost_B[0])
    while True:
        moves = _moves(places)
        costs = evaluate(problem, moves).cost_B
        best = int(costs.argmin())
        if costs[best] >= cost * (1 - 1e-12):
            return places
        places, cost = moves[best], float(costs[best])


def _moves(decision: np.ndarray) -> np.ndarray:
    """The (2T, T) decisions that place one task elsewhere."""
    num_tasks = len(decision)
    moves = np.repeat(decision[None], 2 * num_tasks, axis=0)
    rows, tasks = np.arange(2 * num_tasks), np.repeat(np.arange(num_tasks), 2)
    moves[rows, tasks] = (moves[rows, tasks] + 1 + rows % 2) % len(PLACES)
    return moves


class Exhaustive:
    """Tries every decision.

    Args:
        places: those that are allowed.

    Raises:
        InputError: on placing, where there are more than 3^11 decisions.
    """

    def __init__(self, places: tuple[int, ...] = (0, 1, 2)):
        self._places = places
        self._all: dict[int, np.ndarray] = {}

    def place(self, problem: Problem) -> np.ndarray:
        """See `Solver`."""
        num = problem.num_tasks
        if len(self._places) ** num > _MOST:
            raise InputError(
                f"{num} tasks have {len(self._places)}^{num} placements, too many for an "
                f"exhaustive search: at most {_MOST:,} are tried; the mixed-integer solver has no "
                "such limit"
            )
        if num not in self._all:
            self._all[num] = np.array(list(product(self._places, repeat=num)))
        decisions = self._all[num]
        starts = range(0, len(decisions), _CHUNK)
        costs = [evaluate(problem, decisions[i : i + _CHUNK]).cost_B for i in starts]
        return decisions[np.concatenate(costs).argmin()]
