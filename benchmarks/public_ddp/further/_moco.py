"""MoCo's main_moco.py: spawn, a momentum encoder, a queue, and batches that the ranks shuffle.

It needs no further package. Later commits import a package that isn't public. Its encoder is tiny,
its crops are small, and its queue is short. It is judged by its own loss on held-out images, which
needs both encoders and the queue. The shim lets its accuracy take a view that torch now refuses.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program


def stripes(folder: Path, num_samples: int) -> None:
    """ImageNet's layout. The angle of an image's stripes outlasts crops and colour jitter."""
    rng = np.random.default_rng(0)
    places = np.moveaxis(np.indices((_data.SIDE, _data.SIDE)), 0, -1)
    for split, count in (("train", num_samples), ("val", _data.NUM_HELD_OUT)):
        (folder / split / "all").mkdir(parents=True)
        for index in range(count):
            angle = rng.uniform(0, np.pi)
            wave = np.sin(places @ [np.cos(angle), np.sin(angle)] * 1.5)[..., None]
            pixels = rng.uniform(120, 136, 3) + 96 * wave
            Image.fromarray(pixels.astype(np.uint8)).save(folder / split / f"all/{index}.png")


CASE = Case(
    program=Program(
        title="MoCo",
        repository="facebookresearch/moco",
        commit="3b42c2a",
        paths=("main_moco.py", "moco"),
        command="main_moco.py -a tiny --lr 0.1 --batch-size 32 --epochs {epochs} -j 0 "
        "--moco-dim 16 --moco-k 256 --moco-m 0.95 --moco-t 0.2 --dist-url tcp://localhost:10001 "
        "--multiprocessing-distributed --world-size 1 --rank 0 {data}",
        write_data=stripes,
        batch=16,
    ),
    shipped="checkpoint_*.pth.tar",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
