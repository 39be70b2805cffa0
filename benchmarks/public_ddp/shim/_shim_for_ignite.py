"""Gives Ignite's example a tiny model, and scores its files."""

from __future__ import annotations

from typing import Any

from _shim_for_mmengine import accept_any_cifar, top_1_on_cifar
from _shim_patching import after_import


def _add_model(torchvision: Any) -> None:
    from _shim_models import Classifier

    torchvision.models.tiny = Classifier


def prepare() -> None:
    after_import("torchvision", accept_any_cifar)
    after_import("torchvision", _add_model)


def score(file: str) -> Any:
    """The best model's file has only weights, and a checkpoint has them under a key."""
    import torch
    from _shim_models import Classifier
    from _shim_scores import IMAGENET

    content = torch.load(file)
    model = Classifier(10)
    model.load_state_dict(content.get("model", content))
    return top_1_on_cifar(model, IMAGENET)
