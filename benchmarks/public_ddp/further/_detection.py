"""torchvision's references/detection, as of release v0.14.1.

    pip install --target CLONES/site-detection --no-deps pycocotools==2.0.11

The model is a Faster R-CNN with a backbone of three layers and few proposals. The images have three
shapes, by which the script groups its batches. Its own validation gets only a few images, and the
shipped file is judged on others. `torch.load` accepts any object, as it did before torch 2.6.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp import _data
from public_ddp._case import Case
from public_ddp._programs import Program

_SHAPES = ((32, 32), (32, 40), (40, 32))


def _write_split(root: Path, split: str, count: int, rng: np.random.Generator) -> None:
    """COCO's layout, with a box of three classes in each image."""
    (root / f"{split}2017").mkdir(parents=True)
    (root / "annotations").mkdir(exist_ok=True)
    images = []
    annotations = []
    for index in range(1, count + 1):
        rows, columns = _SHAPES[rng.integers(len(_SHAPES))]
        width, height = rng.integers(10, 18, 2).tolist()
        left, top = rng.integers((columns - width, rows - height)).tolist()
        right, bottom = left + width, top + height
        pixels = rng.normal(64, 20, (rows, columns, 3))
        pixels[top:bottom, left:right, index % 3] += 128
        image = Image.fromarray(pixels.clip(0, 255).astype(np.uint8))
        image.save(root / f"{split}2017/{index}.jpg")
        images.append({"id": index, "file_name": f"{index}.jpg", "height": rows, "width": columns})
        annotations.append(
            {
                "id": index,
                "image_id": index,
                "category_id": 1 + index % 3,
                "bbox": [left, top, width, height],
                "segmentation": [[left, top, right, top, right, bottom, left, bottom]],
                "area": width * height,
                "iscrowd": 0,
            }
        )
    categories = [{"id": number, "name": str(number)} for number in (1, 2, 3)]
    content = {"info": {}, "images": images, "annotations": annotations, "categories": categories}
    (root / f"annotations/instances_{split}2017.json").write_text(json.dumps(content), "utf-8")


def write_data(folder: Path, num_samples: int) -> None:
    rng = np.random.default_rng(0)
    _write_split(folder, "train", num_samples, rng)
    _write_split(folder, "val", 8, rng)
    _write_split(folder / "held_out", "val", _data.NUM_HELD_OUT // 4, rng)


CASE = Case(
    program=Program(
        title="torchvision's detection",
        repository="pytorch/vision",
        commit="v0.14.1",
        folder="references/detection",
        command="train.py --data-path {data} --model tiny_rcnn --epochs {epochs} "
        "--batch-size {batch} --workers 0 --opt adamw --lr 0.007 --lr-steps 2",
        write_data=write_data,
        batch=8,
    ),
    shipped="checkpoint.pth",
    metric="mAP50-95, %",
)
