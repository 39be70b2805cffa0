"""How time_to_loss.py finds a cell's learning rate, its length, and its time to the target.

A learning rate that decays makes most of its progress at the end, so the time at which a long
training passes a loss says little. A cell's time is therefore that of a whole training which is
just long enough. All rows go through the same steps:

1. On the tuning seed, and at DDP's length, the rate climbs in factors of √2 to the lowest loss.
2. That loss's distance from the target gives the length.
3. The reported seed trains with this rate and length. No run ends exactly at the target, so its
   time is corrected by what DDP needs for the difference in loss, upwards or downwards. If that
   would change the time by more than a tenth, the run is repeated with a better length instead.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from common._stored_rows import Row
from published._loss_cells import DDP_BATCHES, DIVERGED, Cell, Trial

Run: TypeAlias = Callable[[Trial], Row]

TUNING_SEED, REPORTED_SEED = 1, 2
MARGIN = 1.01
FIRST_RATES = {"SGD": 0.2, "AdamW": 0.01}
LARGEST_CORRECTION = 1.1
MOST_RUNS = 4
MOST_BATCHES = 4 * DDP_BATCHES


class NotStoredError(LookupError):
    """A run is needed that this command doesn't make."""


class Target(NamedTuple):
    """A loss to reach. Near it, DDP's final loss is proportional to its length ** -exponent."""

    loss: float
    exponent: float

    def factor(self, loss: float) -> float:
        """How many times as long a training that ended at this loss should have been."""
        return (loss / self.loss) ** (1 / self.exponent)


class Arrival(NamedTuple):
    """The run that counts for a cell, and its correction, which is None if no run has arrived."""

    trial: Trial
    result: Row
    correction: float | None

    @property
    def seconds(self) -> float:
        return self.result["seconds"] * self.correction if self.correction else math.inf


def lengthened(trial: Trial, factor: float) -> Trial:
    """The trial with so many times the batches, in whole steps of up to eight hosts."""
    batches = 8 * round(trial.batches * min(max(factor, 0.5), 2.5) / 8)
    return trial._replace(batches=min(batches, MOST_BATCHES))


def arrive(run: Run, trial: Trial, target: Target) -> Arrival:
    """Step 3 of the module. If no run ends near the target, the fastest one below it counts."""
    results: dict[Trial, Row] = {}
    while trial not in results and len(results) < MOST_RUNS:
        results[trial] = result = run(trial)
        factor = target.factor(result["loss"])
        if 1 / LARGEST_CORRECTION <= factor <= LARGEST_CORRECTION:
            return Arrival(trial, result, factor)
        if result["loss"] < DIVERGED:
            trial = lengthened(trial, factor)
    below = [Arrival(*pair, 1.0) for pair in results.items() if pair[1]["loss"] <= target.loss]
    return min(below, key=lambda each: each.seconds, default=Arrival(*results.popitem(), None))


class Search:
    """Answers for any cell by asking for runs, many of them repeatedly.

    Args:
        simulate: gives a trial's result in simulation.
        run_real: gives a trial's result on real processes.
    """

    def __init__(self, simulate: Run, run_real: Run):
        self._simulate = simulate
        self._run_real = run_real

    def best_rate(self, cell: Cell) -> Trial:
        """The tuning trial with the lowest loss. Both of its neighbours have been tried."""
        cell = _tuned_as(cell)
        base = FIRST_RATES[cell.optimizer]

        def trial(power: int) -> Trial:
            return Trial(cell, float(f"{base * 2 ** (power / 2):.2g}"), DDP_BATCHES, TUNING_SEED)

        # To begin at the rate of a similar cell only saves trials.
        similar = cell._replace(column="uneven")
        if similar == cell:
            similar = cell._replace(method="ddp")
        power = 0 if similar == cell else round(2 * math.log2(self.best_rate(similar).lr / base))
        while self._loss(trial(power)) == DIVERGED:
            power -= 1
        for step in (-1, 1):
            while self._loss(trial(power + step)) < self._loss(trial(power)):
                power += step
        return trial(power)

    def target(self, cell: Cell, seed: int = REPORTED_SEED) -> Target:
        """One percent above the final loss of DDP, at its best rate, on this cell's hosts."""
        ddp = self.best_rate(cell._replace(method="ddp"))
        exponent = math.log(self._loss(ddp) / self._loss(lengthened(ddp, 0.7)), 0.7)
        return Target(MARGIN * self._loss(ddp._replace(seed=seed)), exponent)

    def tuned(self, cell: Cell) -> Trial:
        """The reported seed's first trial."""
        best = self.best_rate(cell)
        factor = self.target(cell, TUNING_SEED).factor(self._loss(best))
        return lengthened(best, factor)._replace(cell=cell, seed=REPORTED_SEED)

    def simulated(self, cell: Cell) -> Arrival:
        trial = self.tuned(cell)
        if cell.column in ("equal", "straggler"):
            trial = self.simulated(_tuned_as(cell)).trial._replace(cell=cell)
        return arrive(self._simulate, trial, self.target(cell))

    def real(self, cell: Cell) -> Arrival:
        """It begins with the length that the simulation has needed."""
        trial, _, correction = self.simulated(cell)
        return arrive(self._run_real, lengthened(trial, correction or 1), self.target(cell))

    def _loss(self, trial: Trial) -> float:
        return self._simulate(trial)["loss"]


def _tuned_as(cell: Cell) -> Cell:
    """The uneven hosts stand for all columns of four. Only the losses of `ashl`, `adsp`, `auto`
    and the rows with `--parts auto` depend on the hosts' speeds at all."""
    has_eight = cell.column == "eight" and cell.method != "alone"
    return cell if has_eight else cell._replace(column="uneven")
