"""The global step of a loop, which differs from a rank's own count where steps go by speed."""

from __future__ import annotations

from collections.abc import Callable

from thinwire.loop.core._body import LoopBody
from thinwire.loop.runtime import Runner
from thinwire.methods.meetings import Place


class GlobalStep:
    """Counts the steps that the training would have taken under DDP.

    With equal steps, each local step counts once. Whoever assigns steps by speed says here what the
    next local step counts for. Nothing else writes the runner's count, the stride, or the place
    that a parameter server is told.

    Args:
        runner: gives the runner, whose count a snapshot stores. A served worker replaces it.
        body: shows the place to the method.
        in_rounds: whether steps are allowed only in rounds by speed.

    Attributes:
        in_stretch: whether a stretch of steps by speed is under way.
    """

    def __init__(self, runner: Callable[[], Runner], body: LoopBody, in_rounds: bool):
        self.in_stretch = False
        self._runner = runner
        self._body = body
        self._stride = None if in_rounds else 1

    @property
    def done(self) -> int:
        """The global steps that are complete."""
        return self._runner().steps

    @property
    def stride(self) -> int | None:
        """The global steps that the next local step counts for; None between rounds by speed."""
        return self._stride

    def begin_step(self) -> None:
        """A local step is about to be exchanged."""
        self._body.place = self._body.place._replace(step=self.done + (self._stride or 0))

    def end_step(self) -> None:
        """A local step is complete."""
        self._runner().steps += self._stride or 0

    def count_each(self) -> None:
        """Let each further local step count once."""
        self._stride = 1

    def count_to(self, done: int) -> None:
        """Let the next local step complete so many global steps."""
        self._stride = done - self.done

    def wait_for_round(self) -> None:
        """Allow no step until `count_to` or `count_each`."""
        self._stride = None

    def jump_to(self, done: int) -> None:
        """So many global steps are complete, whatever this rank has taken."""
        self._runner().steps = done

    def set_in_step(self, in_step: bool) -> None:
        """Say whether all ranks of a method by speed pass the same step numbers."""
        self._body.in_step = in_step
        self.count_each()

    def begin_stretch(self, stride: float, length: int, steps: int | None = None) -> None:
        """Steps go by speed from here on.

        Args:
            stride: see `Place`.
            length: the steps of the whole training, or 0 to keep what the server knows.
            steps: the global steps of the stretch, if it has a fixed number.
        """
        self.in_stretch = True
        place = Place(self.done, stride, length=length or self._body.place.length)
        self._body.place = place if steps is None else place._replace(until=self.done + steps)

    def end_stretch(self) -> None:
        """All ranks are at the same step again."""
        self.in_stretch = False
        self._body.place = Place(self.done, length=self._body.place.length)

    def tell_length(self, length: int) -> None:
        """Let a parameter server know the steps of the whole training."""
        self._body.place = self._body.place._replace(length=length)
