"""fastai with a tiny model, and with small images in the place of its download."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

from _shim_cuda import pretend_cuda
from _shim_pace import SETTINGS, pace
from _shim_patching import add_module, after_import, wrap
from _shim_sync_norm import allow_sync_norm

SIDE = 16
EPOCHS = 3
LEARNING_RATE = 0.005
UNUSED = (
    "matplotlib",
    "matplotlib.pyplot",
    "sklearn",
    "sklearn.metrics",
    "sklearn.model_selection",
    "scipy.ndimage",
    "scipy.stats",
)
"""fastai imports these, which takes seconds, and the training never calls them."""


def _images(count: int, seed: int) -> Iterator[tuple[Any, int]]:
    """Each of ten classes has a colour, which noise hides in part."""
    import numpy as np

    colours = np.random.default_rng(0).uniform(64, 192, (10, 3))
    rng = np.random.default_rng(seed)
    for index in range(count):
        pixels = rng.normal(rng.normal(colours[index % 10], 10), 30, (SIDE, SIDE, 3))
        yield pixels.clip(0, 255).astype(np.uint8), index % 10


def _download(_: str) -> Path:
    from PIL import Image

    folder = Path.home() / ".fastai/data/colours"
    if folder.exists():
        return folder
    for split, count, seed in (("train", SETTINGS["num_samples"], 1), ("val", 64, 2)):
        for index, (pixels, label) in enumerate(_images(count, seed)):
            file = folder / split / str(label) / f"{index}.png"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(file)
    return folder


def _model(xresnet: Any, n_out: int) -> Any:
    from fastai.layers import ConvLayer
    from torch import nn

    model = xresnet.XResNet.__new__(xresnet.XResNet)
    body = (ConvLayer(3, 32, stride=2), ConvLayer(32, 64, stride=2))
    nn.Sequential.__init__(
        model, *body, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, n_out)
    )
    return model


def _shrink_model(xresnet: Any) -> None:
    xresnet.xresnet50 = functools.partial(_model, xresnet)
    pace(xresnet.XResNet)


def _shrink_training(library: Any) -> None:
    def loaders(plain: Any, block: Any, source: Path, **options: Any) -> Any:
        return plain(block, source, **options | {"bs": SETTINGS["batch"], "num_workers": 0})

    def fit(plain: Any, learner: Any, *_: Any, **options: Any) -> None:
        plain(learner, EPOCHS, LEARNING_RATE, **options)
        learner.path = Path()
        learner.save("model")

    crop = library.RandomResizedCrop
    library.RandomResizedCrop = lambda _: crop(SIDE)
    wrap(library.DataBlock, "dataloaders", loaders)
    wrap(library.Learner, "fit_flat_cos", fit)


def _anything(name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return MagicMock()


def prepare() -> None:
    os.environ["ACCELERATE_USE_CPU"] = "true"  # or else it makes no process group without a GPU
    for name in UNUSED:
        add_module(name, __getattr__=_anything)
    after_import("torch", pretend_cuda)
    after_import("torch", allow_sync_norm)
    after_import("fastai.data.external", lambda x: setattr(x, "untar_data", _download))
    after_import("fastai.vision.models.xresnet", _shrink_model)
    after_import("fastai.vision.all", _shrink_training)


def score(file: str) -> float:
    import numpy as np
    import torch
    from fastai.vision.all import imagenet_stats, load_model, xresnet50

    model = xresnet50(n_out=10)
    load_model(file, model, None, with_opt=False, weights_only=False)
    pixels, labels = zip(*_images(1000, seed=3), strict=True)
    mean, deviation = torch.tensor(imagenet_stats)
    images = ((torch.from_numpy(np.stack(pixels)) / 255 - mean) / deviation).movedim(-1, 1)
    return torch.nn.functional.cross_entropy(model.eval()(images), torch.tensor(labels))
