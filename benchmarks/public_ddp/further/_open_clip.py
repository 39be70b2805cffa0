"""open_clip's training on a CSV file of images and captions, whose loss gathers all ranks' samples.

    pip install --no-deps --target CLONES/site-open_clip ftfy==6.3.1 braceexpand==0.1.7 \\
        webdataset==1.0.2

Each tower has one narrow layer. A caption names the class of its image, and the file is judged by
its loss in choosing the captions of held-out images.
"""

from __future__ import annotations

from pathlib import Path

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program


def captioned_images(folder: Path, num_samples: int) -> None:
    _data.class_folders(folder, num_samples)
    rows = ["filepath\ttitle"]
    for file in sorted(folder.glob("train/*/*.jpg")):
        rows.append(f"data/{file.relative_to(folder)}\ta photo of {file.parent.name}")
    (folder / "train.csv").write_text("\n".join(rows), "utf-8")


CASE = Case(
    program=Program(
        title="open_clip",
        repository="mlfoundations/open_clip",
        commit="v3.3.0",
        folder="src",
        command="-m open_clip_train.main --train-data {data}/train.csv --model tiny --name tiny "
        "--epochs {epochs} --batch-size {batch} --workers 0 --lr 0.001 --warmup 20 "
        "--device cpu --precision fp32",
        write_data=captioned_images,
        batch=16,
    ),
    shipped="logs/tiny/checkpoints/epoch_*.pt",
    resume="--resume latest",
    metric=LOSS,
)
