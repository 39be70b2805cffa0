"""A model for `thinwire bench` and `thinwire plan`, which name it as mine:make_model."""

import torch
from torch import nn


def make_model(batch: int) -> tuple[nn.Module, torch.Tensor]:
    """The model, and the inputs of one step."""
    model = nn.Sequential(nn.Linear(512, 2048), nn.ReLU(), nn.Linear(2048, 10))
    return model, torch.randn(batch, 512)
