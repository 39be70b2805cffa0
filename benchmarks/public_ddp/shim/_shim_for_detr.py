"""DETR with a tiny backbone and small images."""

from __future__ import annotations

import importlib
from collections import OrderedDict
from typing import Any

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import, wrap
from _shim_programs import _load_as_older_torch

WIDTH = 16
SHRINKING = 25


def _backbone(**_: Any) -> Any:
    """By their names, the script freezes the first layer and trains the second."""
    from torch import nn

    first = nn.Sequential(nn.Conv2d(3, WIDTH, 2, stride=2), nn.ReLU())
    last = nn.Sequential(nn.Conv2d(WIDTH, WIDTH, 3, stride=3), nn.ReLU())
    return nn.Sequential(OrderedDict(layer1=first, layer4=last))


def _shrink_backbone(module: Any) -> None:
    def init(plain: Any, base: Any, body: Any, is_trained: bool, _: int, *args: Any) -> None:
        plain(base, body, is_trained, WIDTH, *args)

    module.torchvision.models.resnet50 = _backbone
    wrap(module.BackboneBase, "__init__", init)


def _shrink_images(transforms: Any) -> None:
    def resize(plain: Any, transform: Any, sizes: list[int], **options: Any) -> None:
        plain(transform, [size // SHRINKING for size in sizes], **options)

    def crop(plain: Any, transform: Any, *sizes: int) -> None:
        plain(transform, *(size // SHRINKING for size in sizes))

    wrap(transforms.RandomResize, "__init__", resize)
    wrap(transforms.RandomSizeCrop, "__init__", crop)


def _allocate_on_cpu(torch: Any) -> None:
    """Its gather of objects asks for empty tensors on "cuda"."""

    def empty(plain: Any, *args: Any, **options: Any) -> Any:
        if options.get("device") == "cuda":
            options["device"] = "cpu"
        return plain(*args, **options)

    wrap(torch, "empty", empty)


def prepare() -> None:
    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    after_import("torch", _allocate_on_cpu)
    after_import("datasets.transforms", _shrink_images)
    after_import("models.backbone", _shrink_backbone)
    after_import("models.detr", lambda x: pace(x.DETR, count=lambda batch: len(batch.tensors)))


def score(file: str) -> float:
    import torch

    checkpoint = torch.load(file, map_location="cpu")
    model, criterion, _ = importlib.import_module("models").build_model(checkpoint["args"])
    model.load_state_dict(checkpoint["model"])
    coco = importlib.import_module("datasets.coco")
    paths = ("data/test2017", "data/annotations/instances_test2017.json")
    dataset = coco.CocoDetection(*paths, coco.make_coco_transforms("val"), return_masks=False)
    images, targets = zip(*(dataset[index] for index in range(len(dataset))), strict=True)
    losses = criterion(model.eval()(list(images)), targets)
    return sum(weight * losses[name] for name, weight in criterion.weight_dict.items())
