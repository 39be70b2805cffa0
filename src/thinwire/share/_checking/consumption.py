"""Keeps a pass that consumes state on the first host, since each host has its own copy of that.

Two things show such a pass. It uses a consumable that the script's code can reach, and a guard
stops it before it has taken anything. Or the state is hidden, as in a library's object, and the
pass gives other values when it is repeated on the same batch.
"""

from __future__ import annotations

import contextlib
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from thinwire._base.torch_internals import graph_task_id
from thinwire.share._checking.noise import Judge
from thinwire.share._checking.sketch import Sketch
from thinwire.share._errors import UndividableError
from thinwire.share._script.consumables import WRITING
from thinwire.share._script.marks import Path, name_of
from thinwire.share._script.state import State

Repeat = Callable[[], Sequence[Sketch]]

_ADVICE = "Putting those items into the batch, as a dataset or a collator can, would help"


@contextlib.contextmanager
def guarding_consumables(state: State) -> Iterator[None]:
    """Around a pass that is not the script's own, whole one. The consumables stay where they are.

    Raises:
        UndividableError: The block has used or replaced a consumable, even if it caught the error.
    """
    used: list[Path] = []
    originals = {path: state.get(path) for path in state.consumables}
    guards = {path: _Guard(original, path, used) for path, original in originals.items()}
    try:
        for path, guard in guards.items():
            state.put(path, guard)
            if state.get(path) is not guard:  # as in a default argument
                raise _consumes(path, "may take")
        yield
        used += [path for path, guard in guards.items() if state.get(path) is not guard]
    except Exception:
        if not used:
            raise
    finally:
        for path, original in originals.items():
            guards[path].lift_guard()
            state.put(path, original)
    if used:
        raise _consumes(used[0], "takes")


def _consumes(path: Path, verb: str) -> UndividableError:
    reason = f"its pass {verb} items from {name_of(path)}, of which each machine has its own copy"
    return UndividableError(reason, _ADVICE)


class _Guard:
    """Stands in a consumable's place. Other threads, such as a queue's producer, get through."""

    def __init__(self, consumable: Any, path: Path, used: list[Path]):
        self.__consumable = consumable
        self.__path = path
        self.__used = used
        self.__thread: int | None = threading.get_ident()

    def lift_guard(self) -> None:
        """Let all through from now on, since somebody may have kept this object."""
        self.__thread = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__consumable if name in WRITING else self.__use(), name)

    def __bool__(self) -> bool:
        return bool(self.__consumable)

    def __next__(self) -> Any:
        return next(self.__use())

    def __iter__(self) -> Any:
        return iter(self.__use())

    def __len__(self) -> int:
        return len(self.__use())

    def __getitem__(self, key: Any) -> Any:
        return self.__use()[key]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__use()(*args, **kwargs)

    def __use(self) -> Any:
        # A GPU's backward pass runs in a thread of autograd's.
        is_in_pass = threading.get_ident() == self.__thread or graph_task_id() >= 0
        if self.__thread is not None and is_in_pass:
            self.__used.append(self.__path)
            raise _consumes(self.__path, "takes")
        return self.__consumable


class StrictJudge:
    """A `Judge` that takes a difference for rounding only if the pass can be repeated.

    The noise is measured by repeating the pass. A pass that gets another replay batch each time
    would seem so noisy that any difference is allowed.

    Args:
        judge: Compares, and measures the noise.
        usual: What this host's pass has given.
        repeat: Runs that pass again, exactly as it was.
        num_repeats: With 2, a cycle of two items shows whatever has run since the usual pass.
    """

    def __init__(self, judge: Judge, usual: Sequence[Sketch], repeat: Repeat, num_repeats: int = 2):
        self._judge = judge
        self._usual = usual
        self._repeat = repeat
        self._num_repeats = num_repeats
        self._is_repeatable = False

    def mismatch(self, expected: Sequence[Sketch], terms: Sequence[Sequence[Sketch]]) -> str:
        """As `Judge.mismatch`. Raises an UndividableError if the pass can't be repeated."""
        if not self._is_repeatable:
            if not self._differs(expected, terms):
                return ""
            if self._varies(self._usual, self._num_repeats):
                self._refuse_unless_kernels_vary()
            self._is_repeatable = True
        return self._judge.mismatch(expected, terms)

    def _refuse_unless_kernels_vary(self) -> None:
        """A GPU's atomic sums vary from run to run, which may switch a ReLU or an expert."""
        was_on = torch.are_deterministic_algorithms_enabled()
        only_warned = torch.is_deterministic_algorithms_warn_only_enabled()
        torch.use_deterministic_algorithms(True, warn_only=True)
        try:
            with warnings.catch_warnings(action="ignore"):
                varies = self._varies(self._repeat(), 2)
        finally:
            torch.use_deterministic_algorithms(was_on, warn_only=only_warned)
        if varies:
            raise UndividableError(
                "its pass gives another gradient each time for the same batch, so it takes items "
                "or random numbers from something of which each machine has its own copy",
                _ADVICE,
            )

    def _varies(self, first: Sequence[Sketch], num_repeats: int) -> bool:
        return any(self._differs(first, [self._repeat()]) for _ in range(num_repeats))

    def _differs(self, expected: Sequence[Sketch], terms: Sequence[Sequence[Sketch]]) -> bool:
        return any(
            sketch.mismatch([term[index].rows_for(sketch) for term in terms], self._judge.epsilon)
            for index, sketch in enumerate(expected)
        )
