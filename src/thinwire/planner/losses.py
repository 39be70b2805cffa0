"""What local steps and compression cost: the final held-out loss over DDP's, at equal samples."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from statistics import geometric_mean
from typing import NamedTuple

COMMAND = "python benchmarks/choosing/advice.py --losses"

WORST_MISS = 2.3
"""The most points by which a mean of three seeds ended above its estimate, in
benchmarks/choosing/advice.py. It was an LSTM's, without `lr_ramp`."""

WORST_RUN = 7
"""Percent above DDP's loss at which the worst known run under the rule's advice ended: one seed of
a short, noisy training by a script from outside the benchmarks."""

LONGEST_ROUND = 64
"""That any training has measured."""

_LOW_RATE = 0.05
"""Relative rates below this one aren't taken to make rounds any cheaper."""


class Measured(NamedTuple):
    """One workload, with warm-up and cosine decay at DDP's learning rate; means of its seeds.

    Args:
        machines: their number.
        steps: of DDP.
        rate: its `kinds.relative_rate`; 0 where that isn't known to matter.
        halved: percent by which DDP's loss is higher after a training of half the length.
        alone: the share of DDP's samples with which one machine ends at DDP's loss.
        by_speed: what steps by speed add to a price, if one machine is half as fast.
        prices: percent above DDP's loss, by method with its settings and by the steps of a round.
    """

    machines: int
    steps: int
    rate: float
    halved: float
    alone: float
    by_speed: float
    prices: Mapping[str, Mapping[int, float]]

    def estimate(
        self,
        method: str,
        every: float,
        machines: int,
        steps: int,
        uneven: float = 1.0,
        rate: float = 0.0,
    ) -> tuple[float, float]:
        """For another training: the price in percent, and the samples to DDP's loss over DDP's.

        Args:
            method: a key of `prices`.
            every: steps of a round.
            machines: whose models drift apart.
            steps: of each.
            uneven: the fastest machine's steps over the slowest's.
            rate: its `kinds.relative_rate`; 0 if unknown.
        """
        # Rounds hurt by their length and by their small number, so a longer training bears longer
        # ones, but far from in proportion.
        longer = steps / self.steps
        length = every / longer**0.25
        if rate and self.rate:
            # The models drift apart like a random walk, so twice the rate acts as four times the
            # steps: Gu and others, "A Quadratic Synchronization Rule" (ICLR 2024).
            # On three machines, a third of the rate made rounds hardly any cheaper.
            lowest = _LOW_RATE if self.machines == 2 else self.rate
            length *= (max(rate, lowest) / max(self.rate, lowest)) ** 2
        price = _between(self.prices[method], length)
        price *= math.log(machines, self.machines)
        price += max(self.by_speed, 0.0) * math.log2(uneven)
        # The seeds can't resolve the last term, which prefers short rounds.
        extra = 1 + price / self.halved + 0.01 * math.log2(every)
        return price / relief_by_length(longer), extra


def relief_by_length(longer: float) -> float:
    """By how much a price falls in a training that is so many times as long as the measured one.
    With 4 times the steps prices fell to about 1 / 1.4, and with 16 times to 1 / 2.7."""
    return max(1.0, longer**0.25, (longer / 2) ** 0.5)


def _between(prices: Mapping[int, float], length: float) -> float:
    """Interpolated by the logarithm of the length. Longer rounds are never taken to cost less, and
    a gain counts as none, because it comes of a learning rate that is low for DDP.

    >>> [_between({4: -1.0, 16: 2.0}, length) for length in (2, 8, 32)]
    [0.0, 1.0, 3.25]
    """
    points = list(zip(prices, accumulate((max(x, 0.0) for x in prices.values()), max), strict=True))
    for (short, low), (long, high) in pairwise(points):
        if length <= long:
            return low + (high - low) * max(math.log2(length / short), 0) / math.log2(long / short)
    longest, last = points[-1]
    return (last + 0.5) * 1.5 ** max(math.log2(length / longest), 0) - 0.5


