"""Gives torchvision's references/detection a tiny model on a CPU, and scores its file."""

from __future__ import annotations

import importlib
from typing import Any

from _shim_cuda import pretend_cuda
from _shim_pace import pace
from _shim_patching import after_import
from _shim_programs import _load_as_older_torch

WIDTH = 16


def tiny_rcnn(num_classes: int, **_: Any) -> Any:
    """It has no batch norm, which the pretrained backbones keep frozen."""
    from torch import nn
    from torchvision.models.detection import anchor_utils, faster_rcnn
    from torchvision.ops import MultiScaleRoIAlign

    backbone: Any = nn.Sequential(
        *(nn.Conv2d(3, WIDTH, 2, stride=2), nn.ReLU()),
        *(nn.Conv2d(WIDTH, WIDTH, 2, stride=2), nn.ReLU()),
        *(nn.Conv2d(WIDTH, WIDTH, 3, padding=1), nn.ReLU()),
    )
    backbone.out_channels = WIDTH
    return faster_rcnn.FasterRCNN(
        backbone,
        min_size=32,
        max_size=40,
        size_divisible=8,
        rpn_anchor_generator=anchor_utils.AnchorGenerator(((14,),), ((1.0,),)),
        rpn_post_nms_top_n_train=12,
        rpn_post_nms_top_n_test=8,
        box_roi_pool=MultiScaleRoIAlign(["0"], 3, 1),
        box_head=faster_rcnn.TwoMLPHead(9 * WIDTH, 2 * WIDTH),
        box_predictor=faster_rcnn.FastRCNNPredictor(2 * WIDTH, num_classes),
    )


def _add_model(torchvision: Any) -> None:
    torchvision.models._api.register_model()(tiny_rcnn)
    pace(torchvision.models.detection.FasterRCNN)


def prepare() -> None:
    _load_as_older_torch()
    after_import("torch", pretend_cuda)
    after_import("torchvision", _add_model)


def score(file: str) -> float:
    import torch

    train = importlib.import_module("train")
    preset = train.presets.DetectionPresetEval()
    images, num_classes = train.get_dataset("coco", "val", preset, "data/held_out")
    model = tiny_rcnn(num_classes)
    model.load_state_dict(torch.load(file)["model"])
    loader = torch.utils.data.DataLoader(images, collate_fn=train.utils.collate_fn)
    return 100 * train.evaluate(model, loader, "cpu").coco_eval["bbox"].stats[0]
