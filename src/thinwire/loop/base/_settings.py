"""An optimizer's settings, and those that a script has changed since its checkpoint.

Loading an optimizer or a scheduler overwrites its settings. A training changes them too, so the
script's are compared with those that the saved training started with.
"""

from __future__ import annotations

import inspect
import math
import weakref
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
import torch
from torch.optim import SGD, Optimizer
from torch.optim.lr_scheduler import LRScheduler

from thinwire.loop.runtime.checkpoint import IMPLEMENTATION

Settings: TypeAlias = list[dict[str, Any]]

_started: weakref.WeakKeyDictionary[Optimizer, Settings] = weakref.WeakKeyDictionary()
_OF_SCHEDULERS = ("lr", "max_lr", "min_lr", "max_momentum", "base_momentum", "swa_lr")


def settings_of(optimizer: Optimizer) -> Settings:
    """The numbers, flags and texts of each parameter group; one-element arrays as numbers."""
    return [
        {
            k: plain
            for k, v in group.items()
            if k not in IMPLEMENTATION and (plain := _plain(v)) is not None
        }
        for group in optimizer.param_groups
    ]


def _plain(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return float(value) if value.numel() == 1 else None
    # A schedule may be an array. Its float64 is a subclass of float, which no message can hold.
    if isinstance(value, np.generic | np.ndarray):
        value = value.item() if value.size == 1 else None
    if isinstance(value, tuple):
        parts = [_plain(part) for part in value]
        return parts if all(isinstance(part, (int, float)) for part in parts) else None
    return value if isinstance(value, (bool, int, float, str)) else None


def same_setting(first: Any, second: Any) -> bool:
    """Whether two ranks' values of a setting, or lists of them, differ at most by rounding.

    Each system has its own `cos`, `exp` and `pow`. Their last bit is a share of the peak rate, so
    it can be a large share of a rate that has fallen almost to zero.

    >>> same_setting([0.1 + 0.2, 1e-20], [0.3, 2e-20]), same_setting(1e-7, 1.001e-7)
    (True, False)
    """
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(same_setting, first, second))
    if isinstance(first, float) and isinstance(second, float):
        return math.isclose(first, second, rel_tol=1e-6, abs_tol=1e-15)
    return first == second


def adopt(optimizer: Optimizer, settings: Settings) -> None:
    """Give an optimizer the settings of another rank's."""
    for group, theirs in zip(optimizer.param_groups, settings, strict=True):
        for key, value in theirs.items():
            own = group.get(key)
            if isinstance(own, torch.Tensor):
                own.fill_(value)
            else:
                group[key] = tuple(value) if isinstance(own, tuple) else value


def note_settings(optimizer: Optimizer, anew: bool = False) -> Settings:
    """An optimizer's settings when it was first seen, before any schedule."""
    known = [] if anew else _started.get(optimizer, [])[: len(optimizer.param_groups)]
    _started[optimizer] = [*known, *map(_unscheduled, settings_of(optimizer)[len(known) :])]
    return _started[optimizer]


def _unscheduled(group: Mapping[str, Any]) -> dict[str, Any]:
    cycled = ("momentum", "betas") if "max_momentum" in group else ()
    settings = {key: value for key, value in group.items() if key not in cycled}
    if "initial_lr" in settings and "max_lr" in settings:  # OneCycleLR ignores the optimizer's rate
        del settings["initial_lr"], settings["lr"]
    elif "initial_lr" in settings:
        settings["lr"] = settings.pop("initial_lr")
    return settings


def apply_settings(
    optimizer: Optimizer,
    started: Settings | None,
    script: Settings,
    restored: Mapping[str, Any],
    anew: bool,
) -> tuple[str, str]:
    """Give a loaded optimizer the settings that its script has changed.

    Args:
        optimizer: with the checkpoint's settings.
        started: `note_settings` of the saved training; None if the checkpoint lacks them.
        script: the settings before loading.
        restored: the other objects that are loaded, by name.
        anew: whether the script has declined the checkpoint's scheduler.

    Returns:
        In words, the changes that were applied and those that were not.
    """
    schedulers = [k for k, v in restored.items() if getattr(v, "optimizer", None) is optimizer]
    applied, ignored, changes = {}, {}, []
    for index, (loaded, own) in enumerate(zip(settings_of(optimizer), script, strict=True)):
        then = _unscheduled(loaded) | (started[index] if started else {})
        # A scheduler that the checkpoint didn't have keeps its settings in the groups.
        changes.append(change := {key: own[key] for key in own if key not in loaded})
        if "initial_lr" in own and not schedulers:
            applied["the scheduler isn't loaded, so it counts its steps from 0"] = None
            if anew or "initial_lr" not in loaded:
                change |= {key: own[key] for key in own if key in (*_OF_SCHEDULERS, "initial_lr")}
        for key, new in _unscheduled(own).items():
            if (old := then.get(key, new)) == new:
                continue
            # These decide which tensors the optimizer's state has.
            shapes = isinstance(new, bool | str) or (key == "momentum" and not old)
            words = f"{key} is {old}, not {new}"
            if schedulers and key in _OF_SCHEDULERS:
                ignored[f"{words} (pass {schedulers[0]}=None to load() for a new schedule)"] = None
            elif (started is None and key not in change) or (
                shapes and not isinstance(optimizer, SGD)
            ):
                ignored[f"{words} (set it in optimizer.param_groups after load())"] = None
            else:
                applied[f"{key} from {old} to {new}"] = None
                change[key] = own[key]
                if key == "lr" and "initial_lr" in loaded:
                    change["initial_lr"] = new
    adopt(optimizer, changes)
    return "; ".join(applied), "; ".join(ignored)


def ignored_arguments(value: Any, saved: Any, saved_class: str | None = None) -> str:
    """In words, the arguments of a scheduler or a GradScaler that loading a state overwrites."""
    if not isinstance(value, LRScheduler | torch.GradScaler):
        return ""
    if saved_class not in (None, type(value).__name__):
        return f"its state is that of a {saved_class}, not of a {type(value).__name__}"
    arguments, differences = inspect.signature(type(value)).parameters, []
    for key, new in value.state_dict().items():
        old, name = saved.get(key, new), key.lstrip("_")
        if name == "schedulers":
            differences += map(ignored_arguments, getattr(value, key), old)
        elif name == "lr_lambdas" or name == "last_epoch" or callable(new):
            continue
        elif (name in arguments or name[:-1] in arguments) and repr(old) != repr(new):
            differences.append(f"{name} is {old}, not {new}")
    return "; ".join(filter(None, differences))
