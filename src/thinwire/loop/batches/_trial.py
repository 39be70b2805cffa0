"""The trial of unequal batches, and what happens if a script doesn't bear them."""

from __future__ import annotations

from typing import NamedTuple, NoReturn

from thinwire.errors import InputError
from thinwire.loop.batches._sizes import Sizes
from thinwire.loop.batches._work import Work
from thinwire.loop.launch import current_launch
from thinwire.report.words import join_words

EQUAL_FLAG = "--parts equal"


class Computation(NamedTuple):
    """What a training computes. If one has borne unequal batches, an equal one needs no trial.

    Attributes:
        layers: the classes of the model and of its modules.
        batch: the script's batch size.
        loss: the operations between the loss and the model's output.
    """

    layers: tuple[type, ...]
    batch: int
    loss: tuple[str, ...]


class Trial:
    """The first steps with unequal batches. If the script fails in them, a launcher that can do so
    starts the ranks again with equal ones. It never does so later, when work would be lost.

    Attributes:
        is_on: whether those steps are under way.
        has_begun: whether the ranks have ever got unequal batches.
        sizes: the ranks' last unequal sizes; none before the trial.
        smallest: the smallest batch that any rank has been given; 0 before the trial.
        grown_to: this rank's batch since it takes over a lost rank's samples; 0 before.
        work: what a second start would lose.
        borne: the trainings that have taken steps with unequal batches.
        has_told_of_work: whether a line has said that it is too late for a trial.
    """

    def __init__(self) -> None:
        self.is_on = False
        self.has_begun = False
        self.sizes: Sizes = ()
        self.smallest = 0
        self.grown_to = 0
        self.work = Work(on_other_training=self.end)
        self.borne: set[Computation] = set()
        self.has_told_of_work = False

    def use(self, sizes: Sizes, has_work: bool) -> None:
        """The ranks are about to get these sizes. The first ones begin the trial, unless some rank
        has work to lose."""
        self.sizes = sizes
        self.smallest = min(self.smallest or sizes[0], *sizes)
        if not (self.has_begun or has_work):
            self.is_on = True
            if (restart := current_launch().restart) is not None:
                restart.allow()
        self.has_begun = True

    def end(self) -> None:
        """The script has borne unequal batches, or its training is over."""
        if self.is_on:
            self.is_on = False
            if (restart := current_launch().restart) is not None:
                restart.forbid()

    def restart_if_possible(self, reason: str) -> None:
        """Have the launcher start the ranks again, and never return. Or else return at once."""
        if self.is_on and (restart := current_launch().restart) is not None:
            restart.request(reason)

    def fail(self, reason: str) -> NoReturn:
        """The script can't go on with unequal batches."""
        self.restart_if_possible(reason)
        raise InputError(f"{reason}: {self.advice()}")

    def advice(self) -> str:
        """What to add to an error that unequal batches may have caused."""
        if self.grown_to:
            return (
                f"this rank's batch has grown to {self.grown_to} samples, to take over a lost "
                f"rank's. If the script or the memory doesn't allow that, start it with "
                f"{EQUAL_FLAG}, which leaves them out"
            )
        return (
            f"the ranks' batches were unequal, with {sizes_words(self.sizes)} samples. If the "
            f"script needs equal ones, start it with {EQUAL_FLAG}"
        )


def sizes_words(sizes: Sizes) -> str:
    """The ranks' sizes in a sentence."""
    return join_words([str(size) for size in sizes])
