"""The Trainer of denoising-diffusion-pytorch: split batches, and a moving average on rank 0 only.

    pip install --no-deps --target CLONES/site-ddpm denoising-diffusion-pytorch==2.3.4 \\
        einops==0.8.2 ema-pytorch==0.8.3

The script is its README's example with a tiny U-Net, without the FID, and with the guard that a
loader's workers need since Python 3.14. It is judged by its moving average, which copies the
weights during the first 100 steps. Today's Accelerate ignores the argument `split_batches`, so the
shim passes it on in the new way.
"""

from __future__ import annotations

from pathlib import Path

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

SCRIPT = """\
import sys

from denoising_diffusion_pytorch import GaussianDiffusion, Trainer, Unet

model = Unet(dim=8, dim_mults=(1,), attn_dim_head=8, attn_heads=1)
diffusion = GaussianDiffusion(model, image_size=4, timesteps=1000, sampling_timesteps=2)

if __name__ == "__main__":
    trainer = Trainer(
        diffusion,
        "data/train",
        train_batch_size=16,
        train_lr=3e-3,
        train_num_steps=150,
        gradient_accumulate_every=2,
        ema_decay=0.995,
        save_and_sample_every=50,
        calculate_fid=False,
    )
    if len(sys.argv) > 1:
        trainer.load(sys.argv[1])
    trainer.train()
"""


def images_and_script(folder: Path, num_samples: int) -> None:
    _data.class_folders(folder, num_samples)
    (folder / "train_ddpm.py").write_text(SCRIPT, "utf-8")


CASE = Case(
    program=Program(
        title="denoising-diffusion-pytorch",
        repository="",
        commit="2.3.4",
        command="{data}/train_ddpm.py",
        write_data=images_and_script,
        batch=8,
        accumulation=2,
    ),
    shipped="results/model-*.pt",
    resume="1",
    metric=LOSS,
)
