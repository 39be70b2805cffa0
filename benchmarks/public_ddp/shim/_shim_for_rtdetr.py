"""RT-DETR on the CPU, with one block in its backbone."""

from __future__ import annotations

import importlib
from typing import Any

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import, ignore_argument
from _shim_sync_norm import allow_sync_norm


def _drop_output_device(torch: Any) -> None:
    ignore_argument(torch.nn.parallel.DistributedDataParallel, "__init__", "output_device")


def prepare() -> None:
    after_import("torch", pretend_cuda)
    after_import("torch", allow_sync_norm)
    after_import("torch", _drop_output_device)
    # torchvision reads the annotations by pycocotools, and the evaluator needs its own class.
    after_import("faster_coco_eval", lambda x: x.init_as_pycocotools())
    after_import("src.nn.backbone.presnet", lambda x: x.ResNet_cfg.update({18: [1]}))
    after_import("src.zoo.rtdetr.rtdetr", lambda x: pace(x.RTDETR))


def score(file: str) -> float:
    import torch

    held_out = {
        "img_folder": "data/test2017",
        "ann_file": "data/annotations/instances_test2017.json",
    }
    loader = {"dataset": held_out, "total_batch_size": 256}
    core = importlib.import_module("src.core")
    configuration = core.YAMLConfig("data/tiny.yml", train_dataloader=loader)
    configuration.model.load_state_dict(torch.load(file)["ema"]["module"])
    torch.manual_seed(0)
    images, targets = next(iter(configuration.train_dataloader))
    return sum(configuration.criterion(configuration.model.eval()(images), targets).values())
