"""YOLOv5's train.py. It needs only Ultralytics' packages, which are in CLONES/site.

The detector has four layers, and the images have 64 pixels, the least that the script takes.
Mosaics are off, and the rate and the losses' gains are higher, so that it learns in 150 batches.
Its accumulation grows from one batch to two during the warm-up. It ships its moving average.
"""

from __future__ import annotations

import json
from pathlib import Path

from public_ddp import _data
from public_ddp._case import Case
from public_ddp._programs import Program

_MODEL = {
    "nc": 3,
    "depth_multiple": 1,
    "width_multiple": 1,
    "anchors": [[28, 28]],
    "backbone": [
        [-1, 1, "Conv", [8, 4, 4, 0]],
        [-1, 1, "Conv", [16, 3, 2]],
        [-1, 1, "Conv", [16, 5, 1]],
    ],
    "head": [[[2], 1, "Detect", ["nc", "anchors"]]],
}
_HYPERPARAMETERS = {
    **{"lr0": 0.01, "lrf": 0.01, "momentum": 0.9, "weight_decay": 0.0005},
    **{"warmup_epochs": 0, "warmup_momentum": 0.8, "warmup_bias_lr": 0.05},
    **{"box": 0.1, "cls": 1, "cls_pw": 1, "obj": 10, "obj_pw": 1, "fl_gamma": 0},
    **{"iou_t": 0.2, "anchor_t": 4, "translate": 0.1, "fliplr": 0.5},
    **dict.fromkeys(("hsv_h", "hsv_s", "hsv_v", "degrees", "scale", "shear", "perspective"), 0),
    **dict.fromkeys(("flipud", "mosaic", "mixup", "copy_paste"), 0),
}


def write_data(folder: Path, num_samples: int) -> None:
    """Ultralytics' images, with the descriptions that YOLOv5 reads."""
    _data.boxes(folder, num_samples)
    (folder / "yolo.py").unlink()
    splits = {"train": "images/train", "val": "images/val"}
    contents = {
        "boxes.yaml": {"path": "data", **splits, "names": ["red", "green", "blue"]},
        "tiny.yaml": _MODEL,
        "hyp.tiny.yaml": _HYPERPARAMETERS,
    }
    for name, content in contents.items():
        (folder / name).write_text(json.dumps(content), "utf-8")


CASE = Case(
    program=Program(
        title="YOLOv5",
        repository="ultralytics/yolov5",
        commit="5081342f0",
        command="train.py --data {data}/boxes.yaml --cfg {data}/tiny.yaml "
        "--hyp {data}/hyp.tiny.yaml --weights '' --imgsz 64 --epochs {epochs} --batch-size 32 "
        "--workers 0 --noplots",
        write_data=write_data,
        batch=16,
    ),
    shipped="runs/train/exp/weights/last.pt",
    resume="--resume",
    metric="mAP50-95, %",
)
