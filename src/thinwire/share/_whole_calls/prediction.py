"""Where the weights will be when a late gradient counts.

With w the weights, d and d' their last two changes, and β the optimizer's momentum, the gradient is
computed at w + d + β (d - d'). That takes the newest gradient once more. Muon's update has no such
form, so it gets w + d. Without momentum, predicting does harm.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from thinwire.share._transport.buckets import flat_data
from thinwire.share._whole_calls.packed import Buffer, Packing

_SAMPLED = 32
"""The parameters whose first values show whether weights have been loaded."""

_BUFFERS = 2
"""The sets of predicted weights that are kept: the present call's, and a waiting pass's."""


class Prediction:
    """Follows some parameters from the step at which the delay begins."""

    def __init__(self, params: Sequence[torch.Tensor], optimizers: Iterable[torch.optim.Optimizer]):
        self.params = list(params)
        groups = _groups_of(params, optimizers)
        self._packing = Packing(params, [x and id(x[1]) for x in groups])
        self._before = list(self._packing.read())
        self._changes: dict[int, torch.Tensor] = {}
        self._buffers: deque[Buffer] = deque(maxlen=_BUFFERS)
        self._sample = sample_of(self.params)
        self._stepped: torch.Tensor | None = None
        self._stride = 0.0

    def note_step(self) -> None:
        """After an optimizer's step."""
        self._stepped = sample_of(self.params)

    def has_jumped(self) -> bool:
        """Whether the script has moved the weights further than steps do, since the last step.

        A clamp after each step, as that of CLIP's temperature, undoes a part of a step at most.
        """
        stepped = self._stepped
        before = self._sample
        self._stepped = None
        self._sample = sample_of(self.params)
        if stepped is None:
            return False
        stride, beyond = torch.stack([stepped.dist(before), self._sample.dist(stepped)]).tolist()
        self._stride = max(stride, self._stride / 2)
        return beyond > 2 * self._stride

    def ahead(self, optimizers: Iterable[torch.optim.Optimizer]) -> list[torch.Tensor]:
        """The weights after the next step. Call it once for each step, and hold the list."""
        groups = _groups_of([self.params[x] for x in self._packing.firsts], optimizers)
        buffer = next((x for x in self._buffers if x.is_free), None)
        predicted = []
        # Vector by vector and in place, so that a CPU has each in its cache.
        for number, weights in enumerate(self._packing.read()):
            group = groups[number]
            a, b = _factors(*group) if group else (0.0, 0.0)
            change = torch.sub(weights, self._before[number], out=self._before[number])
            earlier = self._changes.pop(number) if number in self._changes else change.clone()
            vector = torch.mul(earlier, b, out=buffer.vectors[number] if buffer else earlier)
            predicted.append(vector.add_(change, alpha=a).add_(weights))
            self._before[number] = weights
            self._changes[number] = change
        if buffer is None:
            buffer = Buffer(self._packing, predicted)
            self._buffers.append(buffer)
        return buffer.lend()


def sample_of(params: Sequence[torch.Tensor]) -> torch.Tensor:
    """A few of the weights' values, which show whether the weights have moved."""
    corners = [flat_data(param, 64).real for param in params[:: len(params) // _SAMPLED + 1]]
    return torch.cat([corner.to(corners[0].device, torch.float32) for corner in corners])


def _groups_of(
    params: Sequence[torch.Tensor], optimizers: Iterable[torch.optim.Optimizer]
) -> list[Any]:
    """Each parameter's optimizer and its group there, or None."""
    wanted = set(map(id, params))
    groups: dict[int, Any] = {}
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            held = wanted.intersection(map(id, group["params"]))
            groups.update(dict.fromkeys(held, (optimizer, group)))
    return [groups.get(id(param)) for param in params]


def _factors(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> tuple[float, float]:
    """Those of the last change, and of the one before."""
    betas = group.get("betas") or [group.get("momentum") or group.get("beta1")]
    momentum = float(betas[0] or 0.0)
    if not momentum:
        return 0.0, 0.0
    is_muon = "muon" in type(optimizer).__name__.lower() and "betas" not in group
    return (1.0, 0.0) if is_muon else (1 + momentum, -momentum)
