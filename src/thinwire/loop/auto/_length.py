"""The length of a plain loop, as far as its schedulers and its loader tell it."""

from __future__ import annotations

import copy
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from thinwire._base.torch_internals import inner_schedulers
from thinwire.loop.core._loop import Loop
from thinwire.loop.data._timing import LoadingClock
from thinwire.loop.hooks._wrappers import alive
from thinwire.loop.pacing import schedulers_of
from thinwire.wire.base import Comm

_LONGEST = 1 << 24

_WATCHED = 4
"""Steps after which a scheduler shows whether it counts steps or epochs."""


class LengthWatch:
    """Finds a script's length in its first steps, so that a warning needn't wait for its end.

    Args:
        optimizer: the script's optimizer.
        comm: this rank's endpoint.
        on_length: called once with the steps of the whole training; 0 if unknown.

    Attributes:
        stop: ends the watch.
    """

    def __init__(self, optimizer: Optimizer, comm: Comm, on_length: Callable[[int], None]):
        self.optimizer = optimizer
        self.comm = comm
        self.steps = 0
        self._on_length = on_length
        self._is_new = False
        self._loading = LoadingClock(float)  # it only counts, so its clock stays at 0
        self._batches: list[Counter[int]] = []
        self.stop = self._loading.start()

    def after_step(self, *_: Any) -> None:
        """The optimizer has stepped."""
        if self.steps == _WATCHED:
            return
        self.steps += 1
        self._batches.append(self._loading.batches.copy())
        if self.steps == 1:
            # The count of a resumed scheduler doesn't show whether it is of steps or of epochs.
            self._is_new = any(each.last_epoch <= 1 for each, _ in schedulers_of([self]))
        elif self.steps == _WATCHED:
            self.stop()
            epoch = epoch_steps(self._batches)
            self._on_length(scheduled_steps(self, epoch, probe=True) if self._is_new else 0)


def epoch_steps(batches: Sequence[Counter[int]]) -> float:
    """The steps of a pass over the loader that has fed the last steps; 0 if unknown.

    Args:
        batches: `LoadingClock.batches` after each of two or more steps.
    """
    # Lengths whose batches came in each of the last steps; a test set's came all at once.
    steady = [n for n in batches[-1] if n and batches[-1][n] > batches[-2][n]]
    if len(steady) != 1:
        return 0.0
    counts = [each[steady[0]] for each in batches]
    return steady[0] / max(statistics.median(b - a for a, b in pairwise(counts)), 1)


def least_steps(loops: Sequence[Loop]) -> int:
    """The least length that the schedulers allow before the first step, when they may count steps
    or epochs; 0 if they don't say."""
    lengths = (schedule_length(scheduler, probe=True) for scheduler, _ in schedulers_of(loops))
    length = max(lengths, default=0)
    if length and alive("accelerate.scheduler", "AcceleratedScheduler", loops[0].optimizer):
        return length // loops[0].comm.size  # Accelerate steps it once for each rank
    return length


