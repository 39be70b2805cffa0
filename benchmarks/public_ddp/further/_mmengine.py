"""MMEngine's example for distributed training, on CIFAR-10.

    pip install --no-deps --target CLONES/site-mmengine mmengine==0.10.7 addict==2.4.0 yapf==0.43.0

A tiny CNN takes the place of its ResNet-50. The example has its settings in its code, so the shim
gives the runner three epochs, a higher learning rate and `resume=True`. That is MMEngine's own way
to resume: it reads the newest checkpoint's absolute path from work_dirs/last_checkpoint.
"""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np

from public_ddp import _data
from public_ddp._case import Case
from public_ddp._programs import Program


def cifar(folder: Path, num_samples: int) -> None:
    """CIFAR-10's layout. Its classes are the colours of the other programs' photos."""
    rng = np.random.default_rng(0)
    root = folder / "cifar10/cifar-10-batches-py"
    root.mkdir(parents=True)
    counts = {f"data_batch_{number}": num_samples // 5 for number in range(1, 6)}
    for name, count in (counts | {"test_batch": _data.NUM_HELD_OUT}).items():
        labels = [index % 10 for index in range(count)]
        photos = np.stack([_data._photo(label, rng).resize((32, 32)) for label in labels])
        rows = photos.transpose(0, 3, 1, 2).reshape(count, -1)
        (root / name).write_bytes(pickle.dumps({"data": rows, "labels": labels}))
    (root / "batches.meta").write_bytes(pickle.dumps({"label_names": list("0123456789")}))


CASE = Case(
    program=Program(
        title="MMEngine's runner",
        repository="open-mmlab/mmengine",
        commit="v0.10.7",
        folder="examples",
        paths=("distributed_training.py",),
        command="distributed_training.py --launcher=pytorch",
        write_data=cifar,
    ),
    shipped="work_dirs/epoch_*.pth",
    resume="",
)
