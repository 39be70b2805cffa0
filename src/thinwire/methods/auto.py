"""`auto`: stands for the method that the planner will choose."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

from thinwire.errors import InputError, check_choices
from thinwire.methods.base import Method, Traits, repr_without_defaults
from thinwire.methods.continuous import Continuous
from thinwire.methods.rounds import ELASTIC, average_models, local_rounds
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class Auto(Method):
    """Exchanges exact gradients where that costs little time, and takes `continuous` otherwise.

    It times the link and the first steps, prints its choice, and warns where it expects a loss more
    than 2 % above DDP's. It leaves exact gradients when the link becomes slow. Checkpoints keep the
    choice. In one process it is the plain loop. For a task it chooses once, from the cluster's
    description.

    Args:
        steps: optimizer steps of each rank in the whole training. 0: as the trainer, `tw.rounds`
            or the scheduler says, or else unknown.
        pace: "auto" gives faster ranks larger batches or more steps, where the script allows that.
            "equal" never does.
    """

    steps: int = 0
    pace: Literal["auto", "equal"] = "auto"

    traits: ClassVar[Traits] = ELASTIC

    def __post_init__(self) -> None:
        if self.steps < 0:
            raise InputError(f"steps = {self.steps}: the training's length, or 0 for unknown")
        check_choices(self)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "pace")

    @property
    def period(self) -> int:
        """See `Method`. A round ends only where no choice could be made."""
        return 32

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        if w.size > 1 and w.plan.steps < math.inf:
            raise InputError("auto can't choose here: name the method that `thinwire plan` advises")
        for ended in local_rounds(w, self.period):
            average_models(w, ended)


def chooses_pace(method: Method) -> bool:
    """Whether a loop may give this method's faster ranks more work, once it has timed them."""
    return isinstance(method, Auto | Continuous) and method.pace == "auto"
