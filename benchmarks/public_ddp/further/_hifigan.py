"""HiFi-GAN: spawn by `device_count`, three models, two optimizers, and a validation on rank 0 only.

It needs no further package, and resumes from its latest files without a flag. It then repeats that
checkpoint's epoch. Its networks have one narrow layer each, and its sounds are short tones. The
shim stands in for librosa and the plots, and lets `stft` return real pairs, as older torch did. The
metric is the script's own error of the spectrogram on held-out sounds.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program
from public_ddp.further._melotts import HOP, PITCHES, RATE, _write_sound

BATCH = 4
CONFIG = {
    "resblock": "2",
    "num_gpus": 0,
    "batch_size": 2 * BATCH,
    "learning_rate": 0.003,
    "adam_b1": 0.8,
    "adam_b2": 0.99,
    "lr_decay": 0.999,
    "seed": 1234,
    "upsample_rates": [HOP],
    "upsample_kernel_sizes": [2 * HOP],
    "upsample_initial_channel": 32,
    "resblock_kernel_sizes": [3],
    "resblock_dilation_sizes": [[1, 2]],
    "segment_size": 16 * HOP,
    "num_mels": 80,
    "n_fft": 16 * HOP,
    "hop_size": HOP,
    "win_size": 4 * HOP,
    "sampling_rate": RATE,
    "fmin": 0,
    "fmax": None,
    "fmax_for_loss": None,
    "num_workers": 0,
    "dist_config": {"dist_backend": "nccl", "dist_url": "tcp://localhost:54321", "world_size": 1},
}


def sounds(folder: Path, num_samples: int) -> None:
    """LJSpeech's layout."""
    rng = np.random.default_rng(0)
    (folder / "wavs").mkdir()
    for split, count in (("training", num_samples), ("validation", 2), ("test", 64)):
        names = [f"{split}{index}" for index in range(count)]
        for name in names:
            _write_sound(folder / f"wavs/{name}.wav", list(rng.choice(list(PITCHES), 2)), rng)
        (folder / f"{split}.txt").write_text("".join(f"{name}|\n" for name in names), "utf-8")
    (folder / "config.json").write_text(json.dumps(CONFIG), "utf-8")


CASE = Case(
    program=Program(
        title="HiFi-GAN",
        repository="jik876/hifi-gan",
        commit="4769534",
        paths=("*.py",),
        command="train.py --config {data}/config.json --input_wavs_dir {data}/wavs "
        "--input_training_file {data}/training.txt --input_validation_file {data}/validation.txt "
        "--training_epochs {epochs}",
        write_data=sounds,
        batch=BATCH,
    ),
    flags="--checkpoint_interval 55",
    shipped="cp_hifigan/g_*",
    resume="",
    starts_ranks=True,
    needs_cuda=True,
    metric=LOSS,
)
