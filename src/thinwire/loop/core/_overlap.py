"""Gives the gradients of a script's backward passes to a method as they become complete.

On the real wire a parameter's gradient is given away inside the backward pass that completes it.
On the virtual cluster, where time passes only as it is told, and alone, they are given away
in the same order when the optimizer is called: the clock can't tell the difference.

What has been given away is not the loop's any more, until its next step. A gradient that is changed
in between (clipped, unscaled, zeroed) has not been changed in what was sent; so it is noticed and
refused. In the place of each gradient a stand-in is put, which shares its memory but counts its
changes by itself: those of the method, made meanwhile, are not counted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import torch
from torch import nn

from thinwire._base.advice import worded
from thinwire._base.flat import FiniteLayers, Flat
from thinwire._base.operations import Inputs, layer_shares
from thinwire._base.torch_internals import version
from thinwire.errors import InputError, NonFiniteError
from thinwire.wire.base import Comm, Work

OnLayer: TypeAlias = Callable[[int, torch.Tensor], None]

_NO_WORK = Work()


class Overlap:
    """Connects a loop's backward passes to a method that sends during them.

    Args:
        model: the script's model.
        flat: the model's trained parameters.
        comm: this rank's endpoint.
        accumulate: backward passes before each step; a gradient is complete in the last of them.
        exact: whether the method only sums gradients, so that they may be scaled or infinite.
            Other methods get a GradScaler's gradients at the step, once they are unscaled.

    Attributes:
        inputs: what the model's forward pass is called with; None where nobody has looked.
        held: whether backward passes only accumulate, as within DDP's `no_sync`.
        scaled: whether a GradScaler has scaled a loss.
        overflowed: whether it has found an overflow in this step's sum.
    """

    def __init__(self, model: nn.Module, flat: Flat, comm: Comm, accumulate: int, exact: bool):
        self.inputs: Inputs | None = None
        self.held = self.scaled = self.overflowed = self._ended = False
        self.exact = exact
        self._finite = FiniteLayers(flat, self._send, self._non_finite)
        self._model = model
        self._flat = flat
        self._comm = comm
        self._accumulate = accumulate
        self._alone = comm.size == 1
        self._at_once = not self._alone and not comm.simulated
        self._on_layer: OnLayer | None = None
        self._passes = [0] * len(flat.layers)
        self._given: dict[int, torch.Tensor | None] = {}
        self._sent: dict[int, None] = {}
        self._work = _NO_WORK
        self._shares: tuple[float, ...] = ()
        self._stop: Callable[[], None] = lambda: None

    # In the loop.

    def watch(self, on_ready: Callable[[int], None]) -> None:
        """Call `on_ready(layer)` whenever a backward pass has added to one of today's layers."""
        self._stop = self._flat.watch(on_ready)
        self._finite = FiniteLayers(self._flat, self._send, self._non_finite)
        self._passes = [max(self._passes, default=0)] * len(self._flat.layers)
        self._shares = ()

    def unwatch(self) -> None:
        """Remove the hooks of `watch`."""
        self._stop()

    def release(self) -> None:
        """Let go of the layers, which are about to be laid out anew.

        Raises:
            InputError: gradients of this step have been sent already.
        """
        if self._sent:
            raise InputError(
                f"{self._where()}: a parameter was unfrozen after gradients of this step were "
                "sent. Unfreeze it between optimizer.step() and the next forward pass"
            )
        self.take_back()
        self._given = {}
        self.unwatch()

    @property
    def _waits(self) -> bool:
        return self.held or (self.scaled and not self.exact)

    def charge(self, work: Work) -> bool:
        """Work of a backward pass that begins: whether its time passes layer by layer, later."""
        if self._waits or max(self._passes) < self._accumulate - 1:
            return False
        self._work = Work(flops=self._work.flops + work.flops)
        return True

    def ready(self, layer: int) -> None:
        """A backward pass has added to a gradient.

        Raises:
            InputError: one more time than it was said to before a step.
            NonFiniteError: the gradient that is complete is NaN or infinite somewhere.
        """
        if self._waits:
            return
        self._passes[layer] += 1
        if self._alone:
            self._given.pop(layer, None)  # the order of the last pass
            self._given[layer] = None
            return
        if self._passes[layer] > self._accumulate:
            raise InputError(
                f"{self._where()}: a backward pass has added to the gradient of "
                f"{self._name(layer)!r} after it was sent: {self._passes[layer]} passes ran before "
                f"optimizer.step(), but accumulate = {self._accumulate}. A method that sends "
                "during backward must be told how many there are: "
                + worded(
                    code="distribute(..., accumulate=N)", flags="add :accumulate=N to --method"
                )
            )
        if self._passes[layer] == self._accumulate:
            self._give(layer)

    def _give(self, layer: int) -> None:
        self._flat.collect_layer(layer)
        param = self._flat.params[layer]
        assert param.grad is not None
        param.grad = self._given[layer] = param.grad.data
        if self.scaled:
            self._send(layer)
        else:
            self._finite.add(layer)

    def _send(self, layer: int) -> None:
        if self._at_once and self._on_layer is not None and layer in self._given:
            self._sent[layer] = None
            self._on_layer(layer, self._flat.layer_grad(layer))

    def _non_finite(self, name: str) -> NonFiniteError:
        return NonFiniteError(
            f"{self._where()}: the gradient of {name!r} is not finite. Lower the learning rate, or "
            "use a GradScaler with float16"
        )

    def refuse_given(self, what: str) -> None:
        """Reject what can't be done once gradients have been given away.

        Raises:
            InputError: naming it.
        """
        if self._given and not self._alone:
            raise InputError(
                f"{self._where()}: {what} between backward and optimizer.step(): gradients have "
                "been sent to the other ranks already; every backward pass needs its step"
            )

    def take_back(self) -> None:
        """Before a step: the gradients that were given away are still what they were.

        Raises:
            InputError: naming one that isn't.
        """
        for layer, stand_in in self._given.items():
            if stand_in is None:
                continue
            param = self._flat.params[layer]
            if param.grad is not stand_in or version(stand_in):
                raise InputError(
                    f"{self._where()}: the gradient of {self._name(layer)!r} was changed between "
                    "backward and optimizer.step() (clipped, scaled or zeroed), after it was sent. "
                    "Use a method that exchanges in optimizer.step(), such as ssgd, topk or gtopk, "
                    "or leave the gradient as it is"
                )
            param.grad = self._flat.view(layer) if param.requires_grad else None

    # In the method's program.

    def arm(self, on_layer: OnLayer | None) -> None:
        """Set the function that gets the gradients of the next backward pass."""
        self._on_layer, self.overflowed = on_layer, False

    def complete(self) -> None:
        """After the backward passes: give away what was not yet, zeros where no gradient came.

        Raises:
            NonFiniteError: one of these is NaN or infinite somewhere.
        """
        rest = sorted(set(range(len(self._flat.layers))) - set(self._given), reverse=True)
        if not self._alone and not (self.scaled and self.exact):
            self._finite.finish(rest)
        layers = [layer for layer in [*self._given, *rest] if layer not in self._sent]
        on_layer, work = self._on_layer, self._work
        self._on_layer, self._given, self._sent, self._work = None, {}, {}, _NO_WORK
        self._passes = [0] * len(self._passes)
        if on_layer is None:
            if work.flops:
                self._comm.spend(work)
            return
        if work.flops and not self._shares:
            self._shares = layer_shares(self._model, self._flat.layers, self.inputs)
        self._comm.in_hook = True
        try:
            for layer in layers:
                if work.flops:
                    self._comm.spend(Work(flops=work.flops * self._shares[layer]))
                on_layer(layer, self._flat.layer_grad(layer))
        finally:
            self._comm.in_hook = False

    def may_apply(self) -> bool:
        """Whether the optimizer is to step along the sum.

        Raises:
            NonFiniteError: it isn't finite, and no GradScaler has looked at it.
        """
        if not (self.scaled and self.exact):
            return True
        # Nobody unscales on a rank whose loop has ended. It gets the others' model at the end.
        skips, self.overflowed = self.overflowed or self._ended, False
        if not skips and (name := self._flat.non_finite_layer()):
            raise self._non_finite(name)
        return not skips

    def end(self) -> None:
        """The loop has ended. Alone, a backward pass without a step changes nothing.

        Raises:
            InputError: the other ranks have got something of it.
        """
        self.refuse_given(worded(code="tw.finish() was called", flags="the training ended"))
        self._given, self._work, self._ended = {}, _NO_WORK, True

    def _name(self, layer: int) -> str:
        return self._flat.layers[layer].name

    def _where(self) -> str:
        return f"rank {self._comm.rank}, step {self._comm.step}"
