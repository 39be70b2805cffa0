"""MONAI's tutorial for DDP on brain tumours, which gives each rank a fixed part of the data.

    pip install --no-deps --target CLONES/site-monai monai==1.6.2 nibabel==5.5.0

The volumes have 8 voxels a side, and the SegResNet has two levels. The script can't resume.
"""

from __future__ import annotations

import gzip
import json
import struct
from pathlib import Path

import numpy as np

from public_ddp._case import LOSS, Case
from public_ddp._programs import Program

SIDE = 8
NUM_HELD_OUT = 64


def _write_nifti(file: Path, voxels: np.ndarray) -> None:
    """The fields of NIfTI-1 that a reader needs, so that the benchmark itself needs no nibabel."""
    header = bytearray(352)
    struct.pack_into("<i", header, 0, 348)
    struct.pack_into("<8h", header, 40, voxels.ndim, *voxels.shape, *[1] * (7 - voxels.ndim))
    struct.pack_into("<2h", header, 70, 16, 32)  # float32
    struct.pack_into("<9f", header, 76, *[1.0] * 8, len(header))  # the spacing, the data's offset
    struct.pack_into("<h", header, 252, 1)  # the axes are the scanner's
    struct.pack_into("4s", header, 344, b"n+1")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(gzip.compress(header + voxels.astype("<f4").tobytes("F"), 1))


def _scan(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Four noisy channels, and the labels of three nested balls that show in three of them."""
    offsets = np.indices((SIDE,) * 3) - rng.uniform(2, SIDE - 3, (3, 1, 1, 1))
    labels = np.array([2, 3, 1, 0])[np.digitize(np.linalg.norm(offsets, axis=0), [1.8, 2.6, 3.4])]
    return np.eye(4)[labels] + rng.normal(0, 0.5, (*labels.shape, 4)), labels


def tumours(folder: Path, num_samples: int) -> None:
    """The layout of the Medical Segmentation Decathlon. The script validates on a fifth."""
    rng = np.random.default_rng(0)
    root = folder / "Task01_BrainTumour"
    lists = {}
    for split, count in (("training", num_samples * 5 // 4), ("held_out", NUM_HELD_OUT)):
        lists[split] = []
        for index in range(count):
            files = {kind: f"{kind}sTr/{split}_{index}.nii.gz" for kind in ("image", "label")}
            for file, voxels in zip(files.values(), _scan(rng), strict=True):
                _write_nifti(root / file, voxels)
            lists[split].append(files)
    (root / "dataset.json").write_text(json.dumps(lists), "utf-8")


CASE = Case(
    program=Program(
        title="MONAI's `brats_training_ddp.py`",
        repository="Project-MONAI/tutorials",
        commit="b3c6c998",
        folder="acceleration/distributed_training",
        paths=("brats_training_ddp.py",),
        command="brats_training_ddp.py --dir {data} --epochs {epochs} --batch_size {batch} "
        "--lr 0.005 --val_interval 1",
        write_data=tumours,
        batch=2,
    ),
    shipped="best_metric_model.pth",
    resume=None,
    metric=LOSS,
)
