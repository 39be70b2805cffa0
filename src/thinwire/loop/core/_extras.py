"""Saves and restores a training's other objects, its numbers and the random generators."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.utils.data import DataLoader

from thinwire.errors import InputError
from thinwire.loop.base._generators import Generators
from thinwire.loop.runtime.frozen import unwrapped
from thinwire.seeds import seed_for
from thinwire.worker.replica import DeviceGenerator


def inner(value: Any) -> Any:
    """The model inside DDP and torch.compile; any other value as it is."""
    while (
        isinstance(value, DataParallel | DistributedDataParallel)
        or type(value).__name__ == "OptimizedModule"
    ):
        value = next(value.children())
    return value


def has_state(value: Any) -> bool:
    """Whether a state is put back into it; what has none is a value by itself."""
    both = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    return both or isinstance(value, torch.Generator | np.random.Generator)


def state_of(value: Any, name: str) -> Any:
    """Return an object's state, or a plain value itself.

    Raises:
        InputError: a loader that can't tell where it is.
    """
    if isinstance(value, torch.Generator):
        return value.get_state()
    if isinstance(value, np.random.Generator):
        return value.bit_generator.state
    if has_state(value):
        return value.state_dict()
    if isinstance(value, DataLoader):
        raise InputError(
            f"{name} is a {type(value).__name__}, which can't save its position in the data. "
            f"Iterate over {name}=tw.shard({name}) and pass that; or leave it out, save at the end "
            "of each epoch, and resume with the next"
        )
    return value


def restore(value: Any, state: Any) -> None:
    """Put back what `state_of` gave."""
    if isinstance(value, torch.Generator):
        value.set_state(state)
    elif isinstance(value, np.random.Generator):
        value.bit_generator.state = state
    elif isinstance(value, nn.Module) and state.keys() != value.state_dict().keys():
        names, state = unwrapped({name: name for name in value.state_dict()}), unwrapped(state)
        names = {f"module.{plain}": name for plain, name in names.items()} | names
        value.load_state_dict({names.get(plain, plain): x for plain, x in state.items()})
    else:
        value.load_state_dict(state)


class Randomness:
    """The global random generators: torch's, numpy's, Python's and an accelerator's.

    Args:
        device: the model's device.
    """

    def __init__(self, device: torch.device):
        self._host = Generators()
        self._device = DeviceGenerator(device)

    def state_dict(self) -> dict[str, Any]:
        """Return the generators' states."""
        return {"host": self._host.states(), **self._device.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the states; an accelerator's only on the same kind of device."""
        self._host.restore(state["host"])
        self._device.load_state_dict(state)

    def begin_anew(self, steps: int, rank: int) -> None:
        """Seed the generators of a rank that is new to the run, unlike any other rank's."""
        seed = seed_for(steps, "resumed", rank)
        self._host.restore(self._host.seeded(seed))
        self._device.seed(seed)
