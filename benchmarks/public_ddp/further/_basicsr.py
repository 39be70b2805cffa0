"""BasicSR's SRGAN, which freezes its critic in turns, and ships its generator's moving average.

It needs OpenCV, which CLONES/site has. The options are those of its train_MSRGAN_x4.yml with tiny
networks, a scale of two, and neither a pretrained generator nor the pretrained VGG's loss. The
critic's own class takes only large images, so a smaller one with batch norm stands in.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

from public_ddp._case import Case
from public_ddp._programs import Program

SIDE = 16
REPEATS = 10
OPTIONS = f"""\
name: tiny
model_type: SRGANModel
scale: 2
num_gpu: 2
manual_seed: 0
datasets:
  train:
    name: train
    type: PairedImageDataset
    dataroot_gt: data/train/large
    dataroot_lq: data/train/small
    io_backend: {{type: disk}}
    gt_size: {SIDE // 2}
    use_hflip: true
    use_rot: true
    num_worker_per_gpu: 0
    batch_size_per_gpu: 16
    dataset_enlarge_ratio: {REPEATS}
    prefetch_mode: ~
  val:
    name: val
    type: PairedImageDataset
    dataroot_gt: data/val/large
    dataroot_lq: data/val/small
    io_backend: {{type: disk}}
network_g: {{type: MSRResNet, num_feat: 16, num_block: 1, upscale: 2}}
network_d: {{type: TinyCritic}}
path: {{pretrain_network_g: ~, strict_load_g: true, resume_state: ~}}
train:
  ema_decay: 0.9
  optim_g: {{type: Adam, lr: 0.002, weight_decay: 0, betas: [0.9, 0.99]}}
  optim_d: {{type: Adam, lr: 0.002, weight_decay: 0, betas: [0.9, 0.99]}}
  scheduler: {{type: MultiStepLR, milestones: [100, 125], gamma: 0.5}}
  total_iter: 150
  warmup_iter: -1
  pixel_opt: {{type: L1Loss, loss_weight: 1.0, reduction: mean}}
  gan_opt: {{type: GANLoss, gan_type: vanilla, loss_weight: 0.005}}
  net_d_iters: 1
  net_d_init_iters: 0
val:
  val_freq: 50
  save_img: true
  metrics:
    psnr: {{type: calculate_psnr, crop_border: 2}}
logger: {{print_freq: 10, save_checkpoint_freq: 50, use_tb_logger: true}}
"""


def image_pairs(folder: Path, num_samples: int) -> None:
    """Smooth images, and small ones with rotated colours, which a mere enlargement would keep."""
    rng = np.random.default_rng(0)
    for split, count in (("train", num_samples // REPEATS), ("val", 2), ("test", 64)):
        for size in ("large", "small"):
            (folder / split / size).mkdir(parents=True)
        for index in range(count):
            colours = Image.fromarray(rng.integers(256, size=(4, 4, 3), dtype=np.uint8))
            large = colours.resize((SIDE, SIDE))
            large.save(folder / f"{split}/large/{index}.png")
            small = np.roll(np.array(large.reduce(2)), 1, axis=2)
            Image.fromarray(small).save(folder / f"{split}/small/{index}.png")
    (folder / "srgan.yml").write_text(OPTIONS, "utf-8")


CASE = Case(
    program=Program(
        title="BasicSR's SRGAN",
        repository="XPixelGroup/BasicSR",
        commit="8d56e3a",
        paths=("basicsr",),
        command="basicsr/train.py -opt {data}/srgan.yml --launcher pytorch",
        write_data=image_pairs,
        batch=16,
    ),
    shipped="experiments/tiny/models/net_g_*.pth",
    checkpoint="experiments/tiny/training_states/*.state",
    resume="--auto_resume",
    python_path="./",
    metric="PSNR, dB",
)
