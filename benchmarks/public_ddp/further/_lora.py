"""diffusers' script that fine-tunes Stable Diffusion with LoRA. It needs only CLONES/site.

The base model's folder has the configurations of a tiny UNet, autoencoder and text encoder. The
shim gives them fixed random weights, in the place of those that each host would get from the hub.
The script ships its adapter at the end, so the metric at the stop is that of the checkpoint's
adapter. The metric is the error in predicting the noise of held-out images.
"""

from __future__ import annotations

import json
import string
from pathlib import Path

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

_WIDTH = 16
_TOKENS = ("<|startoftext|>", "<|endoftext|>", *(f"{digit}</w>" for digit in string.digits))
_BASE = {
    "scheduler/scheduler_config.json": {"_class_name": "DDPMScheduler"},
    "tokenizer/vocab.json": {token: index for index, token in enumerate(_TOKENS)},
    "tokenizer/tokenizer_config.json": {"model_max_length": 4},
    "text_encoder/config.json": {
        "model_type": "clip_text_model",
        "vocab_size": len(_TOKENS),
        "bos_token_id": 0,
        "eos_token_id": 1,
        "max_position_embeddings": 4,
        "hidden_size": _WIDTH,
        "intermediate_size": _WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
    },
    "vae/config.json": {
        "block_out_channels": [4],
        "norm_num_groups": 2,
        "mid_block_add_attention": False,
    },
    "unet/config.json": {
        "block_out_channels": [_WIDTH],
        "down_block_types": ["DownBlock2D"],
        "mid_block_type": None,
        "up_block_types": ["CrossAttnUpBlock2D"],
        "layers_per_block": 1,
        "norm_num_groups": 2,
        "cross_attention_dim": _WIDTH,
        "attention_head_dim": 1,
    },
}


def captioned_images(folder: Path, num_samples: int) -> None:
    """Images whose caption is their class's digit, and the base model's folder."""
    _data.class_folders(folder, num_samples)
    rows = [
        {"file_name": f"class{index % 10}/{index}.jpg", "text": str(index % 10)}
        for index in range(num_samples)
    ]
    (folder / "train/metadata.jsonl").write_text("\n".join(map(json.dumps, rows)), "utf-8")
    for name, content in _BASE.items():
        file = folder / "base" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(content), "utf-8")
    (folder / "base/tokenizer/merges.txt").write_text("#version: 0.2\n", "utf-8")


CASE = Case(
    program=Program(
        title="diffusers' `train_text_to_image_lora.py`",
        repository="huggingface/diffusers",
        commit="58eb52c080",
        folder="examples/text_to_image",
        paths=("train_text_to_image_lora.py",),
        command="train_text_to_image_lora.py --pretrained_model_name_or_path {data}/base "
        "--train_data_dir {data}/train --output_dir out --resolution 4 --seed 0 "
        "--train_batch_size {batch} --num_train_epochs {epochs} --learning_rate 0.003",
        write_data=captioned_images,
        batch=16,
    ),
    flags="--checkpointing_steps 50",
    shipped="out/**/pytorch_lora_weights.safetensors",
    checkpoint="out/checkpoint-*",
    resume="--resume_from_checkpoint latest",
    metric=LOSS,
)
