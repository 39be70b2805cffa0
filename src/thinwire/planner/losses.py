"""What local steps and compression cost: samples to DDP's held-out loss, over DDP's samples."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import accumulate
from typing import NamedTuple

COMMAND = "python benchmarks/advice.py --losses"

ROUNDS = (4, 16, 64)
"""The measured lengths of a round."""


class Measured(NamedTuple):
    """One workload, on one seed and at DDP's learning rate.

    Args:
        title: what was trained.
        machines: their number.
        steps: of DDP.
        alone: the samples of one machine at its own best rate.
        samples: by method with its settings, for as many of `ROUNDS` as reached the loss.
    """

    title: str
    machines: int
    steps: int
    alone: float
    samples: Mapping[str, tuple[float, ...]]

    def extra(self, method: str, every: int, machines: int, steps: int) -> float:
        """An estimate for another training; it never falls as the rounds grow."""
        # Rounds hurt by their length and by their small number, so a longer training bears longer
        # ones, but not in proportion.
        length = every * math.sqrt(self.steps / steps)
        known = list(accumulate((max(x - 1, 0.0) for x in self.samples[method]), max))
        place = max(math.log(length / ROUNDS[0], 4), 0.0)
        if (beyond := place - len(known) + 1) >= 0:
            excess = (1 + known[-1]) * (1.5 if len(known) == len(ROUNDS) else 2.5) ** beyond - 1
        else:
            low = int(place)
            excess = known[low] + (place - low) * (known[low + 1] - known[low])
        excess += 0.01 * math.log2(every)  # one seed can't resolve this: prefer short rounds
        return 1 + excess * math.log(machines) / math.log(self.machines)


LOSSES = {
    "adam": Measured(
        title="a small GPT with AdamW",
        machines=4,
        steps=320,
        alone=0.83,
        samples={
            "localsgd": (1.18, 1.38, 1.95),
            "diloco:outer_lr=1.0:outer_momentum=0.5": (2.18, 2.2, 1.95),
            "streaming:outer_lr=1.0:outer_momentum=0.0": (1.29, 1.66, 2.15),
            "streaming:outer_lr=1.0:outer_momentum=0.5": (1.32, 1.48, 1.97),
            "sparseloco:density=0.25:outer_lr=1.0": (1.25, 1.46, 2.19),
            "sparseloco:density=0.05:outer_lr=1.0": (1.32, 1.76, 3.1),
            "sparseloco:density=0.25:outer_lr=1.5": (1.39, 1.34, 2.09),
        },
    ),
    "adapters": Measured(
        title="a small LoRA fine-tune",
        machines=2,
        steps=160,
        alone=0.81,
        samples={
            "localsgd": (1.16, 1.26, 1.2),
            "diloco:outer_lr=1.0:outer_momentum=0.5": (1.44, 1.53, 1.53),
            "streaming:outer_lr=1.0:outer_momentum=0.0": (1.26, 1.26, 1.39),
            "streaming:outer_lr=1.0:outer_momentum=0.5": (1.15, 1.13, 1.16),
            "sparseloco:density=0.25:outer_lr=1.0": (1.25, 1.18, 1.93),
            "sparseloco:density=0.05:outer_lr=1.0": (1.3, 1.7),
            "sparseloco:density=0.25:outer_lr=1.5": (1.41, 1.32, 2.28),
        },
    ),
    "sgd": Measured(
        title="a small CNN with SGD",
        machines=4,
        steps=320,
        alone=0.88,
        samples={
            "localsgd": (0.93, 1.54),
            "streaming:outer_lr=1.0:outer_momentum=0.0": (0.98, 1.44),
            "streaming:outer_lr=1.0:outer_momentum=0.5": (1.37, 2.0),
            "sparseloco:density=0.25:outer_lr=1.0": (1.12, 1.37),
            "sparseloco:density=0.05:outer_lr=1.0": (1.19, 1.54),
            "sparseloco:density=0.25:outer_lr=1.5": (2.3,),
        },
    ),
}


def nearest_workload(optimizer: str, adapters: bool) -> Measured:
    """The measurement that is most like a training."""
    if "sgd" in optimizer or optimizer == "lars":
        return LOSSES["sgd"]
    return LOSSES["adapters" if adapters else "adam"]
