"""Finds a script's learning-rate schedulers, and reads how long each one is, and how high."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Sequence
from types import CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from thinwire._base.patching import Patch, patch
from thinwire._base.torch_internals import inner_schedulers
from thinwire.loop.base._wrappers import alive, unwrapped

_LONGEST = 1 << 24

_EACH_STEP = 200
"""So many first steps of a schedule are all searched for its peak, and later ones 3 % apart."""


def schedulers_for(optimizers: Sequence[Optimizer]) -> list[Any]:
    """The schedulers of these optimizers, without those that another one steps."""
    found = alive("torch.optim.lr_scheduler", "LRScheduler", optimizers[0])
    inner = {id(each) for outer in found for each in inner_schedulers(outer)}
    own = {id(optimizer) for optimizer in optimizers}
    return [
        each
        for each in found
        if id(each) not in inner and id(unwrapped(vars(each).get("optimizer"))) in own
    ]


def route_steps(scheduler: Any, around: Callable[..., Any]) -> Patch:
    """Make one scheduler's `step` call `around(plain, *args, **kwargs)`. Its class is patched,
    because `state_dict()` copies all that the object has."""

    def routed(plain: Callable[..., Any], called: Any, /, *args: Any, **kwargs: Any) -> Any:
        if called is not scheduler:
            return plain(called, *args, **kwargs)
        return around(MethodType(plain, called), *args, **kwargs)

    return patch("torch.optim.lr_scheduler.LRScheduler.step", routed, on=type(scheduler))


def steps_of(scheduler: Any) -> int:
    """How often a scheduler has been stepped. A `ChainedScheduler` keeps no count of its own."""
    inner = (steps_of(each) for each in inner_schedulers(scheduler))
    return vars(scheduler).get("last_epoch", max(inner, default=0))


def peak_of(optimizers: Sequence[Optimizer]) -> float:
    """The highest rate that these optimizers' schedulers will set; 0 if they don't say."""
    return max(map(_peak, schedulers_for(optimizers)), default=0.0)


def _peak(scheduler: Any, limit: float = math.inf) -> float:
    own = vars(scheduler)
    if not (inner := inner_schedulers(scheduler)):
        named = own.get("max_lrs") or [own.get("max_lr")]
        named = [rate for rate in named if isinstance(rate, float)]
        return max([_highest_rate(scheduler, limit), *named])
    if "_milestones" in own:
        starts = [0, *own["_milestones"], limit]
        return max(_peak(each, starts[i + 1] - starts[i]) for i, each in enumerate(inner))
    base = max(float(x.get("initial_lr", 0)) for x in scheduler.optimizer.param_groups)
    return base and base * math.prod(max(_peak(each, limit) / base, 1) for each in inner)


def _highest_rate(scheduler: Any, limit: float) -> float:
    """Ask a twin of the scheduler, which has groups of its own, for its rates."""
    limit = min(limit, schedule_length(scheduler, probe=False) or _LONGEST)
    step, highest = 0, 0.0
    try:
        twin = copy.copy(scheduler)
        groups = [x | {"lr": x["initial_lr"]} for x in scheduler.optimizer.param_groups]
        twin.optimizer = SimpleNamespace(param_groups=groups)
        if "lr_lambdas" in vars(twin):
            twin.lr_lambdas = [_twin(factor) for factor in twin.lr_lambdas]
        with warnings.catch_warnings(action="ignore"):  # that `get_lr` is only for `step`
            while step < limit:
                twin.last_epoch = step
                rates = [float(rate) for rate in twin.get_lr()]
                highest = max(highest, *rates)
                # Some go on from the last rate, which would be wrong after a jump.
                for group, rate in zip(groups if step < _EACH_STEP else (), rates, strict=False):
                    group["lr"] = rate
                step += 1 if step < _EACH_STEP else step // 32
    except Exception:  # the script's own function, or a scheduler that goes by a metric
        pass
    return highest


def schedule_length(scheduler: Any, *, probe: bool, final: bool = False) -> int:
    """After how many of its steps a scheduler has brought the rate down; 0 if it doesn't say.

    Args:
        scheduler: A scheduler of torch or transformers.
        probe: Whether to call a `LambdaLR`'s function to find where it stops falling, which may be
            too early.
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

    def has_turned(step: int) -> bool:
        # A jump of the search may pass a whole warm-up, and land where the next cycle falls.
        return at(step + 1) >= at(step) or at(step) > at(before)

    try:
        factor = _twin(factor)
        step, peak = 0, at(0)
        if at(0) != peak:  # it counts its calls
            return 0
        while step < _LONGEST:
            before, step = step, step + 1 + step // 16
            peak = max(peak, at(before))
            if peak and min(at(before), at(step)) <= peak / 5 and has_turned(step):
                end = _first(has_turned, before, step)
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
