"""What each program needs beyond its flags: a tiny model, small images, or an older library."""

from __future__ import annotations

import functools
import importlib
import math
import os
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from _shim_cuda import count_gpus_again, pretend_cuda, pretend_two_gpus, use_gloo
from _shim_pace import SETTINGS, note_loss, note_steps, pace
from _shim_patching import add_module, after_import, ignore_argument, wrap

SIDE = 16
"""The pixels of an image's side, as in the data."""


def _models() -> Any:
    """Imported late, because it imports torch."""
    import _shim_models

    return _shim_models


def _add_to_torchvision(torchvision: Any) -> None:
    from torchvision.models._api import register_model

    torchvision.models.tiny = register_model("tiny")(_models().Classifier)
    register_model("tiny_fcn")(_models().Segmenter)


def _shrink_crops(torchvision: Any) -> None:
    """For a program that has ImageNet's 224 and 256 pixels in its code."""

    def init(plain: Any, transform: Any, _: Any, *args: Any, **kwargs: Any) -> None:
        plain(transform, SIDE, *args, **kwargs)

    for name in ("RandomResizedCrop", "Resize", "CenterCrop"):
        wrap(getattr(torchvision.transforms, name), "__init__", init)


def _seed(torch: Any) -> None:
    """Seed the programs that have no seed, and shift all seeds of torch by the run's "seed"."""

    def init(plain: Any, *args: Any, **kwargs: Any) -> None:
        import numpy as np

        plain(*args, **kwargs)
        # Both sides then begin with the same weights. A program's own seed mostly comes later.
        random.seed(0)
        np.random.seed(0)
        torch.manual_seed(0)

    wrap(torch.distributed, "init_process_group", init)
    # Programs add the rank to their seed, so a shift by one would repeat another rank's numbers.
    if shift := 1000 * SETTINGS.get("seed", 0):
        wrap(torch, "manual_seed", lambda plain, seed: plain(int(seed) + shift))


def _load_as_older_torch() -> None:
    """For checkpoints with the program's arguments, which torch has refused since 2.6."""
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"


def imagenet() -> None:
    after_import("torch", pretend_cuda)  # it uses DDP only on CUDA
    after_import("torchvision", _add_to_torchvision)
    after_import("torchvision", _shrink_crops)


def mingpt() -> None:
    def forward(plain: Any, model: Any, tokens: Any, *args: Any) -> Any:
        logits, loss = plain(model, tokens, *args)
        note_loss(loss, len(tokens))
        return logits, loss

    def change_model(module: Any) -> None:
        wrap(module.GPT, "forward", forward)
        pace(module.GPT)

    after_import("torch", pretend_two_gpus if SETTINGS.get("has_cuda") else pretend_cuda)
    after_import("model", change_model)
    add_module("boto3")  # only for snapshots on S3


def multinode() -> None:
    """Its placeholders have one class, so that the loss is always zero. These have ten."""

    def init(plain: Any, layer: Any, num_inputs: int, _: int) -> None:
        plain(layer, num_inputs, 10)

    def cross_entropy(plain: Any, scores: Any, labels: Any) -> Any:
        loss = plain(scores, labels)
        note_loss(loss, len(labels))
        return loss

    def change_placeholders(datautils: Any) -> None:
        from torch import nn

        datautils.MyTrainDataset = _models().points
        wrap(nn.Linear, "__init__", init)
        wrap(nn.functional, "cross_entropy", cross_entropy)
        pace(nn.Linear)

    after_import("torch", pretend_cuda)
    after_import("datautils", change_placeholders)


def classification() -> None:
    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    after_import("torchvision", _add_to_torchvision)


def segmentation() -> None:
    def init(plain: Any, preset: Any, **options: Any) -> None:
        sizes = {name: SIDE for name in ("base_size", "crop_size") if name in options}
        plain(preset, **options | sizes)

    def shrink(presets: Any) -> None:
        wrap(presets.SegmentationPresetTrain, "__init__", init)
        wrap(presets.SegmentationPresetEval, "__init__", init)

    classification()
    after_import("presets", shrink)
    add_module("pycocotools", mask=None)  # only for COCO


