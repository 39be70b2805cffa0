"""One seed for all ranks before the training, and one for each rank from then on.

A script without a seed must split and shuffle its data alike on all ranks. Its dropout and its
random batches must differ, or the ranks would do the work of one. No single moment parts the two:
some scripts wrap the model before they split their data, and some draw a whole epoch's order before
the first forward pass. Batches are mostly drawn by torch, and splits by `random_split`, numpy or
Python. So torch's generator parts when the model is wrapped, and the others at the first batch.
"""

from __future__ import annotations

import functools
import os
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from thinwire._base.patching import patch, patch_everywhere
from thinwire.errors import InputError
from thinwire.seeds import seed_for

SEED = "THINWIRE_SEED"

_LIMIT = 1 << 32
"""numpy takes no larger seed."""


def launchers_seed() -> int | None:
    """The seed that the launcher has given all ranks, if any."""
    text = os.environ.get(SEED, "").strip()
    if text and not (text.isdecimal() and int(text) < _LIMIT):
        raise InputError(f"{SEED} = {text!r}: must be a whole number from 0 to {_LIMIT - 1}")
    return int(text) if text else None


def workers_seed(seed: int, number: int) -> int:
    """The seed of the workers that a program starts for the so-manyth time. Without a seed of their
    own, the trials of a sweep must not all draw the same numbers."""
    return seed_for(seed, "workers", number) % _LIMIT


class Seeding:
    """Seeds the global generators. One that the script seeds itself is left alone from then on.

    Args:
        seed: The seed of all ranks.
        rank: This process's rank.
    """

    def __init__(self, seed: int, rank: int):
        # Derived, so that torch's seed tells whether the script has set one, even the same number.
        self._common = seed_for(seed, "all ranks") % _LIMIT
        self._own = seed_for(seed, "rank", rank) % _LIMIT
        self._seeders: dict[str, Callable[[int], None]] = {
            "random": random.seed,
            "numpy.random": np.random.seed,
        }
        self._splits = torch.Generator().manual_seed(seed_for(seed, "splits"))
        self._wrapped = False
        self._partings = 0

    def install(self) -> None:
        """Seed all ranks alike. Call it before the script's first line."""
        torch.manual_seed(self._common)
        for module, seeder in self._seeders.items():
            seeder(self._common)
            patch_everywhere(module, ["seed"], functools.partial(self._on_seed, module))
        patch("torch.utils.data.dataset.randperm", self._split_alike)

    def on_wrap(self) -> None:
        """The model has been wrapped for several ranks."""
        self._wrapped = True
        if torch.initial_seed() == self._common:
            torch.manual_seed(self._own)

    def on_batches(self) -> None:
        """A loader begins a pass."""
        if self._wrapped:
            self._partings += 1
            for seeder in self._seeders.values():
                seeder(seed_for(self._own, self._partings) % _LIMIT)

    def on_training(self) -> None:
        """A training pass begins. Lightning has put the generators back after its trial batches."""
        self.on_batches()
        self._seeders.clear()

    def _on_seed(self, module: str, _: str, plain: Any, *args: Any, **kwargs: Any) -> None:
        self._seeders.pop(module, None)
        plain(*args, **kwargs)

    def _split_alike(self, plain: Any, *args: Any, generator: Any = None, **kwargs: Any) -> Any:
        if generator in (None, torch.default_generator) and torch.initial_seed() == self._own:
            generator = self._splits
        return plain(*args, generator=generator, **kwargs)
