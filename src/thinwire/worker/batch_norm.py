"""Batch-norm statistics for a model that has never seen a batch, such as a server's or a mean."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn

from thinwire._base.torch_internals import NormBase
from thinwire.seeds import generator_for

_SAMPLES = 512


@torch.no_grad()
def estimate_statistics(
    model: nn.Module,
    loss: Callable[[nn.Module, torch.Tensor, torch.Tensor], torch.Tensor],
    data: Callable[[], tuple[torch.Tensor, torch.Tensor]],
    batch: int,
) -> None:
    """Set running statistics to their means over about 512 training samples, always the same.

    Args:
        model: layers that are frozen in evaluation mode keep their statistics.
        loss: the task's, which runs the forward pass.
        data: gives the training set; called only if the model has such statistics.
        batch: samples of a forward pass.
    """
    norms = [each for each in model.modules() if isinstance(each, NormBase)]
    momenta = {each: each.momentum for each in norms if each.training and each.track_running_stats}
    if not momenta:
        return
    (x, y), device = data(), next(model.parameters()).device
    shape = max(1, _SAMPLES // batch), batch
    drawn = torch.randint(len(y), shape, generator=generator_for(0, "batch norm"), device="cpu")
    for count, index in enumerate(drawn, start=1):
        for norm in momenta:
            norm.momentum = 1 / count
        loss(model, x[index].to(device), y[index].to(device))
    for norm, momentum in momenta.items():
        norm.momentum = momentum
