"""MiniMind's train_pretrain.py, which makes a loader for each epoch, and resumes inside an epoch.

It needs no further package. It starts in trainer/, and has its packages, its data and its
checkpoints in the folder above. Its model has one layer, and reads Python's manual.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import LOSS, Case
from public_ddp._programs import Program


def lines_of_text(folder: Path, num_samples: int) -> None:
    """Pieces of unequal lengths, so that batches have unequal numbers of tokens."""
    rng = np.random.default_rng(0)
    manual = _data._manual()
    places = iter(rng.permutation(len(manual) // 32) * 32)
    for name, count in (("train", num_samples), ("held_out", _data.NUM_HELD_OUT)):
        with (folder / f"{name}.jsonl").open("w", encoding="utf-8") as file:
            for length in rng.integers(12, 32, count):
                start = next(places)
                print(json.dumps({"text": manual[start : start + length]}), file=file)


CASE = Case(
    program=Program(
        title="MiniMind",
        repository="jingyaogong/minimind",
        commit="d65ef2c",
        paths=("trainer", "model", "dataset"),
        command="train_pretrain.py --data_path ../{data}/train.jsonl --epochs {epochs} "
        "--batch_size {batch} --accumulation_steps {accumulation} --num_workers 0 "
        "--hidden_size 16 --num_hidden_layers 1 --max_seq_len 10 --learning_rate 0.01",
        write_data=lines_of_text,
        batch=8,
        accumulation=2,
    ),
    flags="--save_interval 30 --log_interval 20",
    shipped="out/pretrain_16.pth",
    checkpoint="checkpoints/pretrain_16_resume.pth",
    resume="--from_resume 1",
    mixed_precision="--dtype float16",
    start_folder="trainer",
    metric=LOSS,
)
