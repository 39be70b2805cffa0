"""Takes the training loss from the script's backward passes, for methods that adapt to it."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

from thinwire._base.patching import patch


class BackwardLoss:
    """Sums the scalars on which the script calls `backward()`, without a GradScaler's factor.

    Under accumulation each pass has its share of the step's loss, so the sum is that loss.
    """

    def __init__(self) -> None:
        self._sum: torch.Tensor | None = None
        self._scaled: tuple[int, torch.Tensor] | None = None
        self._undo = contextlib.ExitStack()
        self._undo.callback(patch("torch.Tensor.backward", self._backward))
        self._undo.callback(patch("torch.GradScaler.scale", self._scale))

    def take(self) -> torch.Tensor | None:
        """The sum since the last call; None without a backward pass of a scalar."""
        found, self._sum = self._sum, None
        return found

    def stop(self) -> None:
        """Take the patches out of torch."""
        self._undo.close()

    def _scale(self, plain: Any, scaler: torch.GradScaler, outputs: Any) -> Any:
        scaled = plain(scaler, outputs)
        if isinstance(outputs, torch.Tensor):
            self._scaled = id(scaled), outputs.detach()
        return scaled

    def _backward(self, plain: Any, loss: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        scaled, self._scaled = self._scaled, None
        if loss.numel() == 1:
            value = (scaled[1] if scaled and scaled[0] == id(loss) else loss).detach().float().sum()
            self._sum = value if self._sum is None else self._sum + value.to(self._sum)
        return plain(loss, *args, **kwargs)
