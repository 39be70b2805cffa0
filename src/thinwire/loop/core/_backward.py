"""Notes the loss and the size of the gradient as the backward passes leave them.

A method that compares a gradient with its loss needs both before a GradScaler, a clipping or the
script itself has scaled the gradient. Comparing a sample's norm then and after the step covers
all of these. A script may also take its gradients from `torch.autograd.grad`.
Nothing here waits for a GPU.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from thinwire._base.fibers import inside_backward
from thinwire._base.flat import Flat
from thinwire._base.torch_internals import tree_leaves, version
from thinwire.methods.continuous.interface import Backward

_TENSORS, _VALUES = 6, 4096
"""The sample has about so many values from each of so many gradients."""


class BackwardWatch:
    """Follows the backward passes that reach some parameters.

    Args:
        flat: has those parameters.

    Attributes:
        loss_scale: makes a pass's loss the one whose gradient the parameters get.
    """

    def __init__(self, flat: Flat):
        self.loss_scale = 1.0
        self._flat = flat
        self._loss: torch.Tensor | None = None
        self._norm: torch.Tensor | None = None
        # Of `autograd.grad`. A script may call `zero_grad` before it assigns those gradients.
        self._returned_loss: torch.Tensor | None = None
        self._returned_samples: dict[int, torch.Tensor] = {}

    @property
    def misses_loss(self) -> bool:
        """Whether there are gradients, but no pass was seen that has made them."""
        if self._loss is not None or self._returned_loss is not None:
            return False
        return any(param.grad is not None for param in self._flat.params)

    def on_backward(self, plain: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Goes around `torch.autograd.backward`."""
        if inside_backward():  # that of a checkpointed layer
            return plain(*args, **kwargs)
        before = list(self._versions())
        plain(*args, **kwargs)
        if all(map(operator.eq, self._versions(), before)):  # the loss of another model
            return None
        given = dict(zip(("tensors", "grad_tensors"), args, strict=False)) | kwargs
        self._loss = self._add_up(self._loss, given["tensors"], given.get("grad_tensors"))
        self._norm = self._sample_norm()
        return None

    def on_gradient(self, plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Goes around `torch.autograd.grad`."""
        result = plain(*args, **kwargs)
        given = dict(zip(("outputs", "inputs", "grad_outputs"), args, strict=False)) | kwargs
        if inside_backward() or given.get("is_grads_batched"):
            return result
        inputs = given["inputs"]
        inputs = tree_leaves(list(inputs.values()) if isinstance(inputs, Mapping) else inputs)
        grads = result.values() if isinstance(result, Mapping) else result
        by_input = {id(x): grad for x, grad in zip(inputs, grads, strict=False) if grad is not None}
        # A penalty or an attack asks for the gradient of the model's input.
        if any(id(param) in by_input for param in self._flat.params):
            outputs, weights = given["outputs"], given.get("grad_outputs")
            self._returned_loss = self._add_up(self._returned_loss, outputs, weights)
            for key in by_input.keys() & map(id, self._sampled()):
                if not by_input[key].is_sparse:
                    before = self._returned_samples.get(key, 0.0)
                    self._returned_samples[key] = _sample(by_input[key].detach()) + before
        return result

    def _add_up(
        self, total: torch.Tensor | None, outputs: Any, weights: Any
    ) -> torch.Tensor | None:
        """Add the loss with which a pass has begun."""
        outputs = tree_leaves(outputs)
        weights = tree_leaves(weights) + [None] * len(outputs)
        for output, weight in zip(outputs, weights, strict=False):
            if isinstance(output, torch.Tensor):
                values = output.detach() if weight is None else output.detach() * weight.detach()
                if type(values) is not torch.Tensor:
                    values = values.as_subclass(torch.Tensor)
                loss = values.sum(dtype=torch.float32)  # a copy, which the script can't overwrite
                loss = loss.to(self._flat.params_P.device)
                total = loss if total is None else total + loss
        return total

    def clear(self) -> None:
        """The gradients are zero again."""
        self._loss = self._norm = None

    def take(self, optimizer: torch.optim.Optimizer, needs_shrinkage: bool = True) -> Backward:
        """What is known of the step that the optimizer has just taken."""
        loss, before = self._loss, self._norm
        if (
            loss is None
        ):  # beside a backward pass, `autograd.grad` serves a penalty or an inner step
            loss, before = self._returned_loss, _norm_of(list(self._returned_samples.values()))
        self.clear()
        self._returned_loss = None
        self._returned_samples.clear()
        # Some optimizers choose their rate by themselves, and have None.
        rates = (group.get("lr") for group in optimizer.param_groups)
        rate = sum((x for x in rates if x is not None), 0.0)
        if loss is None:
            return Backward(rate=rate)
        if self.loss_scale != 1:
            loss = loss * self.loss_scale
        if before is None or not needs_shrinkage or (now := self._sample_norm()) is None:
            return Backward(loss, rate)
        return Backward(loss, rate, (before / now).nan_to_num(1.0, math.inf))

    def _versions(self) -> Iterator[tuple[int, int] | None]:
        for param in self._flat.params:
            grad = param.grad
            yield None if grad is None else (id(grad), version(grad))

    def _sampled(self) -> Sequence[torch.Tensor]:
        params = self._flat.params
        return params[:: -(-len(params) // _TENSORS) | 1]

    def _sample_norm(self) -> torch.Tensor | None:
        grads = (param.grad for param in self._sampled())
        dense = (grad for grad in grads if grad is not None and not grad.is_sparse)
        return _norm_of([_sample(grad) for grad in dense])


def _norm_of(samples: list[torch.Tensor]) -> torch.Tensor | None:
    return torch.linalg.vector_norm(torch.cat(samples).float()) if samples else None


def _sample(grad: torch.Tensor) -> torch.Tensor:
    """A view of some values, in the order of memory. `reshape` would copy `channels_last`."""
    numel = grad.numel()
    stride = numel // _VALUES | 1
    if grad.is_contiguous() or grad.is_contiguous(memory_format=torch.channels_last):
        return grad.as_strided((-(-numel // stride),), (stride,))
    return grad.reshape(-1)[::stride]
