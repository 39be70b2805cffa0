"""DINO with a tiny ViT, a narrow head and small crops."""

from __future__ import annotations

import importlib
import random
from typing import Any

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import, wrap
from _shim_programs import _load_as_older_torch

WIDTH = 32
SHRINKING = 16


def _shrink_models(vits: Any) -> None:
    def vit_tiny(**options: Any) -> Any:
        shape = {"embed_dim": WIDTH, "depth": 1, "num_heads": 2, "mlp_ratio": 2}
        return vits.VisionTransformer([224 // SHRINKING], qkv_bias=True, **shape, **options)

    def init(plain: Any, *args: Any, **options: Any) -> None:
        plain(*args, **options, hidden_dim=4 * WIDTH, bottleneck_dim=WIDTH)

    vits.vit_tiny = vit_tiny
    # At its deviation for wide layers, these narrow ones would give all images the same output.
    wrap(vits, "trunc_normal_", lambda plain, weight, std: plain(weight, std=WIDTH**-0.5))
    wrap(vits.DINOHead, "__init__", init)


def _shrink_crops(torchvision: Any) -> None:
    def init(plain: Any, transform: Any, size: int, **options: Any) -> None:
        plain(transform, size // SHRINKING, **options)

    wrap(torchvision.transforms.RandomResizedCrop, "__init__", init)


def _pace_student(utils: Any) -> None:
    """The teacher has the same class, and runs in training mode too, but its weights are frozen."""

    def forward(plain: Any, model: Any, crops: Any) -> Any:
        is_student = next(model.parameters()).requires_grad
        return plain(model, crops) if is_student else unpaced(model, crops)

    unpaced = utils.MultiCropWrapper.forward
    pace(utils.MultiCropWrapper, count=lambda crops: len(crops[0]))
    wrap(utils.MultiCropWrapper, "forward", forward)


def prepare() -> None:
    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    # Its parser would download the list of further architectures.
    after_import("torch", lambda torch: wrap(torch.hub, "list", lambda *_: []))
    after_import("torchvision", _shrink_crops)
    after_import("utils", _pace_student)
    after_import("vision_transformer", _shrink_models)


def score(file: str) -> float:
    """The cross-entropy between the teacher's two global views, at the script's temperatures.

    The outputs are centred by their own mean, so a teacher that has collapsed gets the worst loss.
    """
    import torch

    dino = importlib.import_module("main_dino")
    checkpoint = torch.load(file, map_location="cpu")
    args = checkpoint["args"]
    backbone = dino.vits.vit_tiny(patch_size=args.patch_size)
    teacher = dino.utils.MultiCropWrapper(backbone, dino.DINOHead(WIDTH, args.out_dim))
    teacher.load_state_dict(checkpoint["teacher"])

    random.seed(0)
    views = dino.DataAugmentationDINO(args.global_crops_scale, args.local_crops_scale, 0)
    images = dino.datasets.ImageFolder("data/val", transform=views)
    crops, _ = next(iter(torch.utils.data.DataLoader(images, len(images))))
    outputs = teacher.eval()(crops)
    outputs -= outputs.mean(0)
    targets = (outputs / args.teacher_temp).softmax(1).roll(len(images), 0)
    return torch.nn.functional.cross_entropy(outputs / 0.1, targets)
