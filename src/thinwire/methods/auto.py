"""`auto`: stands for the method that the planner will choose."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Literal

from thinwire.compress.differences import prepare_any_rounds
from thinwire.errors import InputError, check_choices
from thinwire.methods.base import Method, Traits, repr_without_defaults
from thinwire.methods.rounds import ELASTIC, average_models, local_rounds
from thinwire.worker import Worker


@dataclass(frozen=True, kw_only=True)
class Auto(Method):
    """Times the first steps and the links, then trains by the method that the planner advises.

    That is the fastest one that is expected to end within 2 % of DDP's held-out loss. It prints its
    choice with the expected price in loss, and chooses again when the link or a machine changes its
    speed. Checkpoints keep the choice. Until the first one it takes local steps, or exchanges every
    gradient where the advice is likely to. In one process it is the plain loop. For a task it
    chooses once, from the cluster's description.

    Args:
        steps: optimizer steps of each rank in the whole training. 0: as the trainer, `tw.rounds`
            or the scheduler says, or else unknown.
        pace: "auto" gives faster ranks more steps where that ends the training sooner and the loop
            allows it. "equal" never does.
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
        if w.size > 1 and not w.comm.simulated:
            prepare_any_rounds(w.params.numel())
        if "theta" in vars(w.state):  # the last common model, where an outer optimizer would start
            w.remember_model("theta", on_host=True)
        for ended in local_rounds(w, self.period):
            average_models(w, ended)
