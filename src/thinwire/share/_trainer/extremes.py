"""Finds the values that a Trainer's step computes from their own past, as a running maximum.

Computing a micro-batch twice doesn't show them: the second time changes nothing, and often the
first doesn't either. So the step is tried with a very low and a very high earlier value.
"""

from __future__ import annotations

import contextlib
import dis
import itertools
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Any, Literal

import numpy as np
import torch

from thinwire.share._errors import InconclusiveError, log_error
from thinwire.share._script.globals import is_of_script
from thinwire.share._script.marks import Absent, Kept, Path, alike, name_of
from thinwire.share._script.state import State
from thinwire.share._trainer.effects import carried_over
from thinwire.share._trainer.probe import StepProbe

Past = Literal["max", "min", "size", "fresh", "unwritten"]
"""A "size" is that of a cache which grows when needed. A "fresh" value doesn't use its past."""

_FAR = 1e30


@contextlib.contextmanager
def noting_stores(names: dict[Any, bool]) -> Iterator[None]:
    """Add the names that the script's functions in this block assign, and whether that line ran.

    No look at a step's effects can take the place of this. `longest = max(longest, tokens)` changes
    nothing in most batches. If a later batch passes the maximum and its pieces don't, no host sees
    a change, and the value would stay too low without a word.

    Only the names whose line ran are safe to try. A far value for any other might keep a loop
    from ending, or open a branch that saves a "best" model.
    """
    lines: defaultdict[CodeType, set[int | None]] = defaultdict(set)

    def note(frame: FrameType, *_: Any) -> Any:
        if not is_of_script(frame.f_globals.get("__name__")):
            return None
        lines[frame.f_code].add(frame.f_lineno)
        return note

    debugger = sys.gettrace()
    sys.settrace(note)
    try:
        yield
    finally:
        sys.settrace(debugger)
    for code, numbers in lines.items():
        for last, store in itertools.pairwise(dis.get_instructions(code)):
            is_key = store.opname == "STORE_SUBSCR" and isinstance(last.argval, str)
            if is_key or store.opname in ("STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF"):
                name = f"[{last.argval}]" if is_key else store.argval
                has_run = store.positions is not None and store.positions.lineno in numbers
                names[name] = names.get(name, False) or has_run


def stored_name(state: State, path: Path) -> Any:
    """What `noting_stores` calls a path."""
    key = path[-1]
    if len(path) > 2 and isinstance(state.get(path[:-1]), dict):
        return f"[{key}]"
    return name_of(path).rpartition(" ")[2] if key == "cell_contents" else key


def is_measure(mark: Any) -> bool:
    """Whether it is a single real number, which may be a mean over rows."""
    if isinstance(mark, Kept):
        return mark.values.numel() == 1 and mark.values.is_floating_point()
    return isinstance(mark, float | np.floating)


def examine(
    state: State, path: Path, usual: StepProbe, probe: Callable[[], StepProbe]
) -> Past | None:
    """How a step treats the earlier value at a path. None if that is no number or small tensor.

    Args:
        state: The state before the step.
        path: What to examine.
        usual: What `probe` gives in that state.
        probe: Computes a piece, and restores the state.

    Raises:
        UndividableError: The value depends on its past in a way that hosts can't combine.
    """

    def mark_after(trial: StepProbe, place: Path) -> Any:
        return trial.effects.get(place, state.marks.get(place, Absent))

    value = mark_after(usual, path)
    trials = []
    survives = []
    for earlier in _extremes(value):
        mark = Kept(earlier) if isinstance(earlier, torch.Tensor) else earlier
        state.put(path, earlier)
        try:
            trials.append(probe())
        except Exception as error:
            log_error("a trial with another value", error, may_fail=True)
            has_table = any(isinstance(effect, Kept) for effect in usual.effects.values())
            if path in usual.effects and trials and type(value) is int and has_table:
                raise InconclusiveError from None  # a cache is too short, until this step is over
            if path in usual.effects:
                raise carried_over(path) from None
            return "unwritten"
        finally:
            state.restore([path])  # also where the trial's tensor has the values of the script's
        survives.append(alike(mark, mark_after(trials[-1], path)))
    if not trials:
        return None
    if all(survives):
        return "unwritten"
    low, high = trials
    gradients = usual.gradients
    if any(gradients.mismatch([x.gradients.rows], usual.still.epsilon) for x in trials):
        raise carried_over(path)
    if alike(mark_after(low, path), mark_after(high, path)):
        return "fresh"
    places = {**low.effects, **high.effects}.keys() - {path}
    others = [mark_after(low, x) for x in places if not alike(*(mark_after(y, x) for y in trials))]
    if isinstance(value, Kept) or not any(survives) or low.outcome != high.outcome:
        raise carried_over(path)
    if others:
        if type(value) is int and all(isinstance(mark, Kept) for mark in others):
            return "size"
        raise carried_over(path)
    return "max" if survives[1] else "min"


def _extremes(mark: Any) -> list[Any]:
    if isinstance(mark, bool | np.bool_):
        return [False, True]
    if isinstance(mark, int | float | np.integer | np.floating):
        return [-_FAR, _FAR]
    if not isinstance(mark, Kept) or not mark.is_whole or mark.values.is_complex():
        return []
    tensor = mark.values
    if tensor.dtype == torch.bool:
        return [torch.zeros_like(tensor), torch.ones_like(tensor)]
    if tensor.is_floating_point():
        far = min(_FAR, torch.finfo(tensor.dtype).max)
        return [torch.full_like(tensor, -far), torch.full_like(tensor, far)]
    # These may be indices, and one that is out of range would end a card's work for good.
    return [torch.zeros_like(tensor), tensor.clone()]
