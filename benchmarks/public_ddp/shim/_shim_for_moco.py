"""MoCo with a tiny encoder and small crops."""

from __future__ import annotations

from typing import Any

from _shim_patching import after_import, wrap
from _shim_programs import _add_to_torchvision, _shrink_crops
from _shim_stopping import end_at_ctrl_c


def _compare_as_older_torch(torch: Any) -> None:
    wrap(torch.Tensor, "eq", lambda plain, *tensors: plain(*tensors).contiguous())


def prepare() -> None:
    end_at_ctrl_c()
    after_import("torch", _compare_as_older_torch)
    after_import("torchvision", _add_to_torchvision)
    after_import("torchvision", _shrink_crops)


def score(file: str) -> Any:
    import torch
    from _shim_models import Classifier
    from _shim_scores import IMAGENET, _loaded
    from moco.builder import MoCo
    from moco.loader import TwoCropsTransform
    from torch.nn.functional import cross_entropy, normalize
    from torchvision import datasets, transforms

    model = _loaded(MoCo(Classifier, 16, 256), file, "state_dict", "module.")
    augmentations = [
        transforms.RandomResizedCrop(224, scale=(0.2, 1.0)),
        transforms.RandomGrayscale(p=0.2),
        transforms.ColorJitter(0.4, 0.4, 0.4, 0.4),
        transforms.ToTensor(),
        transforms.Normalize(*IMAGENET),
    ]
    images = datasets.ImageFolder("data/val", TwoCropsTransform(transforms.Compose(augmentations)))
    views, labels = next(iter(torch.utils.data.DataLoader(images, len(images))))
    queries = normalize(model.encoder_q(views[0]))
    keys = normalize(model.encoder_k(views[1]))
    logits = torch.cat([(queries * keys).sum(1, keepdim=True), queries @ model.queue], 1)
    return cross_entropy(logits / 0.2, torch.zeros_like(labels))
