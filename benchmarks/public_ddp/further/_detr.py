"""DETR's main.py, which sums its count of boxes and a stack of its losses in each step.

    pip install --target CLONES/site-detr --no-deps pycocotools==2.0.11

Its backbone has two layers, and its images have a 25th of their sides. Its three decoder layers
make a stack of 13 losses. So short a training has an mAP near zero, so its file is judged by its
own loss on held-out images.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

SIDE = 32
COLOURS = ("red", "green", "blue")


def coco(folder: Path, num_samples: int) -> None:
    """COCO's layout, with one or two boxes in each image. The script never reads the test split."""
    rng = np.random.default_rng(0)
    (folder / "annotations").mkdir()
    for split, count in (("train2017", num_samples), ("val2017", 16), ("test2017", 256)):
        (folder / split).mkdir()
        images = []
        boxes = []
        for index in range(count):
            pixels = rng.normal(64, 20, (SIDE, SIDE, 3))
            for colour in rng.permutation(3)[: rng.integers(1, 3)].tolist():
                width, height = rng.integers(10, 16, 2).tolist()
                left, top = rng.integers(SIDE - 16, size=2).tolist()
                pixels[top : top + height, left : left + width, colour] += 128
                shape = {"bbox": [left, top, width, height], "area": width * height, "iscrowd": 0}
                boxes.append({"id": len(boxes) + 1, "image_id": index, "category_id": colour + 1})
                boxes[-1] |= shape
            image = Image.fromarray(pixels.clip(0, 255).astype(np.uint8))
            image.save(folder / split / f"{index}.jpg")
            images.append({"id": index, "file_name": f"{index}.jpg", "width": SIDE, "height": SIDE})
        categories = [{"id": index, "name": name} for index, name in enumerate(COLOURS, 1)]
        content = {"info": {}, "images": images, "annotations": boxes, "categories": categories}
        (folder / f"annotations/instances_{split}.json").write_text(json.dumps(content), "utf-8")


CASE = Case(
    program=Program(
        title="DETR",
        repository="facebookresearch/detr",
        commit="29901c5",
        paths=("main.py", "engine.py", "datasets", "models", "util"),
        command="main.py --coco_path {data} --output_dir out --epochs {epochs} --lr_drop 2 "
        "--batch_size {batch} --num_workers 0 --lr 0.003 --lr_backbone 0.003 --enc_layers 1 "
        "--dec_layers 3 --hidden_dim 32 --dim_feedforward 32 --nheads 2 --num_queries 3",
        write_data=coco,
        batch=8,
    ),
    shipped="out/checkpoint.pth",
    metric=LOSS,
)
