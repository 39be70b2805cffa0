"""How far rounding alone moves a model's gradient.

Two cards add in different orders, and in a deep network with ReLUs that can change a gradient by
tens of percent. So a pass that seems wrong is repeated with other rounding errors, and may be off
by a few times what these have caused.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from thinwire._base.torch_internals import (
    TorchDispatchMode,
    graph_task_id,
    operator_name,
    storage_id,
)
from thinwire.share._checking.sketch import FEW, Sketch
from thinwire.share._script.state import State
from thinwire.share._script.trees import dense_tensors, plain_data

_TF32 = 2.0**-10


_EPSILONS = {x: torch.finfo(x).eps for x in (torch.float32, torch.float16, torch.bfloat16)}

_PERIOD = 4093
_SUMS = 8.0
"""In float32, a long sum errs by several rounding steps. Narrower types add in float32 too."""

_MAX_DRAWS = 4
"""One draw may leave a single number nearly where it was, and would then allow it no noise."""


class Jitter(TorchDispatchMode):
    """Moves each result that the gradient depends on by about one rounding error.

    Attributes:
        epsilon: The rounding error of the narrowest type in use, which is at least the given one.
    """

    supports_higher_order_operators = True

    def __init__(self, epsilon: float, draw: int = 0):
        super().__init__()
        self.epsilon = epsilon
        self._offset = draw * _PERIOD // _MAX_DRAWS

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        inputs = list(dense_tensors(args))
        if graph_task_id() < 0 and not any(tensor.requires_grad for tensor in inputs):
            return result  # it may be a mask or a count, which must stay exact
        shared = set(map(storage_id, inputs))
        for tensor in dense_tensors([result]):
            if tensor.dtype in _EPSILONS and storage_id(tensor) not in shared:
                self.epsilon = max(self.epsilon, epsilon_of_result(func, tensor))
                size = max(self.epsilon, _SUMS * _EPSILONS[torch.float32])
                self._offset += 1
                moved = tensor.addcmul(tensor, _pattern(tensor, self._offset), value=size)
                # A mask's infinity would become NaN, and its lowest number infinity.
                tensor.copy_(moved.where(moved.isfinite(), tensor))
        return result


def moved_weights(params: Sequence[torch.Tensor], errors: Sequence[float]) -> list[torch.Tensor]:
    """Weights that are as far from these as rounding on the link has left them from the true ones.

    `errors` has the root mean square of that distance for each parameter.
    """
    pairs = zip(map(plain_data, params), errors, strict=True)
    return [(x + error * _pattern(x, 0)).cpu() for x, error in pairs]


def _pattern(like: torch.Tensor, offset: int) -> torch.Tensor:
    """Signs that seem random. Drawing real ones would change the pass's dropout."""
    signs = _signs(like.device, like.dtype).roll(offset)
    return signs.repeat(like.numel() // _PERIOD + 1)[: like.numel()].view(like.shape)


@functools.cache
def _signs(device: torch.device, dtype: torch.dtype) -> torch.Tensor:
    return torch.from_numpy(2 * np.random.RandomState(0).randint(2, size=_PERIOD) - 1).to(
        device, dtype
    )


class Judge:
    """Compares passes with one reference. It measures the noise only if it must.

    Args:
        epsilon: The rounding error of the narrowest type that is known to be in use.
        usual: What this host's pass has given.
        repeat: Runs that pass again.

    Attributes:
        is_weak: Whether the noise is so high that a factor of two in half the gradient would pass.
    """

    def __init__(
        self, epsilon: float, usual: Sequence[Sketch], repeat: Callable[[], Sequence[Sketch]]
    ):
        self.epsilon = epsilon
        self.is_weak = False
        self._usual = usual
        self._repeat = repeat
        self._moved: list[Sequence[Sketch]] = []

    def mismatch(self, expected: Sequence[Sketch], terms: Sequence[Sequence[Sketch]]) -> str:
        """How the sum of some passes differs from the expected one. Empty if only by rounding."""
        for index, sketch in enumerate(expected):
            rows = [term[index].rows_for(sketch) for term in terms]
            if not (problem := sketch.mismatch(rows, self.epsilon)):
                continue
            for count in range(1, 1 + (_MAX_DRAWS if min(sketch.counts) < FEW else 1)):
                if len(self._moved) < count:
                    self._draw()
                if not (problem := self._beyond_noise(sketch, index, rows)):
                    break
            if problem:
                return problem
            # The last layer's gradient has little noise, and says nothing about the others'.
            factors = 1 + sketch.noisier_half(self._noise(sketch, index))[:, None]
            doubled = factors * torch.stack(rows).sum(0)
            self.is_weak |= not self._beyond_noise(sketch, index, [doubled])
        return ""

    def _draw(self) -> None:
        with Jitter(self.epsilon, len(self._moved)) as jitter:
            self._moved.append(self._repeat())
        self.epsilon = jitter.epsilon

    def _noise(self, sketch: Sketch, index: int) -> torch.Tensor:
        """For each of a sketch's rows, the farthest that any draw has moved it."""
        moved = torch.stack([draw[index].rows_for(sketch) for draw in self._moved])
        distances = (moved - self._usual[index].rows_for(sketch)).double().norm(dim=2)
        return distances.nan_to_num(posinf=0.0).amax(0)

    def _beyond_noise(self, sketch: Sketch, index: int, rows: list[torch.Tensor]) -> str:
        usual, moved = (x[index].rows_for(sketch) for x in (self._usual, self._moved[0]))
        problem = sketch.mismatch(rows, self.epsilon, self._noise(sketch, index))
        return problem or sketch.mismatch_in_size(torch.stack(rows).sum(0), usual, moved)


def epsilon_of_result(func: Any, result: torch.Tensor) -> float:
    """The rounding error of an operator's result."""
    epsilon = _EPSILONS.get(result.dtype, 0.0)
    if epsilon >= _TF32 or result.is_cpu:
        return epsilon
    name = operator_name(func)
    return _TF32 if _uses_tf32(result.device, "conv" in name, "rnn" in name) else epsilon


def epsilon_of_model(state: State, dtypes: Iterable[torch.dtype | None] = ()) -> float:
    """The same for a whole pass that nobody has watched, and that is known to use these types."""
    weights = [x for x in state.tensors.values() if isinstance(x, nn.Parameter)] + state.params
    used = [torch.float32, *dtypes, *(weight.dtype for weight in weights)]
    epsilon = max(_EPSILONS.get(dtype or torch.float32, 0.0) for dtype in used)
    has_conv = any(weight.ndim > 2 for weight in weights)
    has_rnn = any(isinstance(module, nn.RNNBase) for module in state.modules.values())
    return max(epsilon, _TF32) if _uses_tf32(state.device, has_conv, has_rnn) else epsilon


def _uses_tf32(device: torch.device, has_conv: bool, has_rnn: bool) -> bool:
    """cuDNN does by default, and matrix products only where the script has allowed it.

    Other makers' cards count as NVIDIA's, since too narrow a limit would refuse a correct joiner.
    """
    cudnn: Any = torch.backends.cudnn
    if device.type in ("cpu", "meta", "mps"):
        return False
    if not hasattr(cudnn, "conv"):  # before torch 2.9. Later ones may refuse to tell these
        in_products = bool(torch.backends.cuda.matmul.allow_tf32)
        return in_products or ((has_conv or has_rnn) and bool(cudnn.allow_tf32))
    return (
        torch.backends.cuda.matmul.fp32_precision == "tf32"
        or (has_conv and cudnn.conv.fp32_precision == "tf32")
        or (has_rnn and cudnn.rnn.fp32_precision == "tf32")
    )
