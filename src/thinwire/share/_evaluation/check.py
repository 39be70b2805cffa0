"""Whether a joiner's output stands for the first host's."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from thinwire.share._errors import MalformedError
from thinwire.share._evaluation.task import Output
from thinwire.share._script.trees import as_bytes, leaves_of, tensors_of, with_tensors
from thinwire.share._whole_calls.outputs import Form, Forms, output_paths

_SAME_DEVICE = 1e-5
"""Devices of one kind differ only by the order of their sums, as with another number of threads."""

_FLIPPED = 0.02
"""The part of the predicted tokens or classes that another GPU's rounding may change."""


@dataclass(frozen=True)
class Tolerance:
    """How far two outputs may differ: in relative distance, and in the part of their integers."""

    distance: float = 0.0
    flipped: float = 0.0

    @classmethod
    def of(cls, epsilon: float, is_other_device: bool) -> Tolerance:
        """For a model whose narrowest type has this rounding error."""
        if not is_other_device:
            return cls(max(_SAME_DEVICE, epsilon / 4))
        is_narrow = epsilon > torch.finfo(torch.float32).eps
        return cls(epsilon**0.5 / 2, _FLIPPED if is_narrow else 0.0)


class Reference:
    """A batch that the first host has computed, by which joiners' outputs are built and judged.

    Args:
        is_generated: Whether its predictions are generated tokens.

    Attributes:
        size: The bytes of its output.
    """

    def __init__(self, inputs: Any, output: Output, is_generated: bool = False):
        self.inputs = inputs
        self._is_generated = is_generated
        self._forms = Forms()
        self._forms.learn(output)
        tensors = tensors_of(output)
        self.size = sum(tensor.nbytes for tensor in tensors)
        self._kinds = {
            path: (tensor.device, tensor.dtype, tensor.ndim)
            for path, tensor in zip(output_paths(output), tensors, strict=True)
        }
        # A copy, since `compute_metrics` may write to the logits, and a CUDA graph reuses them.
        self._output = with_tensors(output, [x.detach().to("cpu", copy=True) for x in tensors])

    def build(self, form: Form, tensors: Sequence[torch.Tensor]) -> Output:
        """A joiner's output, with the devices and types of the first host's.

        Raises:
            MalformedError: It has another structure than the first host's.
            SurpriseError: It has a class that the first host's lacks.
        """
        output = self._forms.build(form, tensors)
        paths = list(output_paths(output))
        if type(output) is not tuple or len(output) != 3 or set(paths) != set(self._kinds):
            raise MalformedError("an output of another structure")
        moved = []
        for path, tensor in zip(paths, tensors_of(output), strict=True):
            device, dtype, ndim = self._kinds[path]
            if tensor.ndim != ndim or tensor.is_floating_point() != dtype.is_floating_point:
                raise MalformedError("an output of another type")
            moved.append(tensor.to(device, dtype, copy=True))
        return with_tensors(output, moved)

    def mismatch(self, output: Output, tolerance: Tolerance) -> str:
        """The name of what differs in a joiner's output for the same batch. Empty if nothing."""
        names = ("the loss", "the predictions", "the labels")
        for name, own, other in zip(names, self._output, output, strict=True):
            if self._is_generated and tolerance.flipped and name == "the predictions":
                own, other = _until_first_flips(own, other)
            pairs = list(zip(leaves_of(own), leaves_of(other), strict=False))
            is_close = all(_is_close(a, b, tolerance) for a, b in pairs)
            if not is_close or len(leaves_of(own)) != len(leaves_of(other)):
                return name
        return ""


def _until_first_flips(own: Any, other: Any) -> tuple[Any, Any]:
    """Each text up to its first differing token, after which the rest and the length differ too."""
    are_texts = all(
        isinstance(x, torch.Tensor) and x.ndim == 2 and not x.is_floating_point()
        for x in (own, other)
    )
    if not are_texts or len(own) != len(other):
        return own, other
    length = min(own.shape[1], other.shape[1])
    own_start, other_start = (x[:, :length].cpu() for x in (own, other))
    flips = (own_start != other_start).long()
    if not flips.any():
        return own, other
    is_compared = flips.cumsum(1) == flips
    return own_start[is_compared], other_start[is_compared]


def _is_close(own: Any, other: Any, tolerance: Tolerance) -> bool:
    if isinstance(own, np.ndarray | np.generic | float) and type(own) is type(other):
        own, other = (torch.from_numpy(np.array(x)) for x in (own, other))
    if not (isinstance(own, torch.Tensor) and isinstance(other, torch.Tensor)):
        return type(own) is type(other) and own == other
    other = other.cpu()
    if own.shape != other.shape:
        return False
    if torch.equal(as_bytes(own), as_bytes(other)):
        return True
    if not own.is_floating_point():
        return int((own != other).sum()) <= tolerance.flipped * own.numel()
    # A mask's infinity or lowest number would hide all other values.
    is_usual = own.abs() < torch.finfo(own.dtype).max / 2
    if not torch.equal(is_usual, other.abs() < torch.finfo(own.dtype).max / 2):
        return False
    own, other = (x[is_usual].double() for x in (own, other))
    return bool((own - other).norm() <= tolerance.distance * own.norm())
