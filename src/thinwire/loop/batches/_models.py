"""The models that train on one loader's batches, and what each one's losses and updates weigh."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from thinwire._base.autograd_graph import nodes_behind
from thinwire.loop.base._optimizer import optimized
from thinwire.loop.batches._loss_kind import LossKind
from thinwire.loop.batches._passes import GlobalBatch
from thinwire.loop.batches._takeover import GrownLoss, grown_losses
from thinwire.loop.core._steps import takes_local_steps
from thinwire.loop.hooks._base import AbstractHook

OUTPUT = "an output of a model that thinwire trains"
"""Marks a node of autograd's graph, with the number of the forward pass and the model's `id`.
The model itself would never be freed if it kept an output."""


class TrainedModel:
    """A model with an optimizer of its own. A GAN has two, of which one may have a mean for its
    loss, and the other a sum.

    Attributes:
        hook: trains the model.
        stage: the hook's endpoint in the present stage of the training, by which that is known.
        loss: the kind of its loss.
        has_losses: whether that has had any evidence. A decoder may only share its encoder's loss.
        grown_loss: shows how a takeover has changed the loss.
    """

    def __init__(self, hook: AbstractHook):
        self.hook = hook
        self.stage: object = None
        self.loss = LossKind()
        self.has_losses = False
        self.grown_loss = grown_losses[hook.model] = GrownLoss(self.loss)

    def mark(self, outputs: Iterable[torch.Tensor], number: int) -> None:
        """These come from the script's forward pass of this number."""
        for tensor in outputs:
            node: Any = tensor.grad_fn  # torch's annotation makes `metadata` a method
            if node is not None:
                node.metadata.setdefault(OUTPUT, (number, id(self)))

    def gradient_weight(self, global_batch: GlobalBatch | None) -> float:
        """The factor on its loss in this batch. With equal weights the mean of the ranks' gradients
        is DDP's if the loss is a sum, and is unbiased if it is a mean."""
        if global_batch is not None and global_batch.is_taken_over:
            return self._survivors_weight(global_batch)
        if global_batch is None or not global_batch.is_divided or self.loss.kind != "mean":
            return 1.0
        if self.hook.closed or takes_local_steps(self.hook.method):
            return 1.0  # Adam and clipping would cancel it, so the updates get the weight
        return global_batch.factor(self.hook.comm.rank)

    def _survivors_weight(self, global_batch: GlobalBatch) -> float:
        """The methods take the survivors' mean, although their batches hold all ranks' samples."""
        if self.grown_loss.has_trainers_divisor:
            return 1.0
        survivors = sum(size > 0 for size in global_batch.sizes) / len(global_batch.sizes)
        if self.grown_loss.is_sum:
            return survivors
        if self.hook.closed or takes_local_steps(self.hook.method):
            return 1.0
        return survivors * global_batch.factor(self.hook.comm.rank)


def trains(optimizer: torch.optim.Optimizer, hook: AbstractHook) -> bool:
    """Whether an optimizer holds parameters of a hook's model."""
    return not set(map(id, hook.model.parameters())).isdisjoint(map(id, optimized(optimizer)))


def model_behind(losses: Sequence[Any], models: Sequence[TrainedModel]) -> TrainedModel | None:
    """The model that a backward pass trains; None for that of a copy, or of a probe beside it.

    A generator's loss also goes through the critic, so the model that ran first counts. Parameters
    show a loss that bypasses the outputs, but reentrant checkpointing hides them.
    """
    by_id = {id(model): model for model in models}
    outputs: list[tuple[int, int]] = []
    by_parameter: TrainedModel | None = None
    owners: dict[int, TrainedModel] = {}
    for node in nodes_behind(losses):
        if (output := node.metadata.get(OUTPUT)) is not None and output[1] in by_id:
            outputs.append(output)
        elif not (outputs or by_parameter) and hasattr(node, "variable"):
            owners = owners or {id(p): x for x in models for p in x.hook.model.parameters()}
            by_parameter = owners.get(id(node.variable))
        if len(models) == 1 and (outputs or by_parameter):
            break  # the outputs are a few nodes away, and the graph may have thousands
    return by_id[min(outputs)[1]] if outputs else by_parameter
