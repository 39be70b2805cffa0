"""The programs of slow_link.py.

A further program is two files of its name: further/_NAME.py has its `CASE` and writes its data, and
shim/_shim_for_NAME.py has `prepare()`, which makes it small, and `score(file)`.
"""

from __future__ import annotations

import importlib
from dataclasses import replace
from pathlib import Path

from public_ddp import _data
from public_ddp._case import LOSS, MEAN_IOU, Case
from public_ddp._programs import PROGRAMS, Program

PAIRED = ("swin", "detection", "rtdetr", "sentence_transformers")
"""The programs that `pairs` runs by default. A single run of each has ended low."""

CASES = {
    "imagenet": Case(program=PROGRAMS["imagenet"], shipped="checkpoint.pth.tar"),
    "mingpt": Case(
        program=PROGRAMS["mingpt"],
        flags="trainer_config.save_every=1",
        shipped="gpt_snapshot.pt",
        resume="",
        mixed_precision="trainer_config.use_amp=True",
        metric=LOSS,
    ),
    "multinode": Case(program=PROGRAMS["multinode"], shipped="snapshot.pt", resume="", metric=LOSS),
    "classification": Case(
        program=replace(PROGRAMS["classification"], commit="v0.14.1"),
        # With the defaults, the average would hardly move in so few steps.
        flags="--model-ema-steps 1 --model-ema-decay 0.995",
        shipped="checkpoint.pth",
        mixed_precision="--amp",
    ),
    "segmentation": Case(
        program=replace(PROGRAMS["segmentation"], commit="v0.14.1"),
        shipped="checkpoint.pth",
        mixed_precision="--amp",
        metric=MEAN_IOU,
    ),
    "dit": Case(
        program=PROGRAMS["dit"], shipped="results/*/checkpoints/*.pt", resume=None, metric=LOSS
    ),
    "timm": Case(
        program=PROGRAMS["timm"],
        # At the rate of the fast link's command, it would be done after one epoch.
        flags="--output out --experiment tiny --lr 0.01",
        shipped="out/tiny/last.pth.tar",
        mixed_precision="--amp --device cuda",
    ),
    "mae": Case(
        program=PROGRAMS["mae"],
        shipped="output_dir/checkpoint-*.pth",
        mixed_precision="",
        metric=LOSS,
    ),
    "swin": Case(
        program=PROGRAMS["swin"],
        shipped="output/*/default/ckpt_epoch_*.pth",
        resume="",
        mixed_precision="",
    ),
    "deit": Case(
        program=PROGRAMS["deit"],
        shipped="out/checkpoint.pth",
        mixed_precision="",
    ),
    "accelerate": Case(
        # cv_example.py saves nothing. This is the same training with checkpoints.
        program=replace(
            PROGRAMS["accelerate"],
            title="Accelerate's `complete_cv_example.py`",
            paths=("complete_cv_example.py",),
            command="complete_cv_example.py --data_dir {data}",
            write_data=_data.named_files_and_more,
        ),
        flags="--checkpointing_steps epoch --output_dir out",
        shipped="out/epoch_*/model.safetensors",
        checkpoint="out/epoch_*",
        resume="--resume_from_checkpoint {checkpoint}",
        mixed_precision="--mixed_precision fp16",
        cpu="--cpu",
    ),
    "lightning": Case(
        program=PROGRAMS["lightning"],
        shipped="checkpoints/*.ckpt",
        resume="--ckpt_path {checkpoint}",
        mixed_precision="--trainer.precision 16-mixed",
    ),
    "nanogpt": Case(
        program=Program(
            title="nanoGPT",
            repository="karpathy/nanoGPT",
            commit="3adf61e1",
            paths=("train.py", "model.py", "configurator.py"),
            command="train.py --dataset=manual --n_layer=1 --n_head=2 --n_embd=32 --compile=False "
            f"--block_size={_data.CONTEXT} --batch_size={{batch}} --gradient_accumulation_steps=2 "
            "--max_iters=150 --lr_decay_iters=150 --warmup_iters=10 --learning_rate=0.005 "
            "--eval_interval=50 --eval_iters=4 --log_interval=10",
            write_data=_data.tokens,
        ),
        shipped="out/ckpt.pt",
        resume="--init_from=resume",
        mixed_precision="--dtype=float16",
        cpu="--dtype=float32",
        metric=LOSS,
    ),
    "diffusers": Case(
        program=Program(
            title="diffusers' `train_unconditional.py`",
            repository="huggingface/diffusers",
            commit="58eb52c080",
            folder="examples/unconditional_image_generation",
            paths=("train_unconditional.py",),
            command="train_unconditional.py --train_data_dir {data}/train --output_dir out "
            f"--model_config_name_or_path {{data}}/unet.json --resolution {_data.SIDE // 2} "
            "--train_batch_size {batch} --num_epochs {epochs} --use_ema --learning_rate 0.005 "
            "--lr_warmup_steps 10 --eval_batch_size 2 --ddpm_num_inference_steps 2",
            write_data=_data.images_and_unet,
        ),
        flags="--checkpointing_steps 50 --save_model_epochs 1",
        shipped="out/unet/*.safetensors",
        checkpoint="out/checkpoint-*",
        resume="--resume_from_checkpoint latest",
        mixed_precision="--mixed_precision fp16",
        metric=LOSS,
    ),
    "ultralytics": Case(
        program=Program(
            title="Ultralytics",
            repository="",
            commit="8.4.190",
            command="{data}/yolo.py detect train model={data}/tiny.yaml data={data}/boxes.yaml "
            f"imgsz={2 * _data.SIDE} epochs={{epochs}} batch=32 nbs=32 device=cpu plots=False "
            "optimizer=AdamW lr0=0.005 warmup_epochs=0 mosaic=0 name=tiny exist_ok=True seed=0",
            write_data=_data.boxes,
            batch=16,
        ),
        shipped="runs/detect/tiny/weights/last.pt",
        resume="resume=True model={checkpoint}",
        mixed_precision="device=0 workers=0",
        metric="mAP50-95, %",
    ),
}
CASES |= {
    file.stem[1:]: importlib.import_module(f"public_ddp.further.{file.stem}").CASE
    for file in sorted(Path(__file__).with_name("further").glob("_*.py"))
}
