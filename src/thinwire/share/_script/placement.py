"""Notices a model that swaps its weights between the GPU and main memory while it computes.

A joiner runs forward passes without their backward passes, which would leave such blocks in the
wrong place. And a reading of the model holds each weight's memory, so a swap would free none.
"""

from __future__ import annotations

import weakref

from torch import nn

from thinwire._base import log
from thinwire._base.devices import spare_memory
from thinwire.share._errors import UndividableError

_ADVICE = (
    "Saving that memory by gradient checkpointing or quantized weights, and not by swapping blocks "
    "(--blocks_to_swap in kohya's scripts), would help"
)


class Placement:
    """A model's weights on GPUs before its first call or step. It holds none of their memory."""

    def __init__(self, model: nn.Module):
        self._model = model
        self._weights = []
        with log.tolerating("finding the weights' memory"):  # a lazy or sparse one has none
            self._weights = [
                (name, param, weakref.ref(param.untyped_storage()))
                for name, param in nn.Module.named_parameters(model)
                if not (param.is_cpu or param.is_meta)
            ]

    def obstacle(self) -> UndividableError | None:
        """After that call or step: why its swaps keep the model on one host, if they do."""
        swapped = {name: param for name, param, _ in self._weights if param.is_cpu}
        if not swapped and any(param.is_cpu for param in nn.Module.parameters(self._model)):
            # Weights that have left and come back do no harm, if the GPU holds them twice.
            swapped = {name: param for name, param, memory in self._weights if memory() is None}
            size = sum(param.nbytes for param in swapped.values())
            if all(size <= spare_memory(device) for device in {x.device for x in swapped.values()}):
                return None
        if not swapped:
            return None
        reason = f"its pass moves {next(iter(swapped))} between the GPU and main memory"
        return UndividableError(reason, _ADVICE)
