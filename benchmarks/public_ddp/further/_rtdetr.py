"""RT-DETRv2's train.py, with synchronized batch norm, a moving average and a barrier at its exit.

Its configuration includes that of ResNet-18, and keeps one block of the backbone, one level of
features and two decoder layers. It has DETR's small images, and only flips them. So short a
training has a low mAP, so its moving average is judged by its own loss on held-out images.
It needs no further package.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._detr import SIDE, coco

BATCH = 8
WIDTHS = {"feat_strides": [4], "hidden_dim": 32, "nhead": 2, "dim_feedforward": 32}
RESIZE = {"type": "Resize", "size": [SIDE, SIDE]}
TO_TENSOR = {"type": "ConvertPILImage", "dtype": "float32", "scale": True}
TO_CENTRES = {"type": "ConvertBoxes", "fmt": "cxcywh", "normalize": True}


def _loader(split: str, *transforms: dict[str, Any]) -> dict[str, Any]:
    dataset = {
        "img_folder": f"./data/{split}/",
        "ann_file": f"./data/annotations/instances_{split}.json",
        "transforms": {"ops": transforms},
    }
    return {"dataset": dataset, "total_batch_size": 2 * BATCH, "num_workers": 0}


def coco_and_configuration(folder: Path, num_samples: int) -> None:
    coco(folder, num_samples)
    flip = {"type": "RandomHorizontalFlip"}
    decoder = {"num_levels": 1, "num_points": [4], "num_layers": 2, "num_denoising": 4}
    configuration = {
        "__include__": ["../configs/rtdetrv2/rtdetrv2_r18vd_120e_coco.yml"],
        "num_classes": 4,
        "remap_mscoco_category": False,
        "eval_spatial_size": [SIDE, SIDE],
        "PResNet": {"variant": "b", "num_stages": 1, "return_idx": [0], "pretrained": False},
        "HybridEncoder": WIDTHS | {"in_channels": [64], "use_encoder_idx": [0]},
        "RTDETRTransformerv2": WIDTHS | decoder | {"feat_channels": [32], "num_queries": 8},
        "RTDETRPostProcessor": {"num_top_queries": 8},
        "optimizer": {"lr": 0.002},
        "lr_scheduler": {"milestones": [2]},
        "lr_warmup_scheduler": {"warmup_duration": 10},
        "ema": {"warmups": 100},
        "train_dataloader": _loader("train2017", flip, RESIZE, TO_TENSOR, TO_CENTRES),
        "val_dataloader": _loader("val2017", RESIZE, TO_TENSOR),
    }
    (folder / "tiny.yml").write_text(yaml.safe_dump(configuration), "utf-8")


CASE = Case(
    program=Program(
        title="RT-DETR",
        repository="lyuwenyu/RT-DETR",
        commit="068dfde",
        folder="rtdetrv2_pytorch",
        paths=("tools", "src", "configs"),
        command="tools/train.py -c {data}/tiny.yml --seed=0 --output-dir out -u epoches={epochs}",
        write_data=coco_and_configuration,
        batch=BATCH,
    ),
    shipped="out/last.pth",
    metric=LOSS,
)
