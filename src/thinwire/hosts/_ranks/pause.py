"""Ctrl-Z on one host: what its launcher does, and what the others do when they hear of it.

During a pause, a launcher's clock stands still (`_base/pauses.py`), and all processes that it has
started are stopped. So no deadline passes, and nobody sends or misses a sign of life. The system
still answers TCP's probes, by which `Channel.is_cut_off` notices a host that is gone.

Several hosts may pause at once. A joiner tells the first host of its own pause, and the first host
tells each joiner of all others. The run goes on when none is left.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

from thinwire._base import pauses
from thinwire._base.printing import say
from thinwire._base.system import job_control
from thinwire._base.system.processes import resume_trees, suspend_trees
from thinwire.hosts._channel import Channel
from thinwire.units import format_time


class Pause:
    """Pauses this host while its user or another host's wants that. For the main thread.

    Ctrl-Z is handled inside `handling`. Other hosts' pauses are followed inside `following`, whose
    loop must call `update` after it has polled the channels, and must never wait for a deadline.

    Args:
        name: This host's.
        channels: Gives the connections to the launchers that are to be told.
        is_first: Whether this is the first host.
        effect: What its user is told at Ctrl-Z. Nothing is printed while that is empty.

    Attributes:
        effect: As given, and may be changed.
        is_on: Whether this host is paused now.
    """

    def __init__(
        self, name: str, channels: Callable[[], Sequence[Channel]], is_first: bool, effect: str
    ):
        self.effect = effect
        self.is_on = False
        self._name = name
        self._channels = channels
        self._is_first = is_first
        self._is_here = False
        self._follows = False
        self._shown: list[str] = []

    def handling(self) -> contextlib.AbstractContextManager[None]:
        """Within, Ctrl-Z pauses this host, and the others are told."""
        return job_control.on_ctrl_z(self._stop_here)

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Whatever ends this block also ends the pause here, so that the script can save or end."""
        self._follows = True
        try:
            yield
        finally:
            with job_control.undisturbed():
                self._follows = False
                self._shown = []
                self._go_on()

    def update(self) -> None:
        """Pause or go on, by what the other hosts have said, and pass that on."""
        with job_control.undisturbed():
            channels = list(self._channels())
            for channel in channels:
                others = [other for other in channels if other is not channel]
                channel.tell_paused([self._name] * self._is_here + self._paused_by(others))
            elsewhere = self._paused_by(channels)
            if self._is_here or elsewhere:
                self._begin()
            elif self.is_on:
                seconds = self._go_on()
                if self.effect:
                    say(f"thinwire: the pause is over after {format_time(seconds)}")
            if not self._is_here:
                self._show(elsewhere)

    def _paused_by(self, channels: Sequence[Channel]) -> list[str]:
        if not self._follows:
            return []
        if self._is_first:  # which may know a joiner by another name than the joiner's own
            return [channel.peer for channel in channels if channel.paused_by]
        return [name for channel in channels for name in channel.paused_by]

    def _stop_here(self) -> None:
        is_closed = False
        try:
            self._is_here = True
            self.update()
            if self.effect:
                say(f"\nthinwire: {self.effect}. Type fg to go on")  # below the terminal's ^Z
            # A joiner whose run is over would hold its GPU's memory for nothing.
            lines = [] if self._is_first else [channel.socket for channel in self._channels()]
            is_closed = job_control.stop_until_continued(lines)
        finally:
            self._is_here = False
            self._shown = []
            if is_closed:
                self._go_on()
            else:
                self.update()

    def _show(self, names: list[str]) -> None:
        if names and names != self._shown:
            say(f"thinwire: {' and '.join(names)} paused the run. Type fg there to go on")
        self._shown = names

    def _begin(self) -> None:
        if not self.is_on:
            self.is_on = True
            pauses.stop()
            suspend_trees()

    def _go_on(self) -> float:
        if not self.is_on:
            return 0.0
        resume_trees()
        seconds = pauses.go_on()
        self.is_on = False  # last, so that a signal in between leaves the rest to the next call
        return seconds
