"""BasicSR with a tiny critic."""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

from _shim_cuda import _answer_program, pretend_cuda
from _shim_pace import pace
from _shim_patching import add_module, after_import, wrap

WIDTH = 16


def _add_critic(registry: Any) -> None:
    from torch import nn

    @registry.ARCH_REGISTRY.register()
    class TinyCritic(nn.Sequential):
        def __init__(self) -> None:
            super().__init__(
                nn.Conv2d(3, WIDTH, 4, stride=2, padding=1, bias=False),
                nn.BatchNorm2d(WIDTH),
                nn.LeakyReLU(0.2, inplace=True),
                nn.Flatten(),
                nn.Linear(WIDTH * 4 * 4, 1),
            )


def _name_a_gpu(torch: Any) -> None:
    """It asks for its GPU's number, and moves a checkpoint's storages there by a function."""
    _answer_program(torch.cuda, "current_device", 0)
    wrap(torch.UntypedStorage, "cuda", lambda _, storage, *args: storage)


def prepare() -> None:
    after_import("torch", pretend_cuda)
    after_import("torch", _name_a_gpu)
    after_import("basicsr.utils.registry", _add_critic)
    after_import("basicsr.archs.srresnet_arch", lambda module: pace(module.MSRResNet))
    add_module("basicsr.version", __version__="1.4.2", __gitsha__="")  # its setup.py writes this
    add_module("lmdb")  # only for data in that format


def score(file: str) -> float:
    import torch
    from _shim_scores import _images, _loaded

    kind = importlib.import_module("basicsr.archs.srresnet_arch").MSRResNet
    model = _loaded(kind(num_feat=WIDTH, num_block=1, upscale=2), file, "params_ema")
    plain = ((0.0,) * 3, (1.0,) * 3)
    small = _images(sorted(Path("data/test/small").iterdir()), plain)
    large = _images(sorted(Path("data/test/large").iterdir()), plain)
    return -10 * torch.log10((model(small) - large).square().mean())
