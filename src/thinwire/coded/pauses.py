"""Stragglers to rehearse with: workers that pause now and then."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from thinwire.errors import InputError
from thinwire.seeds import seed_for
from thinwire.wire.base import Comm, Work


@dataclass(frozen=True, kw_only=True)
class Pauses:
    """Each worker stands still before some of its products, independently of the others.

    Args:
        probability: of a pause before a product, 0..1.
        seconds: of each pause.
    """

    probability: float
    seconds: float

    def __post_init__(self) -> None:
        if not (0 <= self.probability <= 1 and 0 <= self.seconds < math.inf):
            raise InputError(
                f"pauses of {self.seconds} s with probability {self.probability}: a time of 0 or "
                "more and a probability from 0 to 1 are needed"
            )

    def of(self, comm: Comm, seed: int = 0) -> Callable[[], None]:
        """The `before_product` of `serve_coded` for this worker, virtual or real."""
        rng = random.Random(seed_for(seed, "pauses", comm.rank))

        def pause() -> None:
            if rng.random() >= self.probability:
                return
            if comm.simulated:
                comm.spend(Work(elapsed=self.seconds))
            else:
                time.sleep(self.seconds)

        return pause
