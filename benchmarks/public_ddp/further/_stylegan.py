"""StyleGAN2-ADA, which spawns its ranks, wraps four models, and compares them at each snapshot.

The images have 8 pixels a side, the networks have 16 channels, and a tick has 1,000 images. Its
CUDA kernels need a compiler, so it takes its own formulas for them. Its sampler is fitted to
today's torch. A resumed run counts from zero, so it gets the rest as `--kimg`.
The metric is the Fréchet distance between the pixels of true images and of the moving average's.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

SIDE = 8


def gradients(folder: Path, num_samples: int) -> None:
    """Each image fades from a reddish colour on the left to a bluish one on the right."""
    rng = np.random.default_rng(0)
    for index in range(num_samples):
        left, right = rng.normal([(200, 80, 60), (60, 120, 200)], 20)
        pixels = np.tile(np.linspace(left, right, SIDE), (SIDE, 1, 1))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(folder / f"{index}.png")


CASE = Case(
    program=Program(
        title="StyleGAN2-ADA",
        repository="NVlabs/stylegan2-ada-pytorch",
        commit="d72cc7d",
        paths=("train.py", "legacy.py", "dnnlib", "metrics", "torch_utils", "training"),
        command="train.py --outdir out --data {data} --gpus 2 --batch 16 --kimg 2 --snap 1 "
        "--metrics none --augpipe blit --fp32 true --workers 1 --gamma 1",
        write_data=gradients,
        batch=8,
    ),
    shipped="out/*/network-snapshot-*.pkl",
    resume="--resume {checkpoint} --kimg 1",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
