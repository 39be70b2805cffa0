"""Barlow Twins with a tiny backbone, and with a synchronized batch norm for the CUDA stand-in."""

from __future__ import annotations

import importlib
import random
from types import SimpleNamespace
from typing import Any

from _shim_pace import pace
from _shim_patching import after_import, wrap
from _shim_programs import _shrink_crops
from _shim_stopping import end_at_ctrl_c
from _shim_sync_norm import allow_sync_norm

WIDTH = 16
NUM_FEATURES = 2048
"""The script has ResNet-50's width in its code."""


def _replace_backbone(torchvision: Any) -> None:
    from torch import nn

    class Backbone(nn.Module):
        def __init__(self, **_: Any):
            super().__init__()
            self.convolution = nn.Conv2d(3, WIDTH, 4, stride=4)

        def forward(self, images: Any) -> Any:
            return self.convolution(images).relu().mean((2, 3)).repeat(1, NUM_FEATURES // WIDTH)

    pace(Backbone, count=lambda images: len(images) / 2)  # a sample has two views
    torchvision.models.resnet50 = Backbone


def _allow_sync_norm(torch: Any) -> None:
    """The script's layer has no weights, and runs under autocast."""

    def in_float32(plain: Any, *args: Any) -> Any:
        with torch.autocast("cuda", enabled=False):
            return plain(*(x.float() if torch.is_tensor(x) and x.ndim > 1 else x for x in args))

    def normalize(plain: Any, inputs: Any, _weight: None, _bias: None, *rest: Any) -> Any:
        return plain(inputs, 1, 0, *rest).to(inputs.dtype)

    def backward(plain: Any, grads: Any, inputs: Any, mean: Any, invstd: Any, *rest: Any) -> Any:
        return plain(grads, inputs, mean, invstd, 1, *rest[1:]).to(inputs.dtype)

    allow_sync_norm(torch)
    for name in ("stats", "gather_stats_with_counts", "backward_reduce"):
        wrap(torch, f"batch_norm_{name}", in_float32)
    wrap(torch, "batch_norm_elemt", normalize)
    wrap(torch, "batch_norm_backward_elemt", backward)


def prepare() -> None:
    end_at_ctrl_c()
    after_import("torch", _allow_sync_norm)
    after_import("torchvision", _replace_backbone)
    after_import("torchvision", _shrink_crops)


def score(file: str) -> Any:
    import torch
    from _shim_scores import _loaded

    barlow = importlib.import_module("main")
    images = barlow.torchvision.datasets.ImageFolder("data/val", barlow.Transform())
    args = SimpleNamespace(projector="8", lambd=0.2, batch_size=len(images))
    model = _loaded(barlow.BarlowTwins(args), file, "model", "module.")
    random.seed(0)
    views, _ = next(iter(torch.utils.data.DataLoader(images, len(images))))
    torch.distributed.all_reduce = lambda _: None
    return model.train()(*views)
