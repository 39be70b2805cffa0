"""Transformers' Trainer with `--fsdp`, by the script, the model and the data of `_sft.py`.

pip install --target CLONES/site-trainer_fsdp --no-deps trl==1.20.0
"""

from __future__ import annotations

from dataclasses import replace

from public_ddp.further import _sft

CASE = replace(
    _sft.CASE,
    program=replace(_sft.CASE.program, title="TRL's SFTTrainer with `--fsdp`"),
    flags="--save_steps 50 --fsdp",
    mixed_precision=None,
    cpu="",
    needs_cuda=True,
    is_sharded=True,
)
