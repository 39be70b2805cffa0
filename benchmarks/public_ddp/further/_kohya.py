"""kohya's train_network.py, which never calls its DDP wrapper, and averages each gradient itself.

    pip install --no-deps --target CLONES/site-kohya diffusers==0.40.0 ftfy==6.3.1 einops==0.7.0 \\
        toml==0.10.2 voluptuous==0.15.2 imagesize==1.4.1 importlib-metadata zipp

The shim gives it a tiny base model with fixed random weights, in the place of the one that it would
load. Its UNet is the program's own with one level, and LoRA trains 24 tensors in it. The data set
makes the batches itself. The metric is the error in predicting the noise of held-out images.
On the CPU, the shim keeps Accelerate from giving the frozen UNet to DDP, which would refuse it.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._lora import captioned_images


def dreambooth_folders(folder: Path, num_samples: int) -> None:
    """A folder's name has its images' repeats and their caption, which is their class's digit."""
    captioned_images(folder, num_samples)
    (folder / "train/metadata.jsonl").unlink()
    for digit in range(10):
        (folder / f"train/class{digit}").rename(folder / f"train/1_{digit}")
    shutil.copytree(folder / "base/tokenizer", folder / "tokenizers/openai_clip-vit-large-patch14")


CASE = Case(
    program=Program(
        title="kohya's `train_network.py`",
        repository="kohya-ss/sd-scripts",
        commit="v0.13.1",
        paths=("train_network.py", "library", "networks"),
        command="train_network.py --pretrained_model_name_or_path {data}/base --seed 0 "
        "--tokenizer_cache_dir {data}/tokenizers --train_data_dir {data}/train --resolution 16 "
        "--output_dir out --output_name tiny --network_module networks.lora --sdpa "
        "--network_train_unet_only --network_dim 4 --network_alpha 4 --learning_rate 0.01 "
        "--train_batch_size {batch} --max_train_epochs {epochs} --max_data_loader_n_workers 0",
        write_data=dreambooth_folders,
        batch=8,
    ),
    flags="--save_every_n_epochs 1 --save_state",
    shipped="out/tiny*.safetensors",
    checkpoint="out/tiny-*-state",
    mixed_precision="--mixed_precision fp16",
    metric=LOSS,
)
