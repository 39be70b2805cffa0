"""MeloTTS, a VITS with three models and three optimizers, which resumes from its latest files.

    mkdir CLONES/site-melotts
    git -C CLONES/MeloTTS archive 2091453 'melo/*.py' | tar -x -C CLONES/site-melotts

That stands for its manual's installation, since the script imports its own folder as a package too.
The configuration is its config.json with tiny networks, short sounds and no pretrained weights. A
phoneme is a pitch. It saves every 65 steps and not at its end, and repeats a checkpoint's epoch.
The metric is the generator's loss on held-out sounds, without the critics' terms.
"""

from __future__ import annotations

import json
import wave
from pathlib import Path

import numpy as np

from public_ddp._case import LOSS, Case
from public_ddp._programs import EPOCHS, Program

BATCH = 4
RATE = 8000
HOP = 16
PITCHES = {"aa": 500, "eh": 1200, "iy": 2000, "uw": 3000}
NUM_PHONEMES = 3
NUM_SOUNDS = 64
CONFIG = {
    "train": {
        "log_interval": 20,
        "eval_interval": 65,
        "seed": 52,
        "epochs": EPOCHS,
        "learning_rate": 0.003,
        "betas": [0.8, 0.99],
        "eps": 1e-9,
        "batch_size": BATCH,
        "fp16_run": False,
        "lr_decay": 0.999875,
        "segment_size": 8 * HOP,
        "c_mel": 45,
        "c_kl": 1.0,
        "skip_optimizer": True,
    },
    "data": {
        "training_files": "data/train.list",
        "validation_files": "data/val.list",
        "max_wav_value": 32768.0,
        "sampling_rate": RATE,
        "filter_length": 4 * HOP,
        "hop_length": HOP,
        "win_length": 4 * HOP,
        "n_mel_channels": 8,
        "mel_fmin": 0.0,
        "mel_fmax": None,
        "add_blank": True,
        "n_speakers": 1,
        "cleaned_text": True,
        "spk2id": {"speaker": 0},
    },
    "model": {
        "use_spk_conditioned_encoder": False,
        "use_noise_scaled_mas": True,
        "use_duration_discriminator": True,
        "use_transformer_flow": False,
        "inter_channels": 4,
        "hidden_channels": 8,
        "filter_channels": 8,
        "n_heads": 1,
        "n_layers": 1,
        "n_flow_layer": 1,
        "kernel_size": 3,
        "p_dropout": 0.1,
        "resblock": "2",
        "resblock_kernel_sizes": [3],
        "resblock_dilation_sizes": [[1, 3]],
        "upsample_rates": [HOP],
        "upsample_initial_channel": 32,
        "upsample_kernel_sizes": [2 * HOP],
        "use_spectral_norm": False,
        "gin_channels": 4,
    },
}


def _write_sound(file: Path, phonemes: list[str], rng: np.random.Generator) -> None:
    # Its sampler drops sounds of up to 32 frames.
    lengths = HOP * rng.integers(11, 15, len(phonemes))
    pitches = np.repeat([PITCHES[phoneme] for phoneme in phonemes], lengths)
    sound = 0.3 * np.sin(2 * np.pi * pitches.cumsum() / RATE) + rng.normal(0, 0.01, len(pitches))
    with wave.open(str(file), "wb") as writer:
        writer.setparams((1, 2, RATE, 0, "NONE", ""))
        writer.writeframes((32767 * sound).astype("<i2").tobytes())


def sounds(folder: Path, num_samples: int) -> None:
    """What its preprocess_text.py leaves. The training's list names each sound several times."""
    import torch

    rng = np.random.default_rng(0)
    features = torch.zeros(1).expand(768, 2 * NUM_PHONEMES + 1)  # BERT's, also for the blanks
    tones, words = " ".join("0" * NUM_PHONEMES), " ".join("1" * NUM_PHONEMES)
    (folder / "wavs").mkdir()
    for split, count in (("train", num_samples), ("val", 1), ("test", NUM_SOUNDS)):
        lines = []
        for index in range(min(count, NUM_SOUNDS)):
            phonemes = list(rng.choice(list(PITCHES), NUM_PHONEMES))
            name = f"wavs/{split}{index}"
            _write_sound(folder / f"{name}.wav", phonemes, rng)
            torch.save(features, folder / f"{name}.bert.pt")
            text = " ".join(phonemes)
            lines.append(f"data/{name}.wav|speaker|EN|{text}|{text}|{tones}|{words}\n")
        listing = "".join(lines[index % len(lines)] for index in range(count))
        (folder / f"{split}.list").write_text(listing, "utf-8")
    (folder / "config.json").write_text(json.dumps(CONFIG), "utf-8")


CASE = Case(
    program=Program(
        title="MeloTTS",
        repository="myshell-ai/MeloTTS",
        commit="2091453",
        folder="melo",
        paths=("*.py",),
        command="train.py --c {data}/config.json --model tiny",
        write_data=sounds,
        batch=BATCH,
    ),
    shipped="logs/tiny/G_*.pth",
    resume="",
    metric=LOSS,
)
