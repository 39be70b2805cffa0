"""DINO's main_dino.py, whose teacher follows the student, and whose loss sums over the ranks.

It needs no further package, and resumes from its output folder without a flag. Its ViT has one
layer, its head is narrow, and its three crops have a 16th of their sides. Its file is judged by its
teacher: by the script's own loss between that teacher's views of held-out images. That loss falls
less after the stop than it differs between seeds, so it shows only a gross fault.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program


def colours(folder: Path, num_samples: int) -> None:
    """ImageNet's layout. A class is one of six hues, which outlast the script's colour jitter."""
    rng = np.random.default_rng(0)
    hues = 32 + 160 * np.array([[1, 0, 0], [0, 1, 0], [0, 0, 1], [1, 1, 0], [0, 1, 1], [1, 0, 1]])
    for split, count in (("train", num_samples), ("val", _data.NUM_HELD_OUT)):
        for index in range(count):
            file = folder / split / f"class{index % 6}" / f"{index}.jpg"
            file.parent.mkdir(parents=True, exist_ok=True)
            pixels = hues[index % 6] + rng.normal(0, 10, (_data.SIDE, _data.SIDE, 3))
            Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file)


CASE = Case(
    program=Program(
        title="DINO",
        repository="facebookresearch/dino",
        commit="7c446df",
        paths=("main_dino.py", "utils.py", "vision_transformer.py"),
        command="main_dino.py --data_path {data}/train --output_dir out --arch vit_tiny "
        "--patch_size 6 --out_dim 64 --local_crops_number 1 --epochs {epochs} --warmup_epochs 1 "
        "--batch_size_per_gpu {batch} --num_workers 0 --lr 0.01 --momentum_teacher 0.95",
        write_data=colours,
        batch=8,
    ),
    shipped="out/checkpoint.pth",
    resume="",
    cpu="--use_fp16 false",
    metric=LOSS,
)
