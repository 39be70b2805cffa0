"""Gives Fabric's example small digits, and a CPU device for each GPU that a host would have."""

from __future__ import annotations

import importlib
import os
from typing import Any

from _shim_pace import SETTINGS, pace, rank
from _shim_patching import add_module, after_import, ignore_argument, wrap

SIDE = 7
EPOCH_STEPS = 50


def _digits(count: int, seed: int) -> Any:
    import torch

    patterns = torch.randn(10, 1, SIDE, SIDE, generator=torch.Generator().manual_seed(0))
    noise = torch.randn(count, 1, SIDE, SIDE, generator=torch.Generator().manual_seed(seed))
    labels = torch.arange(count) % 10
    return torch.utils.data.TensorDataset(patterns[labels] + 1.5 * noise, labels)


def _mnist(train: bool, **_: Any) -> Any:
    """Each host would download it. As with MNIST, an epoch ends long before its loader does."""
    return _digits(2 * SETTINGS["num_samples"], 1) if train else _digits(256, 2)


def _accuracy(guesses: Any, labels: Any, **_: Any) -> Any:
    return (guesses == labels).float().mean()


def _fit_torch(torch: Any) -> None:
    def init_loader(plain: Any, *args: Any, **options: Any) -> None:
        if options.get("num_workers"):
            options["num_workers"] = 1
        plain(*args, **options)

    wrap(torch.utils.data.DataLoader, "__init__", init_loader)
    wrap(torch.nn.MaxPool2d, "__init__", lambda plain, layer, *_, **__: plain(layer, 1))
    ignore_argument(torch.optim.lr_scheduler.ReduceLROnPlateau, "__init__", "verbose")
    pace(torch.nn.Sequential)
    torch.manual_seed(rank())  # it has no seed, so its ranks make different models


def _count_devices(cpu: Any) -> None:
    """The script asks for all devices of its host."""
    count = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    cpu.CPUAccelerator.auto_device_count = staticmethod(lambda: count)


def _restore_old_name(types: Any) -> None:
    from torch.optim.lr_scheduler import LRScheduler

    types.LRScheduler = LRScheduler


def _fit_trainer(trainer: Any) -> None:
    def init(plain: Any, *args: Any, **options: Any) -> None:
        plain(*args, **options | {"limit_train_batches": EPOCH_STEPS})

    wrap(trainer.MyCustomTrainer, "__init__", init)
    # It expects its own model from this, and fails in its validation when it gets DDP's wrapper.
    trainer._unwrap_objects = lambda model: model.module


def prepare() -> None:
    after_import("lightning.fabric.accelerators.cpu", _count_devices)
    after_import("lightning.fabric.utilities.types", _restore_old_name)
    after_import("torch", _fit_torch)
    after_import("trainer", _fit_trainer)
    # These two libraries take longer to import than the training takes.
    add_module("torchvision.datasets", MNIST=_mnist)
    add_module("torchvision.transforms", ToTensor=lambda: None)
    kinds = {name: type(name, (), {}) for name in ("Metric", "MetricCollection")}
    add_module("torchmetrics", __version__="1.9.0", **kinds)
    add_module("torchmetrics.functional.classification.accuracy", accuracy=_accuracy)


def score(file: str) -> float:
    import torch

    model = importlib.import_module("run").MNISTModule()
    # The file holds the scheduler itself.
    model.load_state_dict(torch.load(file, weights_only=False)["model"])
    images, labels = _digits(2048, 3).tensors
    return model.loss_fn(model(images), labels)
