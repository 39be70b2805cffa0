"""Gives YOLOX an nvidia-smi, and scores its moving average."""

from __future__ import annotations

import io
import math
import os
from typing import Any

from _shim_pace import pace
from _shim_patching import add_module, after_import, wrap
from _shim_programs import _load_as_older_torch


def _popen(plain: Any, command: str, *args: Any, **kwargs: Any) -> Any:
    if command != "nvidia-smi -L":
        return plain(command, *args, **kwargs)
    return io.StringIO(os.environ["STANDIN_GPUS"].replace(",", "\n"))


def _replace_prod(torch: Any) -> None:
    """CUDA compiles this kernel when it is first used, which the stand-in can't."""
    torch.prod = torch.Tensor.prod = lambda tensor, dim: math.prod(tensor.unbind(dim))


def prepare() -> None:
    after_import("torch", _replace_prod)
    _load_as_older_torch()
    wrap(os, "popen", _popen)
    add_module("yolox.layers")  # without its own evaluator, it takes that of pycocotools
    after_import("yolox.models.yolox", lambda module: pace(module.YOLOX))


def score(file: str) -> Any:
    import torch
    from yolox.data import COCODataset, TrainTransform
    from yolox.exp import get_exp

    experiment = get_exp("data/tiny.py")
    model = experiment.get_model()
    model.load_state_dict(torch.load(file, map_location="cpu")["model"])
    transform = TrainTransform(flip_prob=0, hsv_prob=0)
    split = ("data/boxes/held_out", "instances_val2017.json", "val2017")
    boxes = COCODataset(*split, experiment.input_size, transform)
    images, targets, *_ = next(iter(torch.utils.data.DataLoader(boxes, len(boxes))))
    model.eval()
    model.training = model.head.training = True  # for the loss, with batch norm's stored statistics
    return model(images, targets)["total_loss"]