def dit() -> None:
    def add_model(models: Any) -> None:
        def tiny(input_size: int, num_classes: int) -> Any:
            shape = {"depth": 1, "hidden_size": 32, "num_heads": 2}
            return models.DiT(input_size=SIDE // 8, num_classes=num_classes, **shape)

        models.DiT_models["tiny"] = tiny
        pace(models.DiT)
        count_gpus_again(models.torch)
        add_module("diffusers")
        add_module("diffusers.models", AutoencoderKL=_models().Autoencoder)

    def losses(plain: Any, *args: Any) -> Any:
        terms = plain(*args)
        note_loss(terms["loss"], len(terms["loss"]))
        return terms

    def keep_size(torchvision: Any) -> None:
        """The script's only Lambda would enlarge each image to 256 pixels."""
        wrap(torchvision.transforms.Lambda, "__call__", lambda _, transform, image: image)

    def init(plain: Any, optimizer: Any, *args: Any, **options: Any) -> None:
        """At the rate in its code, the loss would hardly move in so few steps."""
        plain(optimizer, *args, **options | {"lr": 0.01})

    after_import("torch", pretend_cuda)
    after_import("torch", lambda torch: wrap(torch.optim.AdamW, "__init__", init))
    after_import("torchvision", keep_size)
    after_import("models", add_model)
    after_import("diffusion", lambda x: wrap(x.SpacedDiffusion, "training_losses", losses))


def timm() -> None:
    def add_model(timm: Any) -> None:
        @timm.models.register_model
        def tiny(**options: Any) -> Any:
            return _models().Classifier(**options)

    after_import("timm", add_model)


def mae() -> None:
    def restore_old_names(timm: Any) -> None:
        import numpy as np
        from timm.optim import optim_factory, param_groups_weight_decay

        timm.__version__ = "0.3.2"  # the script asserts it
        optim_factory.add_weight_decay = param_groups_weight_decay
        ignore_argument(timm.models.vision_transformer.Block, "__init__", "qk_scale")
        np.float = float

    def forward(plain: Any, model: Any, images: Any, **options: Any) -> Any:
        outputs = plain(model, images, **options)
        note_loss(outputs[0], len(images))
        return outputs

    def add_model(models: Any) -> None:
        kind = models.MaskedAutoencoderViT
        encoder = {"embed_dim": 16, "depth": 1, "num_heads": 1}
        decoder = {f"decoder_{name}": value for name, value in encoder.items()}
        models.tiny = functools.partial(kind, img_size=SIDE, patch_size=8, **encoder, **decoder)
        wrap(kind, "forward", forward)
        pace(kind)

    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    after_import("timm", restore_old_names)
    after_import("models_mae", add_model)
    add_module("torch._six", inf=math.inf)


def swin() -> None:
    def restore_old_names(_: Any) -> None:
        from timm.scheduler import CosineLRScheduler

        ignore_argument(CosineLRScheduler, "__init__", "t_mul")

    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    after_import("timm", restore_old_names)
    after_import("models.swin_transformer", lambda module: pace(module.SwinTransformer))


def deit() -> None:
    def add_model(timm: Any) -> None:
        kind = timm.models.VisionTransformer

        @timm.models.register_model
        def tiny(img_size: int, num_classes: int, **_: Any) -> Any:
            shape = {"patch_size": 8, "embed_dim": 32, "depth": 1, "num_heads": 2}
            return kind(img_size=img_size, num_classes=num_classes, **shape)

        pace(kind)
        timm.data.transforms._pil_interp = timm.data.transforms.str_to_pil_interp

    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    after_import("timm", add_model)


def accelerate() -> None:
    def replace_model(timm: Any) -> None:
        """The script names a pretrained ResNet-50 in its code."""
        timm.create_model = lambda _, **options: _models().Classifier(**options)

    after_import("torchvision", _shrink_crops)
    after_import("timm", replace_model)


def lightning() -> None:
    after_import("torchvision", _add_to_torchvision)
    after_import("torchvision", _shrink_crops)


def nanogpt() -> None:
    if not SETTINGS.get("has_cuda"):
        after_import("torch", lambda torch: wrap(torch.Tensor, "pin_memory", lambda _, x: x))
    after_import("torch", pretend_cuda)
    after_import("model", lambda module: pace(module.GPT))


def diffusers() -> None:
    if not SETTINGS.get("has_cuda"):
        os.environ["ACCELERATE_USE_CPU"] = "true"  # the script has no flag for it
    after_import("diffusers.models.unets.unet_2d", lambda module: pace(module.UNet2DModel))


def ultralytics() -> None:
    """It counts its ranks by its GPUs, so it would train alone on a CPU or with one GPU."""

    def init(plain: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        plain(trainer, *args, **kwargs)
        trainer.world_size = int(os.environ["WORLD_SIZE"])

    def start_group(plain: Any, trainer: Any) -> None:
        import torch

        # It derives its sampler's seed from its own seed of torch, which `_seed` would replace.
        seed = torch.initial_seed()
        if SETTINGS.get("has_cuda"):
            plain(trainer)
        else:
            torch.distributed.init_process_group("gloo")
        torch.default_generator.manual_seed(seed)

    def change_trainer(module: Any) -> None:
        wrap(module.BaseTrainer, "__init__", init)
        wrap(module.BaseTrainer, "_setup_ddp", start_group)
        # On a GPU, it would download a model to try autocast on.
        module.check_amp = lambda _: bool(SETTINGS.get("has_cuda"))

    def validate_on_cpu(module: Any) -> None:
        """With several ranks, its last validation assumes a GPU."""

        def init(plain: Any, *args: Any, **options: Any) -> None:
            plain(*args, **options | {"device": module.torch.device("cpu")})

        module.get_torch_device_backend = lambda _: SimpleNamespace(current_device=lambda: 0)
        wrap(module.AutoBackend, "__init__", init)

    def pace_loss(tasks: Any) -> None:
        pace(tasks.DetectionModel, "loss", lambda batch: len(batch["img"]))

    os.environ |= {"YOLO_OFFLINE": "true", "YOLO_AUTOINSTALL": "false"}
    after_import("ultralytics.engine.trainer", change_trainer)
    if not SETTINGS.get("has_cuda"):
        after_import("ultralytics.engine.validator", validate_on_cpu)
    after_import("ultralytics.nn.tasks", pace_loss)
    # It would download a font for its plots.
    after_import("ultralytics.data.utils", lambda x: wrap(x, "check_font", lambda *_: None))


_PROGRAMS: list[Callable[[], None]] = [
    *(imagenet, mingpt, multinode, classification, segmentation, dit),
    *(timm, mae, swin, deit, accelerate, lightning),
    *(nanogpt, diffusers, ultralytics),
]


def install() -> None:
    after_import("torch", use_gloo)
    after_import("torch", _seed)
    after_import("torch", note_steps)
    name = SETTINGS["program"]
    prepare = next((x for x in _PROGRAMS if x.__name__ == name), None)
    if prepare is None:
        prepare = importlib.import_module(f"_shim_for_{name}").prepare
    prepare()