def scheduled_steps(loop: Loop | LengthWatch, epoch: float = 0.0, *, probe: bool = False) -> int:
    """The training's length as the loop's schedulers know it; 0 if they don't.

    Args:
        loop: after its first steps.
        epoch: the steps of a pass over the loader, for schedulers that count epochs; 0 if unknown.
        probe: call a `LambdaLR`'s function to find where it stops falling, which may be too early.
    """
    steps = 0.0
    for scheduler, _ in schedulers_of([loop]):
        end, size = schedule_length(scheduler, probe=probe), loop.comm.size
        if loop.steps > 2 and scheduler.last_epoch in (size * (loop.steps - 1), size * loop.steps):
            steps = max(steps, end / size)  # Accelerate steps it once for each rank
        elif scheduler.last_epoch >= loop.steps - 2:
            steps = max(steps, end)
        elif epoch and abs(scheduler.last_epoch - loop.steps // epoch) <= 1:
            steps = max(steps, end * epoch)
    return int(steps) if steps > loop.steps else 0


def schedule_length(scheduler: Any, *, probe: bool, final: bool = False) -> int:
    """After how many of its steps a scheduler has brought the rate down; 0 if it doesn't say.

    Args:
        scheduler: A scheduler of torch or transformers.
        probe: See `scheduled_steps`.
        final: Whether the caller ends the training there. A script may train on at a low rate, or
            begin another cycle. So unless the scheduler names its length, the rate must stay at 0.
    """
    own = vars(scheduler)
    if inner := inner_schedulers(scheduler):
        if "_milestones" not in own:  # chained ones act together
            return max(schedule_length(each, probe=probe, final=final) for each in inner)
        last = schedule_length(inner[-1], probe=probe, final=final)
        return last and last + own["_milestones"][-1]
    factors = own.get("lr_lambdas", ())
    for part in (scheduler, *factors):
        values = getattr(part, "keywords", None) or getattr(part, "__dict__", {})
        for key in ("total_steps", "T_max", "num_training_steps"):
            if values.get(key):
                return int(values[key])
    if "power" in own or own.get("end_factor", 1) < own.get("start_factor", 0):
        reaches_zero = own.get("power") or own.get("end_factor") == 0
        return int(own.get("total_iters", 0)) if reaches_zero or not final else 0
    if not (probe and isinstance(scheduler, LambdaLR)):
        return 0
    if not final:
        return _lowest_at(factors[0])
    ends = [_lowest_at(factor, stays_zero=True) for factor in factors]
    return max(ends) if all(ends) else 0


def _lowest_at(factor: Callable[[int], float], stays_zero: bool = False) -> int:
    """The first step at which a schedule that has fallen to a fifth of its peak stops falling.

    >>> _lowest_at(lambda step: min(step / 20, 1 - step / 300)), _lowest_at(lambda step: 1.0)
    (300, 0)
    >>> _lowest_at(lambda step: 0.1 ** (step // 30))  # it falls again later
    0
    """

    def at(step: int) -> float:
        return max(float(factor(step)), 0.0)

    try:
        factor = _twin(factor)
        step, peak = 0, at(0)
        if at(0) != peak:  # it counts its calls
            return 0
        while step < _LONGEST:
            before, step = step, step + 1 + step // 16
            peak = max(peak, at(step))
            if at(step + 1) >= at(step) <= peak / 5 and peak:
                end = _first(lambda x: at(x + 1) >= at(x), before, step)
                later = [at(round(end * times)) for times in (1.1, 1.5, 2.1, 4.1)]
                if stays_zero and any(later):
                    return 0
                return end if min(later) >= at(end) - 1e-6 * peak and at(end) <= peak / 5 else 0
    except Exception:  # the script's own function, which was never meant for these steps
        return 0
    return 0


def _twin(value: Any, depth: int = 3) -> Any:
    """A function with shallow copies of what it refers to. Some schedules count their own calls,
    and a call of the original would advance them."""
    if isinstance(value, MethodType):
        return MethodType(_twin(value.__func__, depth), copy.copy(value.__self__))
    if not (isinstance(value, FunctionType) and depth):
        return value if isinstance(value, ModuleType) else copy.copy(value)
    code, names = value.__code__, value.__globals__
    own = {name: _twin(names[name], depth - 1) for name in code.co_names if name in names}
    cells = (CellType(_twin(cell.cell_contents, depth - 1)) for cell in value.__closure__ or ())
    defaults = tuple(_twin(each, depth - 1) for each in value.__defaults__ or ())
    twin = FunctionType(code, names | own, None, defaults, tuple(cells))
    twin.__kwdefaults__ = value.__kwdefaults__
    return twin


def _first(holds: Callable[[int], bool], low: int, high: int) -> int:
    """The first step above `low` from which something holds; it does at `high`."""
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if holds(middle) else (middle, high)
    return high
