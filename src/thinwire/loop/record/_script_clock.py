"""Divides a rank's time into what the script would also do on one host, and thinwire's own work.

    forward pass ─► TRAINING ─► optimizer ─► UPDATING ─► AFTER_UPDATE ─► the step ends ─► TRAINING

Time whose cause is unknown counts as TRAINING, which a lone host would need for each sample. The
time that follows from this clock is therefore an upper bound.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Any, NamedTuple

from thinwire._base.fibers import inside_backward
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer


class Activity(Enum):
    """What the training thread is doing."""

    TRAINING = auto()
    """Loading, the forward and backward passes, and all that has no other name."""
    UPDATING = auto()
    """The optimizer's step, which takes as long for any batch."""
    AFTER_UPDATE = auto()
    """thinwire's work if its step ends next, and otherwise TRAINING."""
    EVALUATING = auto()
    """From a forward pass that doesn't train to the next one that does."""
    WRITING = auto()
    """Saving a file."""
    ASIDE = auto()
    """thinwire's planning, which may include passes and updates."""


class Contention(NamedTuple):
    """The seconds so far in which the training thread has waited for a processor, and those in
    which thinwire's background threads have had one."""

    delayed: float = 0.0
    background: float = 0.0


class Scheduler:
    """Reads the `Contention` of the thread that makes it. Only Linux tells it."""

    def __init__(self) -> None:
        self._file: int | None = None
        # It stays open, since each `open` passes all that watches the script's files.
        with contextlib.suppress(OSError):
            path = f"/proc/self/task/{threading.get_native_id()}/schedstat"
            self._file = os.open(path, os.O_RDONLY)
            weakref.finalize(self, os.close, self._file).atexit = False
        self._background: dict[int, float] = {}  # also of threads that have ended

    def read(self) -> Contention:
        """Takes some tens of microseconds."""
        if self._file is None:
            return Contention()
        for thread in threading.enumerate():
            if thread.name.startswith("thinwire") and (number := thread.native_id):
                # Linux's id of a thread's processor clock. `time.pthread_getcpuclockid` gives the
                # same, but may crash if the thread has just ended.
                try:
                    self._background[number] = time.clock_gettime(~number << 3 | 6)
                except OSError:
                    continue
        try:
            delayed = int(os.pread(self._file, 128, 0).split()[1]) / 1e9
        except OSError:  # the thread has ended, and another one ends the training
            return Contention()
        return Contention(delayed, sum(self._background.values()))


class _Reading(NamedTuple):
    now: float
    exchanging: float
    contention: Contention


class ScriptClock:
    """Sums the script's own seconds by activity. It never waits for an accelerator.

    Args:
        now: The clock.
        exchanging: Returns the seconds so far in which the rank has waited, exchanged or coded.
        contention: Returns what the background threads have cost so far.

    Attributes:
        eval_samples: Those of the forward passes that didn't train, since the last step's end.
    """

    def __init__(
        self,
        now: Callable[[], float],
        exchanging: Callable[[], float],
        contention: Callable[[], Contention] = Contention,
    ):
        self.eval_samples = 0
        self._now = now
        self._exchanging = exchanging
        self._contention = contention
        self._thread = threading.get_ident()
        self._activity = Activity.TRAINING
        self._seconds: defaultdict[Activity, float] = defaultdict(float)
        self._last: _Reading | None = None

    def watch(self, undo: contextlib.ExitStack, updates: bool) -> None:
        """Time the script's files, and if asked the optimizers' steps, until `undo` closes."""
        undo.callback(observer.write.listen(Listener.RECORD, self._on_write))
        if updates:
            before, after = observer.before_update.listen, observer.after_update.listen
            undo.callback(before(Listener.RECORD, lambda _: self._on_update(Activity.UPDATING)))
            undo.callback(after(Listener.RECORD, lambda _: self._on_update(Activity.AFTER_UPDATE)))

    def train(self) -> None:
        """A training forward pass begins. The first one starts the clock."""
        if self._last is None:
            self._last = self._read()
        self._begin(Activity.TRAINING)

    def evaluate(self, samples: int) -> None:
        """Another kind of forward pass begins."""
        if self._last is not None and self._activity is not Activity.ASIDE:
            self.eval_samples += max(samples, 1)  # or the passes, if no input counts the samples
            self._begin(Activity.EVALUATING)

    @contextlib.contextmanager
    def doing(self, activity: Activity) -> Iterator[None]:
        """Within, the thread does this. Afterwards it goes on with what it did before."""
        before = self._activity
        self._begin(activity)
        try:
            yield
        finally:
            self._switch(before)

    def end_step(self) -> dict[Activity, float]:
        """Return the script's seconds since the last step's end, and count from zero again."""
        # On DDP's buckets a step ends in the backward pass, which may follow any model's update.
        if self._activity is Activity.AFTER_UPDATE and not inside_backward():
            self._activity = Activity.ASIDE
            self._switch(Activity.TRAINING)
        else:
            self._switch(self._activity)
        seconds, self._seconds = self._seconds, defaultdict(float)
        seconds[Activity.TRAINING] += seconds.pop(Activity.AFTER_UPDATE, 0.0)
        seconds.pop(Activity.ASIDE, None)
        self.eval_samples = 0
        return seconds

    def _on_update(self, activity: Activity) -> None:
        # A parameter server steps its optimizer in a thread of its own.
        if threading.get_ident() == self._thread and not inside_backward():
            self._begin(activity)

    def _on_write(self, write: Callable[..., Any], arguments: list[Any], file: str) -> Any:
        with self.doing(Activity.WRITING):
            return write(arguments, file)

    def _begin(self, activity: Activity) -> None:
        if self._activity is not Activity.ASIDE and self._activity is not activity:
            self._switch(activity)

    def _switch(self, activity: Activity) -> None:
        if self._last is not None:
            last, self._last = self._last, self._read()
            self._seconds[self._activity] += _scripts_seconds(last, self._last)
        self._activity = activity

    def _read(self) -> _Reading:
        return _Reading(self._now(), self._exchanging(), self._contention())


def _scripts_seconds(first: _Reading, last: _Reading) -> float:
    exchanging = last.exchanging - first.exchanging
    seconds = last.now - first.now - exchanging
    # Other programs would delay a lone host too, and a thread on a spare core delays nobody.
    stolen = min(
        last.contention.delayed - first.contention.delayed,
        last.contention.background - first.contention.background,
    )
    # The delay may have fallen into the exchanges, which are left out already.
    return seconds - max(0.0, min(stolen - exchanging, seconds))