_GPT = Measured(
    machines=2,
    steps=300,
    rate=0.083,
    halved=5.6,
    alone=0.78,
    by_speed=-0.6,
    prices={
        "localsgd:lr_scale=1.4": {4: 0.4, 16: 1.6, 32: 2.0},
        "localsgd": {4: 1.4, 16: 2.0, 32: 2.3},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: 0.9, 16: 1.7, 32: 2.0},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: 1.0, 16: 1.9, 32: 2.5},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: 0.9, 16: 1.8, 32: 2.5},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 1.5, 32: 2.4},
    },
)
"""A small GPT with AdamW."""

_MLP = Measured(
    machines=2,
    steps=400,
    rate=0.051,
    halved=15.6,
    alone=0.7,
    by_speed=-1.7,
    prices={
        "localsgd:lr_scale=1.4": {4: -1.1, 16: 0.2, 32: 1.0},
        "localsgd": {4: 3.3, 16: 4.3, 32: 5.0},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: -2.5, 16: -1.9, 32: -0.8},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: -2.2, 16: -1.3, 32: -0.5},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: -0.8, 16: 0.3, 32: 1.3},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 0.4, 32: 0.7},
    },
)
"""A perceptron with Adam."""

_VIT = Measured(
    machines=2,
    steps=150,
    rate=0.024,
    halved=6.5,
    alone=0.72,
    by_speed=-0.2,
    prices={
        "localsgd:lr_scale=1.4": {4: 0.0, 16: 0.9, 32: 1.2},
        "localsgd": {4: 1.8, 16: 2.5, 32: 2.7},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: -0.6, 16: 0.2, 32: 0.5},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: -0.2, 16: 0.3, 32: 0.8},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: 0.4, 16: 1.0, 32: 1.5},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 0.6, 32: 2.3},
    },
)
"""A small vision transformer with AdamW."""

_CODER = Measured(
    machines=2,
    steps=400,
    rate=0.079,
    halved=35.0,
    alone=0.57,
    by_speed=-5.6,
    prices={
        "localsgd:lr_scale=1.4": {4: -2.4, 16: -1.3, 32: -0.7},
        "localsgd": {4: 3.6, 16: 4.8, 32: 5.2},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: -1.7, 16: -1.1, 32: 0.6},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: -1.1, 16: 0.0, 32: 1.7},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: -1.7, 16: -0.2, 32: 0.9},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 13.5},
    },
)
"""An autoencoder with AdamW, whose loss still falls steeply at the end."""

_CLOZE = Measured(
    machines=2,
    steps=300,
    rate=0.076,
    halved=17.6,
    alone=0.76,
    by_speed=-0.9,
    prices={
        "localsgd:lr_scale=1.4": {4: 0.1, 16: 1.0, 32: 1.8},
        "localsgd": {4: 3.8, 16: 4.5, 32: 5.3},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: -1.0, 16: -0.3, 32: 0.4},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: -0.7, 16: -0.2, 32: 0.7},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: 0.5, 16: 1.2, 32: 2.1},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 1.9, 32: 4.2},
    },
)
"""A CNN on text with batch norm, dropout and AdamW."""

_GPT_4 = Measured(
    machines=4,
    steps=240,
    rate=0.139,
    halved=8.3,
    alone=0.84,
    by_speed=-1.3,
    prices={
        "localsgd:lr_scale=1.4": {4: 2.2, 16: 6.9},
        "localsgd": {4: 3.0, 16: 5.0, 32: 6.1},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: 4.4, 16: 8.1},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: 6.2},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: 4.4, 16: 6.8},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 4.2, 32: 6.5},
    },
)

_MLP_3 = Measured(
    machines=3,
    steps=400,
    rate=0.102,
    halved=16.0,
    alone=0.84,
    by_speed=0.3,
    prices={
        "localsgd:lr_scale=1.4": {4: 0.9, 16: 6.4},
        "localsgd": {4: 3.8, 16: 7.8},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: 1.5, 16: 4.9, 32: 6.5},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: 3.3, 16: 5.7, 32: 8.5},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: 3.8, 16: 7.1},
        "sparseloco:density=0.25:outer_lr=1.5": {8: 3.7, 32: 8.2},
    },
)

