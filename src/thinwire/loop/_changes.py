"""What a script may change about its model and optimizer while a loop goes on, and what not."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable

import torch
from torch import nn

from thinwire._base.flat import Flat
from thinwire._base.torch_internals import in_ddp_forward, own_parameters
from thinwire.errors import InputError
from thinwire.loop._optimizer import optimized
from thinwire.loop._settings import note_settings
from thinwire.loop._wrappers import remedy


class Changes:
    """Watches one pair.

    Args:
        model: as it is when the loop begins.
        optimizer: likewise.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer):
        note_settings(optimizer)
        self._optimizer = optimizer
        self._num_groups = len(optimizer.param_groups)
        self._frozen = [p for p in optimized(optimizer) if not p.requires_grad]
        stepped = {id(p) for p in optimized(optimizer)}
        self._owned = [
            (own_parameters(module), key, param, f"{name}.{key}" if name else key)
            for name, module in model.named_modules()
            for key, param in own_parameters(module).items()
            if param is not None and id(param) in stepped
        ]

    def check(self) -> None:
        """See that the optimizer still steps what the model uses.

        Raises:
            InputError: naming what has changed.
        """
        if len(self._optimizer.param_groups) != self._num_groups:
            raise InputError(
                "a parameter group was added to the optimizer since distribute(); call "
                "tw.finish() and distribute() again"
            )
        for own, key, param, name in self._owned:
            now = own.get(key)
            if now is not param and now is not None and now.requires_grad:
                raise InputError(
                    f"parameter {name!r} was replaced after distribute(), so the optimizer no "
                    "longer updates it. Load checkpoints without assign=True, or call tw.finish(), "
                    "rebuild the optimizer and call distribute() again"
                )

    @property
    def thawed(self) -> bool:
        """Whether a parameter that was frozen is not any more."""
        return any(param.requires_grad for param in self._frozen)


class Unexchanged:
    """Warns of parameters that change although no loop exchanges them.

    Their sums are compared at the 1st, 2nd, 4th, 8th ... step: version counters miss fused
    optimizers, and reading a sum waits for the accelerator.

    Args:
        model: the loop's.
        exchanged: gives the parameters of all loops.
    """

    def __init__(self, model: nn.Module, exchanged: Callable[[], Iterable[nn.Parameter]]):
        self._model, self._exchanged = model, exchanged
        self._sums: dict[str, str] | None = {}
        self._steps = 0

    def __call__(self) -> None:
        """A step is done."""
        self._steps += 1
        if self._sums is None or self._steps.bit_count() > 1:
            return
        taken, before = {id(param) for param in self._exchanged()}, self._sums
        self._sums = {
            name: repr(param.detach().abs().sum(dtype=torch.float32).item())
            for name, param in self._model.named_parameters()
            if param.requires_grad and id(param) not in taken
        }
        moved = [name for name, now in self._sums.items() if before.get(name, now) != now]
        if moved:
            self._sums = None
            warnings.warn(
                f"{len(moved)} parameters ({', '.join(moved[:3])}) are trained but not exchanged, "
                "so each rank ends with its own. Give thinwire all optimizers: "
                "tw.distribute(model, [optimizer, other], ...)",
                stacklevel=5,
            )


def refuse_wrapped(size: int) -> None:
    """Called as a forward pass begins.

    Raises:
        InputError: it was begun by DistributedDataParallel, which exchanges gradients, too.
    """
    if size > 1 and in_ddp_forward():
        raise InputError(
            "the model was wrapped in DistributedDataParallel after distribute(): all gradients "
            f"would be exchanged twice. Leave out distribute(), and {remedy()}; or leave out the "
            "wrapper"
        )


def follow_moves(flat: Flat) -> None:
    """Keep up with parameters that have left the flat vector, and warn of the cost."""
    apart = flat.attach()
    if apart:
        warnings.warn(
            f"the model was moved or shared since distribute(): {len(apart)} of its parameters "
            f"({apart[0]} ...) are copied at every step from now on. To avoid that, move the model "
            "before distribute()",
            stacklevel=5,
        )
