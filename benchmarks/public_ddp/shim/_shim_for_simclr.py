"""Makes lightly's SimCLR small, whose sizes are all in its code, and scores its checkpoint."""

from __future__ import annotations

import random
from typing import Any

from _shim_for_mmengine import accept_any_cifar
from _shim_pace import SETTINGS, pace
from _shim_patching import after_import, wrap
from _shim_sync_norm import allow_sync_norm

EPOCHS = 3
WIDTH = 16


def _resnet() -> Any:
    """The script drops the last of its children."""
    from torch import nn

    convolution = nn.Conv2d(3, WIDTH, 8, stride=8, bias=False)
    pooling = nn.AdaptiveAvgPool2d(1)
    return nn.Sequential(convolution, nn.BatchNorm2d(WIDTH), nn.ReLU(), pooling, nn.Identity())


def _shrink_loader(torch: Any) -> None:
    def init(plain: Any, loader: Any, *args: Any, **options: Any) -> None:
        if options.get("batch_size") == 256:
            options |= {"batch_size": SETTINGS["batch"], "num_workers": 0}
        plain(loader, *args, **options)

    wrap(torch.utils.data.DataLoader, "__init__", init)


def _shrink_head(heads: Any) -> None:
    def init(plain: Any, head: Any, *_: Any) -> None:
        # Each layer of batch norm costs four round trips in a step.
        plain(head, WIDTH, WIDTH, WIDTH, batch_norm=False)

    wrap(heads.SimCLRProjectionHead, "__init__", init)


def _change_trainer(lightning: Any) -> None:
    def fit(plain: Any, trainer: Any, model: Any, **options: Any) -> None:
        trainer.fit_loop.max_epochs = EPOCHS
        pace(type(model), "training_step", lambda batch: len(batch[1]))
        plain(trainer, model, **options)

    wrap(lightning.Trainer, "fit", fit)


def prepare() -> None:
    after_import("torch", allow_sync_norm)
    after_import("torch", _shrink_loader)
    # The script has no seed, and builds its model before its ranks meet.
    after_import("torchvision", lambda torchvision: torchvision.torch.manual_seed(0))
    after_import("torchvision", accept_any_cifar)
    after_import("torchvision", lambda x: setattr(x.models, "resnet18", _resnet))
    after_import("lightly.models.modules.heads", _shrink_head)
    after_import("pytorch_lightning", _change_trainer)


def score(file: str) -> Any:
    import torch
    import torchvision
    from lightly.loss import NTXentLoss
    from lightly.models.modules import SimCLRProjectionHead
    from lightly.transforms import SimCLRTransform

    parts = {"backbone": _resnet()[:-1], "projection_head": SimCLRProjectionHead()}
    model = torch.nn.ModuleDict(parts).eval()
    model.load_state_dict(torch.load(file, map_location="cpu")["state_dict"])
    random.seed(0)
    views = SimCLRTransform(input_size=32)
    photos = torchvision.datasets.CIFAR10("data/datasets/cifar10", train=False, transform=views)
    losses = []
    for pair, _ in torch.utils.data.DataLoader(photos, 2 * SETTINGS["batch"]):
        features = [model.projection_head(model.backbone(x).flatten(1)) for x in pair]
        losses.append(NTXentLoss()(*features))
    return sum(losses) / len(losses)
