"""The process's random generators, set to other states for a while."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from thinwire._base.torch_internals import tree_map_only

States: TypeAlias = dict[str, Any]
"""The states of several generators, as numbers, texts, lists and tensors."""

EVERY = ("torch", "numpy", "python")
"""The global generators; torch's on the CPU."""


class Generators:
    """Some of the global random generators, and some that a script has made.

    Args:
        uses: global generators, of `EVERY`. numpy's takes half a millisecond to be exchanged.
        made: the script's own generators, which are on the CPU.
    """

    def __init__(self, uses: Sequence[str] = EVERY, made: Sequence[torch.Generator] = ()):
        self._uses = tuple(uses)
        self._made = tuple(made)

    def states(self) -> States:
        """Return the generators' states."""
        states: States = {"made": [generator.get_state() for generator in self._made]}
        if "torch" in self._uses:
            states["torch"] = torch.get_rng_state()
        if "numpy" in self._uses:
            states["numpy"] = _plain(np.random.get_state(legacy=False))
        if "python" in self._uses:
            states["python"] = random.getstate()
        return states

    def mark(self) -> int:
        """A number that changes with every draw."""
        return hash(repr(tree_map_only(torch.Tensor, torch.Tensor.tolist, self.states())))

    def seeded(self, seed: int) -> States:
        """Return the states that they would have after this seed, 0..2^63-1."""
        state = torch.Generator().manual_seed(seed).get_state()
        states: States = {"made": [state] * len(self._made)}
        if "torch" in self._uses:
            states["torch"] = state
        if "numpy" in self._uses:
            made = np.random.RandomState(seed & 0xFFFFFFFF)
            states["numpy"] = _plain(made.get_state(legacy=False))
        if "python" in self._uses:
            states["python"] = random.Random(seed).getstate()
        return states

    def restore(self, states: States) -> None:
        """Restore what `states` or `seeded` returned, for these generators or for more."""
        for generator, state in zip(self._made, states["made"], strict=False):
            generator.set_state(state)
        if "torch" in self._uses:
            torch.set_rng_state(states["torch"])
        if "numpy" in self._uses:
            np.random.set_state(states["numpy"])
        if "python" in self._uses:
            random.setstate(states["python"])

    @contextlib.contextmanager
    def at(self, states: States) -> Iterator[None]:
        """Within, the generators have `states`, which is updated. Then they get their own back."""
        outside = self.states()
        self.restore(states)
        try:
            yield
        finally:
            states.update(self.states())
            self.restore(outside)


def _plain(state: Any) -> dict[str, Any]:
    """numpy's state without arrays, which torch.load refuses by default."""
    inner = {key: np.asarray(value).tolist() for key, value in state["state"].items()}
    return {**state, "state": inner}
