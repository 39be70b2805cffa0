"""How the ranks divide the work of one model's training, and what keeps it equal.

    EQUAL ◄──► UNEQUAL_BATCHES   `batches` gives faster ranks more samples of each step
      └──────► ON_DEMAND         `dealing` or `tw.rounds` gives them more steps

Those decide, each from what the ranks have told each other, and write the outcome here. To learn
why a run's work stays equal, stop in `keep_batches_equal` or in `keep_steps_equal`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from thinwire._base.advice import worded


class Mode(Enum):
    """What a faster rank gets."""

    EQUAL = auto()
    UNEQUAL_BATCHES = auto()
    ON_DEMAND = auto()


class Cause(Enum):
    """The kind of an obstacle. The values travel between the ranks."""

    SCRIPT = 0  # the script or its loader is known to need DDP's division
    RATES = 1  # the script sets the learning rate itself, so its schedulers can't be held back
    DOUBT = 2  # it may need that division, or the ranks' speeds can't be followed
    NO_GAIN = 3  # no other division is possible and faster
    TOTALS = 4  # its own totals hold only if each rank has DDP's number of samples
    BATCH = 5  # its loss or a figure depends on the size of a rank's batch, but not on its steps


class Obstacle(NamedTuple):
    """Why faster ranks don't get more work. Code goes by the cause, and only prints the texts.

    Attributes:
        reason: completes "because …".
        remedy: what the user can do about it; "" if that isn't known.
    """

    reason: str
    cause: Cause = Cause.SCRIPT
    remedy: str = ""


class Division:
    """The division of the work in one stage of a model's training. All its loops share one.

    Attributes:
        sizes: the samples of each rank that the ranks have last agreed on; none for equal ones.
            They take effect some steps later, since a loader reads ahead.
        batch_factor: this rank's batch over the script's; None with equal batches. It is also
            known while there are no sizes: for fixed parts, and while a new loader is measured.
        speeds: each rank's steps a second, as timed for the choice of a method; empty without one.
        has_gone_by_speed: whether the ranks have begun to take different numbers of steps.
        batch_obstacle: why the batches' sizes don't follow the speeds; None while they may.
        may_resize: whether the batches' sizes follow the speeds, or may yet come to.
        check_steps: finds an obstacle in the steps that nothing has watched one by one.
    """

    def __init__(self) -> None:
        self.sizes: tuple[int, ...] = ()
        self.batch_factor: float | None = None
        self.speeds: Sequence[float] = ()
        self.has_gone_by_speed = False
        self.batch_obstacle: Obstacle | None = None
        self.may_resize = False
        remedy = worded(
            code="write the loop with tw.rounds()",
            flags="they need Transformers' Trainer, or a DDP loop over a plain DataLoader",
        )
        self._step_obstacle: Obstacle | None = Obstacle("the loop counts its steps", remedy=remedy)
        self.check_steps: Callable[[], Obstacle | None] = lambda: None

    @property
    def step_obstacle(self) -> Obstacle | None:
        """Why the numbers of steps can't follow the speeds, as far as this rank knows after a step;
        None if they can."""
        obstacle = self._step_obstacle or self.check_steps()
        if obstacle is None and self.batch_obstacle and self.batch_obstacle.cause is Cause.TOTALS:
            return self.batch_obstacle  # more steps would spoil them as larger batches do
        return obstacle

    @property
    def mode(self) -> Mode:
        """The present one. Unequal batches rule out that a loader's batches go on demand."""
        if self.batch_factor is not None:
            return Mode.UNEQUAL_BATCHES
        return Mode.ON_DEMAND if self.has_gone_by_speed else Mode.EQUAL

    def follow(self, first: Division) -> None:
        """This model trains on the batches of another, whose division decides their sizes."""
        self.sizes = first.sizes
        self.batch_factor = first.batch_factor
        self.batch_obstacle = first.batch_obstacle
        self.may_resize = first.may_resize

    def keep_batches_equal(self, obstacle: Obstacle) -> None:
        """The batches are equal, or are about to be."""
        self.sizes = ()
        self.batch_factor = None
        self.batch_obstacle = obstacle
        self.may_resize = False

    def keep_steps_equal(self, obstacle: Obstacle | None) -> None:
        """Say why the loop can't take steps by speed. With None, `auto` may choose them."""
        self._step_obstacle = obstacle
