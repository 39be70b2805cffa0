"""SpeechBrain's template for identifying speakers.

    pip install --no-deps --target CLONES/site-speechbrain speechbrain==1.1.0 hyperpyyaml==1.2.3 \\
        ruamel.yaml==0.18.17 sentencepiece==0.2.3 soundfile==0.14.0 torchaudio==2.11.1

Its own options make the network tiny. A speaker is a pair of tones, and an utterance takes a tenth
of a second. The shim turns the cache of features off, which needs a GPU, and gives torch's
SyncBatchNorm kernels for the CPU. A checkpoint is a folder with a file for each module, and the
template finds the newest one by itself.
"""

from __future__ import annotations

import wave
from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import Case
from public_ddp._programs import Program

_RATE = 16000
_NUM_SPEAKERS = 28
"""The template's code has this number."""


def _write(file: Path, sound: np.ndarray) -> None:
    """Always as WAV, which libsndfile recognises under any name."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with wave.open(str(file), "wb") as writer:
        writer.setparams((1, 2, _RATE, 0, "NONE", ""))
        writer.writeframes((3000 * sound).astype("<i2").tobytes())


def _utterance(speaker: int, rng: np.random.Generator) -> np.ndarray:
    """Its tones come and go, since the template subtracts each frequency's mean."""
    times = np.arange(_RATE // 10) / _RATE
    pitches = np.array([300 * 1.6 ** (speaker % 4), 2000 * 1.22 ** (speaker // 4)])
    tones = np.sin(2 * np.pi * np.outer(pitches * rng.normal(1, 0.05, 2), times)).sum(0)
    is_heard = (times + rng.random()) % 0.1 < 0.05
    return tones * is_heard + rng.normal(0, 0.3, len(times))


def speech(folder: Path, num_samples: int) -> None:
    """Mini LibriSpeech's layout, the noise that it would download, and held-out utterances."""
    rng = np.random.default_rng(0)
    # The template takes a tenth of the files for its validation and its test.
    counts = {"LibriSpeech/train-clean-5": -(-num_samples * 10 // 9), "val": _data.NUM_HELD_OUT}
    for split, count in counts.items():
        for index in range(count):
            speaker = index % _NUM_SPEAKERS
            _write(folder / f"{split}/{speaker}/0/{speaker}-{index}.flac", _utterance(speaker, rng))
    _write(folder / "noise/noise.wav", rng.normal(0, 1, _RATE))
    (folder / "noise/data.zip").touch()


CASE = Case(
    program=Program(
        title="SpeechBrain's `speaker_id`",
        repository="speechbrain/speechbrain",
        commit="v1.1.0",
        folder="templates/speaker_id",
        command="train.py train.yaml --distributed_backend=gloo --data_folder={data} "
        "--number_of_epochs={epochs} --batch_size={batch} --num_workers=0 --split_ratio=[90,5,5] "
        "--lr_start=0.002 --emb_dim=32 '--embedding_model={{tdnn_blocks: 1, tdnn_channels: [32]}}'",
        write_data=speech,
        batch=16,
    ),
    shipped="results/speaker_id/1986/save/CKPT*",
    resume="",
)
