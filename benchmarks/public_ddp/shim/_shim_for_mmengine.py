"""Makes MMEngine's example small, and scores its checkpoint."""

from __future__ import annotations

import importlib
import os
import sys
from typing import Any

from _shim_patching import after_import, wrap


def accept_any_cifar(torchvision: Any) -> None:
    """torchvision would download CIFAR-10, as the checksums of the synthetic files differ."""
    torchvision.datasets.cifar.check_integrity = lambda path, _: os.path.isfile(path)


def top_1_on_cifar(model: Any, statistics: tuple[tuple[float, ...], ...]) -> Any:
    import torch
    from torchvision import datasets, transforms

    transform = transforms.Compose([transforms.ToTensor(), transforms.Normalize(*statistics)])
    photos = datasets.CIFAR10("data/cifar10", train=False, transform=transform)
    images, labels = torch.utils.data.default_collate(list(photos))
    return 100 * (model.eval()(images).argmax(1) == labels).float().mean()


def _replace_model(torchvision: Any) -> None:
    from _shim_models import Classifier

    torchvision.models.resnet50 = Classifier


def _init(plain: Any, runner: Any, **options: Any) -> None:
    options["train_cfg"]["max_epochs"] = 3
    options["optim_wrapper"]["optimizer"]["lr"] = 0.01
    plain(runner, **options, resume=True)


def _skip_optional_imports(_: Any) -> None:
    """It would import these large packages, only to register their optimizers."""
    hidden = [name for name in ("transformers", "bitsandbytes") if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))
    importlib.import_module("mmengine.optim")
    for name in hidden:
        del sys.modules[name]


def prepare() -> None:
    # Its checkpoints hold objects, which torch has refused since 2.6.
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"
    # It selects a GPU before it starts the process group, also if there is none.
    after_import("torch", lambda torch: wrap(torch.cuda, "set_device", lambda *_: None))
    after_import("torchvision", accept_any_cifar)
    after_import("torchvision", _replace_model)
    after_import("mmengine", _skip_optional_imports)
    after_import("mmengine.runner.runner", lambda module: wrap(module.Runner, "__init__", _init))


def score(file: str) -> Any:
    from _shim_models import Classifier
    from _shim_scores import _loaded

    model = _loaded(Classifier(), file, "state_dict", "resnet.")
    return top_1_on_cifar(model, ((0.491, 0.482, 0.447), (0.202, 0.199, 0.201)))
