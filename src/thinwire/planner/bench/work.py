"""What is timed: a step that can be repeated, and how much it does."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode

from thinwire.planner.bench.mode import Mode


@dataclass(frozen=True, kw_only=True)
class Ready:
    """A work on a device.

    Args:
        step: does it once; on an accelerator it may return before it is done.
        error: how far the step's result is from the right one, relative; asked once.
    """

    step: Callable[[], object]
    error: Callable[[], float]


@dataclass(frozen=True, kw_only=True)
class Work:
    """One row.

    Args:
        name: unique in the list; with the sizes.
        kind: "matmul", "conv", "recurrent", "attention", "memory" or "model".
        samples: of a step.
        unit: what a sample is.
        flops: of a step; 0 where only bytes count.
        numbers: that a step reads and writes at least; 0 where nobody counted them.
        counted: True where `flops` is torch's own count, or 0 because torch can't count them.
        compiles: False where `torch.compile` leaves its recurrent layers as they are.
        make: sets it up on a device, in a mode.
    """

    name: str
    kind: str
    make: Callable[[torch.device, Mode], Ready]
    samples: int = 1
    unit: str = "step"
    flops: float = 0.0
    numbers: float = 0.0
    compiles: bool = True
    counted: bool = False

    def intensity(self, dtype: torch.dtype) -> float | None:
        """FLOP for each byte; None where one of them is unknown."""
        return self.flops / (self.numbers * dtype.itemsize) if self.numbers else None


def operation(
    function: Callable[..., Tensor],
    shapes: Sequence[tuple[int, ...]],
    *,
    backward: bool = False,
    reference: Callable[..., Tensor] | None = None,
    checked: tuple[slice, ...] = (),
    weights: int = 0,
) -> Callable[[torch.device, Mode], Ready]:
    """What `Work.make` is for a function of tensors.

    Args:
        function: is timed.
        shapes: of its arguments, which are drawn from a normal distribution.
        backward: time the gradients of all arguments, too.
        reference: gives the right result in float64; None: the function itself.
        checked: the part of the result that is compared, and of the arguments that it comes from:
            all of an accelerator's would take the processor minutes and many gigabytes.
        weights: so many of the last arguments are needed whole for that part.
    """

    def make(device: torch.device, mode: Mode) -> Ready:
        torch.manual_seed(0)
        inputs = [torch.randn(shape, device=device, dtype=mode.dtype) for shape in shapes]
        for each in inputs:
            each.requires_grad_(backward)
        timed = mode.wrap(function)

        def step() -> object:
            found = timed(*inputs)
            return torch.autograd.grad(found, inputs, torch.ones_like(found)) if backward else found

        def error() -> float:
            cut = len(inputs) - weights
            parts = [*(each[checked] for each in inputs[:cut]), *inputs[cut:]]
            right = (reference or function)(*(each.detach().cpu().double() for each in parts))
            return relative_error(timed(*inputs)[checked], right)

        return Ready(step=step, error=error)

    return make


def relative_error(found: Tensor, right: Tensor) -> float:
    """How far a result is from the right one, which is in float64 on the processor."""
    if found.shape != right.shape:
        return float("inf")
    return float((found.detach().cpu().double() - right).norm() / right.norm())


def counted_flops(work: Work) -> float:
    """Operations of a step as torch counts them, without doing them.

    On the meta device: on real tensors it counts none for recurrent cells and fused attention.
    """
    ready = work.make(torch.device("meta"), Mode())
    with FlopCounterMode(display=False) as counter:
        ready.step()
    return float(counter.get_total_flops())
