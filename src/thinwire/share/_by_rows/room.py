"""Whether the first host's GPU has the memory for the backward pass of a split call.

Under `python`, each weight's gradient enters `.grad` as soon as it is computed. In a split call,
autograd holds all of them back until the joiners' have come. That costs nothing while `.grad` is
empty and the joiners' gradients go straight there. Otherwise it takes further whole gradients, and
an error inside the script's `backward()` could not be undone.
"""

from __future__ import annotations

import weakref

import torch
from torch import nn

from thinwire._base.torch_internals import gradient_hooks
from thinwire.share._calls.task import Inputs, sources_of
from thinwire.share._calls.way import BackwardPass
from thinwire.share._errors import FullGpuError
from thinwire.share._script.bulk import are_none, gradients_of
from thinwire.share._script.devices import free_memory
from thinwire.share._script.state import State


class GradientRoom:
    """Learns from a model's backward passes how many gradients a split one would hold at once."""

    def __init__(self) -> None:
        self._params: list[weakref.ref[torch.Tensor]] = []
        self._accumulates = False
        self._asks_autograd = False

    def before_backward(self, backward: BackwardPass) -> None:
        """At any backward pass through the model. A split call always follows a checked one."""
        if backward.wanted is not None:
            self._asks_autograd |= any(isinstance(x, nn.Parameter) for x in backward.wanted)
        elif not self._accumulates:
            params = [param for reference in self._params if (param := reference()) is not None]
            self._accumulates = not are_none(gradients_of(params))

    def require(self, state: State, inputs: Inputs) -> None:
        """Before a call that may be split or checked. Raises a FullGpuError if it has no room."""
        if state.device.type == "cpu":
            return
        params = state.params
        self._params = list(map(weakref.ref, params))
        # The first host's gradient comes on top of an earlier one.
        further = int(self._accumulates)
        if self._asks_autograd or any(map(gradient_hooks, params)):
            further += 2  # the joiners', and the sum
        elif state.norms or sources_of(inputs):
            further += 1  # that of a failed joiner's share, which can't wait for the pass's end
        if further and free_memory(state.device) < (1 + further) * sum(x.nbytes for x in params):
            raise FullGpuError("a second gradient, which splitting its batches needs")
