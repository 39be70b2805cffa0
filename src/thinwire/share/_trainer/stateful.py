"""Keeps a shared micro-batch away from the optimizer, its scheduler, and their like.

Such an object has a `state_dict`, and is no module. Only the first host's is up to date, and no
rollback can undo what it remembers. So a piece is stopped before the script's own code uses one,
and the first host then runs that step as `python` would.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

from thinwire.share._errors import RepeatError, UndividableError
from thinwire.share._script.globals import is_of_script
from thinwire.share._script.marks import Path, name_of
from thinwire.share._script.state import State


class StatefulError(UndividableError, RepeatError):
    """A step has used such an object. That ends the sharing only if it happens in a check."""

    def __init__(self, path: Path):
        super().__init__(
            f"its step uses {name_of(path)}, whose state only the first host has",
            "Doing that in a callback would help",
        )


@contextlib.contextmanager
def guarding_stateful(state: State) -> Iterator[None]:
    """Around a piece. Raises a `StatefulError` after any such use, even if the step catches it."""
    used: list[Path] = []
    originals = {path: state.get(path) for path in state.stateful}
    is_on = True

    def on_use(path: Path) -> None:
        if is_on:  # the script may have kept a guard
            used.append(path)
            raise StatefulError(path)

    for path, original in originals.items():
        state.put(path, _Guard(original, path, on_use))
    try:
        yield
    finally:
        is_on = False
        for path, original in originals.items():
            if type(state.get(path)) is not _Guard:
                used.append(path)
            state.put(path, original)
    if used:
        raise StatefulError(used[0])


class _Guard:
    """Lets libraries through, and `optimizer.train()`, which the first host has called already."""

    def __init__(self, original: Any, path: Path, on_use: Callable[[Path], None]):
        object.__setattr__(self, "guarded", (original, path, on_use))

    def __getattribute__(self, name: str) -> Any:
        return getattr(_reach(self, is_harmless=name in ("train", "__class__")), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_reach(self), name, value)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return _reach(self)(*args, **kwargs)


def _reach(guard: _Guard, is_harmless: bool = False) -> Any:
    original, path, on_use = object.__getattribute__(guard, "guarded")
    if not is_harmless and is_of_script(sys._getframe(2).f_globals.get("__name__")):
        on_use(path)
    return original
