"""A faster copy of a frozen CNN, whose convolutions include their batch norm."""

from __future__ import annotations

import copy
from itertools import pairwise

import torch
from torch import nn
from torch.nn.utils import fuse_conv_bn_eval

from thinwire.vision.networks import Backbone

_TOLERANCE = 1e-4  # of a stage's norm; rounding makes about 1e-6


def _pairs(model: nn.Module) -> list[tuple[nn.Module, str, str]]:
    """Each convolution with a batch norm beside it, as their parent and their two names."""
    return [
        (parent, first, second)
        for parent in model.modules()
        for (first, conv), (second, norm) in pairwise(parent.named_children())
        if type(conv) is nn.Conv2d and type(norm) is nn.BatchNorm2d
        if norm.track_running_stats and conv.out_channels == norm.num_features
    ]


@torch.no_grad()
def folded(backbone: Backbone) -> Backbone:
    """The copy, or the backbone itself if the copy computes something else.

    Layers that stand side by side need not run one after the other, so a random image decides.
    """
    if not _pairs(backbone):
        return backbone
    fast = copy.deepcopy(backbone)
    for parent, conv, norm in _pairs(fast):
        fused = fuse_conv_bn_eval(getattr(parent, conv), getattr(parent, norm))
        fused.weight.data = fused.weight.contiguous(memory_format=torch.channels_last)
        setattr(parent, conv, fused)
        setattr(parent, norm, nn.Identity())
    shape = 1, 3, backbone.size, backbone.size
    image = torch.rand(shape, generator=torch.Generator().manual_seed(0)).to(backbone.mean.device)
    stages = zip(backbone(image), fast(image), strict=True)
    return fast if all(x.dist(y) <= _TOLERANCE * x.norm() for x, y in stages) else backbone
