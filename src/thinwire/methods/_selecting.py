"""What a sparse method selects its entries from: gradients, or each worker's own updates.

Error feedback delivers an entry rarely, and then as the sum of many steps. SGD is linear, so it
takes all those steps at once. Adam divides the sum by its own size, and most of them are lost. With
updates, each worker's optimizer sees dense gradients, and only the steps that it has taken wait.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Literal, TypeAlias, cast

import torch

from thinwire.compress import memory_for
from thinwire.errors import InputError
from thinwire.gossip.hub import average_all
from thinwire.gossip.steps import evaluated_batches, spend_passes
from thinwire.methods.base import Traits
from thinwire.methods.outer import outside
from thinwire.methods.rounds import check_lr_scale
from thinwire.worker import Batch, Worker

Select: TypeAlias = Literal["gradients", "updates"]


class Gradients:
    """The published form: all workers give the sparse sum to their optimizers, and stay equal.

    Attributes:
        memory_P: what this worker hasn't sent, times its weight. The method adds to it and selects.
    """

    def __init__(self, w: Worker):
        self._w = w
        self.memory_P = w.remember("memory", memory_for(w.params), ranks="sum")

    def batches(self) -> Iterator[Batch]:
        """The batches of the whole training."""
        return self._w.batches()

    def compute(self, batch: Batch) -> torch.Tensor:
        """Return what the batch adds to the memory, in a vector that the caller may overwrite."""
        return self._w.gradient(batch)

    def apply(self, sum_P: torch.Tensor) -> None:
        """Move the model by the sum of what the workers have sent."""
        self._w.apply(sum_P)


class Updates:
    """Takes the place of `Gradients`. Each worker steps by itself, and sends the entries in which
    its weights are furthest from the global model. The rest stays in its weights."""

    def __init__(self, w: Worker, lr_scale: float = 1.0):
        self._w = w
        self._lr_scale = lr_scale
        self._global_P = w.remember_model("global")
        self._weight = 1.0
        # The weights hold what is unsent, so this is filled anew in each step, and never saved.
        self.memory_P = memory_for(w.params)

    def batches(self) -> Iterator[Batch]:
        """See `Gradients`. After the last, the workers average their models. Blocks."""
        yield from evaluated_batches(self._w, "mean")
        average_all(self._w)

    def compute(self, batch: Batch) -> torch.Tensor:
        """See `Gradients`. The gradient is left alone, because a script may still read it."""
        self._w.apply(self._w.gradient(batch), self._lr_scale)
        return self.unsent(batch)

    def unsent(self, batch: Batch) -> torch.Tensor:
        """Empty the memory, and return all unsent updates, with the sign of a gradient."""
        self._weight = batch.weight
        with self._w.phase("select"):
            spend_passes(self._w, 4)
            self.memory_P.zero_()
            unsent_P = self._global_P - self._w.params
            for layer in self._w.frozen:  # it stands still until the last average
                unsent_P[layer.start : layer.stop] = 0
            return unsent_P

    def apply(self, sum_P: torch.Tensor) -> None:
        """See `Gradients`."""
        with self._w.phase("apply"):
            spend_passes(self._w, 6)
            self._global_P.sub_(sum_P)
            for span in outside(slice(0, len(sum_P)), self._w.frozen):
                own = self._w.params[span]
                torch.sub(
                    self._global_P[span], self.memory_P[span], alpha=1 / self._weight, out=own
                )


def source_for(w: Worker, select: Select, lr_scale: float) -> Gradients | Updates:
    """What a worker with these settings selects from."""
    return Updates(w, lr_scale) if select == "updates" else Gradients(w)


def check_source(select: Select, lr_scale: float, scale_beta2: bool) -> None:
    """Raise an InputError for settings that `source_for` doesn't take."""
    check_lr_scale(lr_scale)
    if lr_scale != 1 and select != "updates":
        raise InputError(f"lr_scale = {lr_scale} needs select = 'updates'")
    if scale_beta2 and select != "updates":
        raise InputError("scale_beta2 needs select = 'updates'")


class _TraitsBySelect:
    def __init__(self, published: Traits):
        self._published = published
        self._of_updates = replace(
            published, kind="at-step", evaluate_at="call", lockstep=False, elastic=False
        )

    def __get__(self, method: Any, owner: type) -> Traits:
        return self._of_updates if method and method.select == "updates" else self._published


def by_select(published: Traits) -> Traits:
    """The attribute `traits` of a class with the setting `select`. The class has the published
    traits, and an instance that selects from updates has those of a method with local models."""
    return cast(Traits, _TraitsBySelect(published))
