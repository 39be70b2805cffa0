"""Stops a run whose ranks begin at different steps, because only some have found a checkpoint.

Loading different files proves nothing: rank 0 may load weights that DDP then broadcasts, and each
rank may have a file of its own. So that is only the reason to look at the outcome, which is the
optimizers' state and the loop's counters at the first training pass.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from torch import nn

from thinwire._base.importing import when_imported
from thinwire._base.observing import tell
from thinwire._base.own_code import is_programs
from thinwire._base.printing import printable
from thinwire.errors import InputError
from thinwire.loop import rank, size
from thinwire.loop.interface import (
    KEY,
    Collective,
    Forward,
    Listener,
    load_watchers,
    observer,
    optimizers_of,
    running,
)
from thinwire.wire._waiting import meets_all_ranks

_COUNTER = re.compile(
    r"((start|starting|first|initial|resume|cur|current|global|last)_)?"
    r"(epoch|step|it|iter|iteration|itr)(_num|_idx)?|completed_steps|epochs_run"
)

_MAX_LOADS = 64
"""A script may load each of its samples. A checkpoint comes before or after those."""

_CURE = (
    "All ranks must load the same checkpoint, or none. Have the script load it on every rank, from "
    "the working folder or from a folder that an argument names. A joiner then gets it, unless it "
    "has brought its own files: in that case, copy the checkpoint there"
)


class Load(msgspec.Struct, frozen=True, array_like=True):
    """A file that a rank has loaded, and the counters that it holds."""

    name: str
    counters: tuple[tuple[str, int], ...] = ()


class Outcome(msgspec.Struct):
    """Where a rank begins.

    Attributes:
        has_state: Whether an optimizer has a state.
        counters: The script's variables that count epochs or steps.
        has_part: Whether an optimizer has been loaded with the method's state.
    """

    has_state: bool
    counters: dict[str, int]
    has_part: bool = False


class Resuming:
    """Follows what a script loads until its first training.

    Args:
        store: The launcher's store.

    Attributes:
        loads: The files that this rank has loaded.
    """

    def __init__(self, store: Any):
        self.loads: list[Load] = []
        self._store = store
        self._meeting = contextlib.ExitStack()
        self._loading = contextlib.ExitStack()
        self._has_started = False
        self._prefix = ""
        self._waits = 0
        self._folders = 0

    def install(self) -> None:
        """Call before the script's first line."""
        self._loading.callback(observer.load.listen(Listener.RESUMING, self._on_load))
        when_imported("accelerate.accelerator", self._count_waits)

    def on_start(self) -> None:
        """A method has begun, so all ranks have come."""
        self._has_started = True
        self._meeting.close()

    def on_wrap(self) -> None:
        """DDP's constructor is about to wait for all ranks."""
        if self._before_folder in load_watchers:
            self._count_wait()

    def check(
        self,
        loads: Sequence[list[Load]],
        model: nn.Module | None,
        share: Callable[[str, bytes], list[bytes]],
    ) -> None:
        """Raise an InputError if the ranks begin at different steps. All ranks call. Blocks."""
        self._loading.close()
        self.loads = []
        if all(set(others) == set(loads[0]) for others in loads):
            return
        optimizers = optimizers_of(model) if model is not None else []
        has_state = any(optimizer.state for optimizer in optimizers)
        groups = [optimizer.param_groups[0] for optimizer in optimizers]
        parts = [(group, key) for group in groups for key in group if key.startswith(KEY)]
        # Ranks that step at their own speeds have saved counts of their own.
        by_speed = any(loop.method.follows_speed or loop.method.paced for loop in running)
        outcome = Outcome(has_state, {} if by_speed and all(loads) else _counters(), bool(parts))
        replies = share("outcome", msgspec.json.encode(outcome))
        outcomes = [msgspec.json.decode(reply, type=Outcome) for reply in replies]
        if difference := different_starts(loads, outcomes):
            raise InputError(f"the ranks begin at different steps: {difference}. {_CURE}")
        # The script may have broadcast what matters to it. All ranks or none resume the method.
        if parts and not all(other.has_part for other in outcomes):
            for group, key in parts:
                del group[key]
            tell(
                f"rank {rank()} has loaded its optimizer from a checkpoint, and another rank has "
                "not, so the method starts anew. Make sure that all ranks begin at the same step"
            )

    def _on_load(self, plain: Any, *args: Any, **kwargs: Any) -> Any:
        content = plain(*args, **kwargs)
        file = args[0] if args else kwargs.get("f", kwargs.get("filename"))
        file = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
        if isinstance(file, str | os.PathLike):
            items = content.items() if isinstance(content, dict) else ()
            name = os.path.abspath(file).removeprefix(os.path.join(os.getcwd(), ""))
            name = printable(name.replace(os.sep, "/"), lines=False)
            self.loads.append(Load(name, tuple(_counters_among(dict(items)).items())))
            del self.loads[_MAX_LOADS // 2 : -_MAX_LOADS // 2]
        return content

    # Accelerate's `load_state` waits for all ranks, to complete the checkpoint. A rank that has
    # found none would wait for the others elsewhere, so each says how far it has come.

    def _count_waits(self, _: object) -> None:
        if not self._has_started:
            load_watchers.append(self._before_folder)
            self._meeting.callback(load_watchers.remove, self._before_folder)
            self._meeting.callback(observer.collective.listen(Listener.START, self._on_collective))
            self._meeting.callback(observer.before_wrapper.listen(Listener.START, self._on_pass))

    def _on_collective(self, plain: Callable[[Collective], Any], call: Collective) -> Any:
        if call.spans(size()):
            self._count_wait()
        return plain(call)

    def _on_pass(self, forward: Forward) -> None:
        if forward.has_gradients:
            self._count_wait()

    def _count_wait(self) -> None:
        self._waits += 1
        self._publish()

    def _publish(self) -> None:
        if not self._prefix:  # a script may train in one child process after the other
            self._prefix = f"thinwire/resuming/{self._store.add(f'thinwire/resuming/{rank()}', 1)}"
        self._store.set(f"{self._prefix}/{rank()}", json.dumps([self._waits, self._folders]))

    @meets_all_ranks
    def _before_folder(self, folder: str) -> None:
        self._folders += 1
        self._publish()
        pending = [other for other in range(size()) if other != rank()]
        while pending:
            for other in list(pending):
                if not self._store.check([key := f"{self._prefix}/{other}"]):
                    continue
                waits, folders = json.loads(self._store.get(key))
                if folders >= self._folders:
                    pending.remove(other)
                elif waits > self._waits:
                    raise InputError(
                        f"the ranks begin at different steps: rank {rank()} resumes from {folder}, "
                        f"and rank {other} has gone on without it. {_CURE}"
                    )
            time.sleep(0.02)


def different_starts(loads: Sequence[list[Load]], outcomes: Sequence[Outcome]) -> str:
    """How a rank is ahead of one that lacks its checkpoint; empty if none is."""
    for ahead, outcome in enumerate(outcomes):
        for behind, other in enumerate(outcomes):
            files = [load for load in loads[ahead] if load not in loads[behind]]
            if not files:
                continue
            file = next((load for load in files if load.counters), files[0])
            loaded = f"rank {ahead} has loaded {file.name}"
            for name, value in outcome.counters.items():
                # A loop may count in strides, and begin at its rank's number.
                least = 1 if "epoch" in name else len(outcomes)
                if value - other.counters.get(name, value) >= least:
                    return (
                        f"{loaded} and has {name} = {value}, but rank {behind} has "
                        f"{name} = {other.counters[name]}"
                    )
            if outcome.has_state and not other.has_state:
                return f"{loaded}, but the optimizer of rank {behind} starts anew"
    return ""


def _counters() -> dict[str, int]:
    """Those of the functions that have led here. An inner function's hide an outer one's."""
    counters: dict[str, int] = {}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if is_programs(frame):
            counters = _counters_among(frame.f_locals) | counters
    return counters


def _counters_among(values: Mapping[Any, Any]) -> dict[str, int]:
    numbers = {name: value for name, value in values.items() if type(value) is int}
    return {name: value for name, value in numbers.items() if _COUNTER.fullmatch(str(name))}
