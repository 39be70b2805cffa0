"""What local steps and compression cost: samples to DDP's held-out loss, over DDP's samples."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

COMMAND = "python benchmarks/advice.py --losses"

ROUNDS = (4, 16, 64)
"""The measured lengths of a round."""


class Measured(NamedTuple):
    """One workload, at DDP's constant learning rate; geometric means of three seeds.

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
        """An estimate for another training."""
        # Rounds hurt by their length and by their small number, so a longer training bears longer
        # ones, but not in proportion.
        length = every * math.sqrt(self.steps / steps)
        known = [max(x - 1, 0.0) for x in self.samples[method]]
        place = max(math.log(length / ROUNDS[0], 4), 0.0)
        if (beyond := place - len(known) + 1) >= 0:
            excess = (1 + known[-1]) * (1.5 if len(known) == len(ROUNDS) else 2.5) ** beyond - 1
        else:
            low = int(place)
            excess = known[low] + (place - low) * (known[low + 1] - known[low])
        excess += 0.01 * math.log2(every)  # the seeds can't resolve this: prefer short rounds
        return 1 + excess * math.log(machines) / math.log(self.machines)


_GPT = Measured(
    title="a small GPT with AdamW",
    machines=4,
    steps=320,
    alone=0.9,
    samples={
        "localsgd": (1.16, 1.4, 1.95),
        "diloco:outer_lr=1.0:outer_momentum=0.5": (2.1, 2.14, 1.92),
        "streaming:outer_lr=1.0:outer_momentum=0.0": (1.31, 1.63, 2.13),
        "streaming:outer_lr=1.0:outer_momentum=0.5": (1.3, 1.49, 1.95),
        "sparseloco:density=0.25:outer_lr=1.0": (1.24, 1.45, 2.22),
        "sparseloco:density=0.05:outer_lr=1.0": (1.35, 1.81, 3.08),
        "sparseloco:density=0.25:outer_lr=1.5": (1.35, 1.36, 1.97),
    },
)
_MLP = Measured(
    title="a perceptron with Adam",
    machines=3,
    steps=400,
    alone=0.82,
    samples={
        "localsgd": (1.24, 1.3, 1.56),
        "diloco:outer_lr=1.0:outer_momentum=0.5": (1.22, 1.32, 1.16),
        "streaming:outer_lr=1.0:outer_momentum=0.0": (1.3, 1.34, 1.51),
        "streaming:outer_lr=1.0:outer_momentum=0.5": (1.23, 1.22, 1.27),
        "sparseloco:density=0.25:outer_lr=1.0": (1.22, 1.18, 1.48),
        "sparseloco:density=0.05:outer_lr=1.0": (1.18, 1.47, 2.11),
        "sparseloco:density=0.25:outer_lr=1.5": (1.29, 1.01, 1.12),
    },
)
_LORA = Measured(
    title="a small LoRA fine-tune",
    machines=2,
    steps=160,
    alone=0.86,
    samples={
        "localsgd": (1.06, 1.19, 1.25),
        "diloco:outer_lr=1.0:outer_momentum=0.5": (1.45, 1.39, 1.48),
        "streaming:outer_lr=1.0:outer_momentum=0.0": (1.18, 1.24, 1.29),
        "streaming:outer_lr=1.0:outer_momentum=0.5": (1.1, 1.09, 1.16),
        "sparseloco:density=0.25:outer_lr=1.0": (1.18, 1.18, 1.88),
        "sparseloco:density=0.05:outer_lr=1.0": (1.31, 1.63),
        "sparseloco:density=0.25:outer_lr=1.5": (1.27, 1.22, 1.92),
    },
)
_CNN = Measured(
    title="a small CNN with SGD",
    machines=4,
    steps=320,
    alone=0.86,
    samples={
        "localsgd": (1.08, 1.46),
        "streaming:outer_lr=1.0:outer_momentum=0.0": (1.2, 1.56),
        "streaming:outer_lr=1.0:outer_momentum=0.5": (1.33, 1.85),
        "sparseloco:density=0.25:outer_lr=1.0": (1.12, 1.46),
        "sparseloco:density=0.05:outer_lr=1.0": (1.15, 1.8),
    },
)


def nearest_workloads(optimizer: str, adapters: bool) -> tuple[Measured, ...]:
    """The measurements that are most like a training; they have the same methods."""
    if "sgd" in optimizer or optimizer == "lars":
        return (_CNN,)
    return (_LORA,) if adapters else (_GPT, _MLP)