_REC = Measured(
    machines=2,
    steps=400,
    rate=0.284,
    halved=26.6,
    alone=0.92,
    by_speed=1.0,
    prices={
        "localsgd": {4: 5.8, 16: 6.9},
        "diloco:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {4: -0.3, 16: 0.9, 32: 2.3},
        "streaming:outer_lr=0.85:outer_momentum=0.3:lr_scale=1.4": {8: 0.5, 16: 1.2, 32: 3.6},
    },
)
"""A recommender with AdamW; 97 % of its parameters are embeddings."""

_CNN = Measured(
    machines=2,
    steps=300,
    rate=0.0,
    halved=19.8,
    alone=0.94,
    by_speed=-0.3,
    prices={"localsgd": {1: 0.0, 4: 1.4, 16: 5.1, 32: 7.1}},
)
"""A small CNN with batch norm and SGD, for which a round of one step is DDP's step."""

_CNN_4 = Measured(
    machines=4,
    steps=240,
    rate=0.0,
    halved=15.7,
    alone=0.79,
    by_speed=-1.0,
    prices={"localsgd": {1: 0.0, 4: 1.8, 16: 11.3}},
)

_LORA = Measured(
    machines=2,
    steps=160,
    rate=0.0,
    halved=2.3,
    alone=0.76,
    by_speed=0.0,
    prices={
        "localsgd:lr_scale=1.4": {4: 0.0, 16: 0.1, 32: 0.3},
        "localsgd": {4: 0.7, 16: 0.7, 32: 0.9},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: 0.0, 16: 0.2, 32: 0.3},
    },
)
"""A small LoRA fine-tune. Its outer steps are left out: on distilgpt2's adapters a larger one
gained nothing, and outer momentum slowed benchmarks/finetuning/finetune.py down by a third."""

_FULL = Measured(
    machines=2,
    steps=160,
    rate=0.0,
    halved=2.2,
    alone=0.68,
    by_speed=-0.2,
    prices={
        "localsgd:lr_scale=1.4": {4: -0.2, 16: -0.2, 32: -0.2},
        "localsgd": {4: 0.9, 16: 0.9, 32: 0.9},
        "streaming:outer_lr=1.0:outer_momentum=0.0:lr_scale=1.4": {8: -0.1, 16: -0.1, 32: -0.1},
    },
)
"""A small fine-tune of all weights. Outer momentum is left out: on distilgpt2 it needed more
samples than the plain mean, in benchmarks/finetuning/finetune.py."""


_ALONE_ON_DISTILGPT2 = 1.0
"""In benchmarks/finetuning/finetune.py, one machine needed as many samples as DDP on two. That real
model counts in place of the small one for adapters, and beside it for a full fine-tune."""


def nearest_workloads(
    optimizer: str,
    adapters: bool,
    *,
    fine_tune: bool = False,
    embeddings: bool = False,
    size: int = 2,
) -> tuple[Measured, ...]:
    """The measurements that are most like a training; they have the same methods.

    Args:
        optimizer: its name in lower case.
        adapters: whether most of the model is frozen.
        fine_tune: whether the training moves the weights only a little.
        embeddings: whether most parameters are rows of which a sample uses few.
        size: the number of models that drift apart.
    """
    if adapters:
        return (_LORA,)
    if "sgd" in optimizer or optimizer == "lars":
        return (_CNN_4,) if size > 2 else (_CNN,)
    if fine_tune:
        return (_FULL,)
    if embeddings:
        return (_REC,)
    return (_GPT_4, _MLP_3) if size > 2 else (_GPT, _MLP, _VIT, _CODER, _CLOZE)


def share_alone(tables: Sequence[Measured], factor: float) -> float:
    """The share of DDP's samples that reaches DDP's loss on so many times fewer machines."""
    shares = [min(each.alone, 1.0) ** math.log(factor, each.machines) for each in tables]
    if tables[0] is _LORA:
        return _ALONE_ON_DISTILGPT2
    return geometric_mean(shares + [_ALONE_ON_DISTILGPT2] * (tables[0] is _FULL))
