"""Batch norm over the rows of all hosts. The first host and the joiners run the same code.

In each use of a layer in a call, the hosts add up a few sums for each channel:

    forward     the number of values, their sum, and the sum of their squares
    backward    the gradients of the layer's weight and bias

torch's own kernel normalizes, as if the statistics were constants. The gradient that flows through
the statistics follows from the backward sums, and `_Coupled` adds it.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F

from thinwire._base.flat import widened
from thinwire._base.patching import Patch
from thinwire._base.torch_internals import has_compiled, may_be_compiled, node_number
from thinwire.share._calls.norm_layers import routed_norms
from thinwire.share._script.state import State
from thinwire.share._script.trees import plain_data
from thinwire.share._transport.messages import NormUse

END: NormUse = (-1, -1)

Tape = dict[NormUse, torch.Tensor]
"""The other hosts' sums, as one part has got them in a pass. With them it can be computed again."""

Others = Callable[[NormUse, torch.Tensor], torch.Tensor]
"""Gets this host's sums, in float64 on the CPU. Returns those of all other hosts. Blocks."""

Operands = tuple[torch.Tensor, ...]
"""A layer's input, weight and bias, or their gradients."""


@dataclass(frozen=True)
class Moments:
    """The whole batch's statistics in one use."""

    use: NormUse
    count: float
    mean: torch.Tensor
    variance: torch.Tensor
    eps: float

    def normalize(self, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor) -> torch.Tensor:
        """The layer's output."""
        return F.batch_norm(x, self.mean, self.variance, weight, bias, eps=self.eps)

    def gradient(self, x: torch.Tensor, weight: torch.Tensor, sums: torch.Tensor) -> torch.Tensor:
        """What an input's gradient gets through the statistics, from all hosts' backward sums."""
        factor = weight * (self.variance + self.eps).rsqrt()
        slope, shift = (sums / -self.count).to(factor) * factor
        return self.normalize(x, slope, shift)


def backward_sums(gradients: Operands) -> torch.Tensor:
    """One host's, from the gradients at constant statistics."""
    return torch.stack(gradients[1:]).cpu().double()


def why_local(state: State) -> str:
    """Why this model's layers can't wait for other hosts. Empty if they can."""
    if has_compiled() or any(map(may_be_compiled, [state.roots[""], *state.modules.values()])):
        return "the script compiles"
    if len({tensor.device for tensor in state.params + state.statistics}) > 1:
        return "the model lies on several devices"
    return ""


def joint_norms(
    state: State, others: Others, link: Callable[[Moments, Operands], Operands] | None = None
) -> Patch:
    """A context for one forward pass. `link` stands between a layer and its operands' graph."""
    numbers = itertools.count()

    def normalize(layer: int, plain: Callable[..., torch.Tensor], *args: Any) -> torch.Tensor:
        x, weight, bias, running_mean, running_var, training, momentum, eps, _ = args
        if not training:
            return plain(*args)
        use = next(numbers), layer
        sums = _forward_sums(x.detach())
        counts, total, squares = sums + others(use, sums)
        count = float(counts[0])
        if count < 2:  # torch knows what to return or raise
            return plain(*args)
        mean = total / count
        variance = (squares / count - mean.square()).clamp_(min=0)
        like = running_mean if weight is None else weight
        moments = Moments(use, count, mean.to(like), variance.to(like), eps)
        if running_mean is not None:
            plain_data(running_mean).lerp_(moments.mean, momentum)
            plain_data(running_var).lerp_(moments.variance * (count / (count - 1)), momentum)
        weight = torch.ones_like(like) if weight is None else weight
        operands = x, weight, torch.zeros_like(like) if bias is None else bias
        if link and x.requires_grad and torch.is_grad_enabled():
            operands = link(moments, operands)
        return moments.normalize(*operands)

    return routed_norms(state, normalize)


def taped_norms(
    state: State, tape: Tape, link: Callable[[Moments, Operands], Operands] | None = None
) -> Patch:
    """A context that repeats one part's forward pass, with the sums that the part has got."""
    return joint_norms(state, lambda use, _: tape[use], link)


def coupling(others: Others) -> Callable[[Moments, Operands], Any]:
    """The `link` of a host whose backward pass runs beside those of the others."""
    return lambda moments, operands: _Coupled.apply(others, moments, *operands)


def uses_behind(roots: list[Any], first_node: int) -> set[NormUse]:
    """The uses that a whole backward pass from these nodes reaches, back to the call's start."""
    return {node.norm_use for node in _nodes_behind(roots, first_node) if hasattr(node, "norm_use")}


def digest_of_reach(outputs: Sequence[torch.Tensor], first_node: int) -> str:
    """Equal on two hosts if each output's gradient would reach the same uses on both."""
    nodes = _nodes_behind([output.grad_fn for output in outputs], first_node)
    # One bit for each use. A node is newer than those that it leads to, so one walk serves all.
    reach: dict[Any, int] = {}
    for node in sorted(nodes, key=node_number):
        bits = 1 << node.norm_use[0] if hasattr(node, "norm_use") else 0
        for earlier, _ in node.next_functions:
            bits |= reach.get(earlier, 0)
        reach[node] = bits
    text = " ".join(f"{reach.get(output.grad_fn, 0):x}" for output in outputs)
    return hashlib.sha256(text.encode()).hexdigest()


def _nodes_behind(roots: list[Any], first_node: int) -> set[Any]:
    pending = list(roots)
    seen: set[Any] = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in seen and node_number(node) >= first_node:
            seen.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return seen


def _forward_sums(x: torch.Tensor) -> torch.Tensor:
    if not x.numel():
        return torch.zeros(3, x.shape[1], dtype=torch.float64, device="cpu")
    if x.is_cpu:  # where `var_mean` takes several times as long
        mean, variance = torch.batch_norm_update_stats(widened(x), None, None, 0.0)
    else:
        variance, mean = torch.var_mean(widened(x), [0, *range(2, x.ndim)], correction=0)
    mean, variance = torch.stack([mean, variance]).cpu().double()
    return torch.stack([torch.ones_like(mean), mean, variance + mean.square()]) * x[:, 0].numel()


class _Coupled(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, others: Others, moments: Moments, *operands: torch.Tensor) -> Operands:
        ctx.others = others
        ctx.norm_use = moments.use
        ctx.moments = functools.partial(Moments, moments.use, moments.count, eps=moments.eps)
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(*operands[:2], moments.mean, moments.variance)
        return operands

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        if gradients[0] is None:
            return None, None, *gradients
        x, weight, mean, variance = ctx.saved_tensors
        moments: Moments = ctx.moments(mean, variance)
        sums = backward_sums(gradients)
        sums = sums + ctx.others(moments.use, sums)
        return None, None, moments.gradient(x, weight, sums).add_(gradients[0]), *gradients[1:]
