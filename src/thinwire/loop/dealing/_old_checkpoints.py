"""Opens the checkpoints in which 0.9.0 has left a stand-in for a scheduler's `step`.

Such a scheduler's state has the key "step". Its value refers to `_note` in `_schedule.py`, and to
copies of the scheduler and its optimizer.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

import torch

from thinwire.loop.base._wrappers import alive

_MARK = "thinwire.loop.dealing._schedule._note"


def step_restored(calls: list[Any], _: Any, *args: Any, **kwargs: Any) -> None:
    """Called in place of the `step` of a scheduler that has loaded such a state, under any
    launcher. Gives it its own `step` back, and takes that."""
    for scheduler in alive("torch.optim.lr_scheduler", "LRScheduler", frozen=True):
        if any(x is calls for x in getattr(vars(scheduler).get("step"), "args", ())):
            del scheduler.step
            scheduler.step(*args, **kwargs)


def load_without_stand_in(plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """`torch.load`, which refuses such a file by default. All that it would have to import is then
    read as an object that does nothing, so loading still runs no code."""
    file: Any = args[0] if args else kwargs.get("f")
    start = file.tell() if hasattr(file, "seekable") and file.seekable() else None

    def rewound() -> Any:
        if start is not None:
            file.seek(start)
        return file

    try:
        return plain(*args, **kwargs)
    except pickle.UnpicklingError as refusal:
        try:
            names = torch.serialization.get_unsafe_globals_in_checkpoint(rewound())
            if _MARK not in names:
                raise refusal
            with torch.serialization.safe_globals([(_inert(), name) for name in names]):
                rewound()
                return _cleaned(plain(*args, **kwargs))
        except (pickle.UnpicklingError, ValueError, RuntimeError, OSError):
            raise refusal from None


class _Inert:
    def __init__(self, *_: Any):
        pass

    def __setstate__(self, _: Any) -> None:
        pass


def _inert() -> type[_Inert]:
    return type("Inert", (_Inert,), {})  # torch keeps one name for each class


def _cleaned(value: Any) -> Any:
    if isinstance(value, dict):
        if isinstance(value.get("step"), _Inert):
            del value["step"]
        parts = value.values()
    else:
        parts = value if isinstance(value, list | tuple) else ()
    if isinstance(value, _Inert) or (isinstance(value, type) and issubclass(value, _Inert)):
        raise pickle.UnpicklingError("the script has stored an object of its own, too")
    for part in parts:
        _cleaned(part)
    return value
