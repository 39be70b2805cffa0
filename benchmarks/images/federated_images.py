"""Federated detection, DETR, DeepLabV3+ and ASTW on real images.

    python benchmarks/images/federated_images.py tuning FOLDER     # the defaults, on validation
    python benchmarks/images/federated_images.py aquarium FOLDER   # those, on the test images
    python benchmarks/images/federated_images.py detr FOLDER
    python benchmarks/images/federated_images.py deeplab FOLDER
    python benchmarks/images/federated_images.py astw FOLDER

FOLDER is that of `thinwire reproduce fedcv`, and the same images are drawn from it. A run that is
in --results is not trained again.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import Row, StoredRows
from thinwire.api.reproduce import fedcv
from thinwire.federated import central, simulate
from thinwire.federated.images import ImageWorkload, settings_for
from thinwire.federated.simulation import alone
from thinwire.federated.study import train_images
from thinwire.vision.splits import split_clients
from thinwire.vision.task import ModelSettings, VisionTask

CIFAR, ISIC, AQUARIUM = fedcv._EXPERIMENTS

_ADAMW = {"optimizer": "adamw", "keep_optimizer": True}
_FEDERATED = {"kind": "federated", **_ADAMW}
TRIALS: list[Row] = [
    _FEDERATED | {"lr": 0.01},
    _FEDERATED | {"lr": 0.003, "averages": 7},
    *(_FEDERATED | {"lr": lr, "averages": 14} for lr in (0.0015, 0.003, 0.006)),
    _FEDERATED | {"lr": 0.03, "averages": 14, "optimizer": "sgd"},
    _FEDERATED | {"lr": 0.003, "averages": 14, "server": "nesterov"},
    *({"kind": "central", "lr": lr, **_ADAMW} for lr in (0.0015, 0.003)),
    *({"kind": "alone", "lr": lr, **_ADAMW} for lr in (0.00075, 0.0015, 0.003)),
]


class Studies:
    """Each public method prints one table."""

    def __init__(self, folder: Path, rows: StoredRows):
        self._rows = rows
        self._data = functools.cache(lambda e: fedcv._read(e, folder / e.folder))

    def tuning(self) -> None:
        for trial in TRIALS:
            row = self._rows.get(trial, functools.partial(self._validate, **trial))
            print(f"{row['AP50']:5.1f}  {trial}", flush=True)

    def aquarium(self) -> None:
        compared = {"baselines": ["alone"], "tuned_central": True}
        for split, options in (("iid", compared), (AQUARIUM.skewed, {})):
            runs = [self._run(AQUARIUM, split=split, seed=seed, **options) for seed in range(3)]
            print(split, summary(runs), flush=True)

    def detr(self) -> None:
        model = {"model": "facebook/detr-resnet-50", "size": 256}
        print(summary([self._run(AQUARIUM, model=model, baselines=["central"], untrained=True)]))
        print(summary([self._run(AQUARIUM, model=model, averages=14)]))

    def deeplab(self) -> None:
        model = {"model": "deeplabv3plus", "size": ISIC.size}
        print(summary([self._run(ISIC, model=model, untrained=True)]))

    def astw(self) -> None:
        options = {"model": {"model": "small", "size": 32}, "split": "dirichlet:0.5"}
        options |= {"clients": 20, "per_round": 4, "rounds": 50}
        for astw in (False, True):
            runs = [self._run(CIFAR, astw=astw, seed=seed, **options) for seed in range(3)]
            print("ASTW" if astw else "FedAvg", summary(runs), flush=True)

    def _validate(self, kind: str, **options: Any) -> Row:
        """Of the clients that train alone, only the first two are tried."""
        e, seed = AQUARIUM, fedcv._TUNING_SEED
        train, validation, _ = self._data(e)
        chosen = ModelSettings(task=e.task, classes=train.classes_of(e.task), size=e.size)
        task = VisionTask(chosen, seed)
        parts = split_clients(train, "iid", e.clients, seed=seed, task=e.task)
        settings = settings_for(task, rounds=e.rounds, seed=seed, **options)
        run = ImageWorkload(task, train, validation), parts, settings
        if kind == "alone":
            results = (result for _, result in itertools.islice(alone(*run, eval_every=0), 2))
        else:
            results = [(central if kind == "central" else simulate)(*run, eval_every=0)]
        return {"AP50": float(np.mean([fedcv._score(e, result) for result in results]))}

    def _run(
        self, e: Any, untrained: bool = False, tuned_central: bool = False, **options: Any
    ) -> Row:
        usual = {"model": {"size": e.size}, "clients": e.clients, "rounds": e.rounds}
        options = usual | {"split": "iid", "seed": 0, "baselines": []} | options

        def train() -> Row:
            data, began = self._data(e), time.process_time()
            study = train_images((data.train, data.test), task=e.task, eval_every=0, **options)
            row = {
                "federated": fedcv._score(e, study.federated),
                "MB up": study.federated.up / 1e6,
                "averages": study.settings.averages,
                "lr": study.settings.lr,
                "virtual s": study.federated.time,
            }
            if study.central:
                row["central"] = fedcv._score(e, study.central)
            if tuned_central:
                row["central"] = fedcv._score(e, fedcv._central(e, data, study))
            if study.alone:
                row["alone"] = float(np.mean([fedcv._score(e, x) for x in study.alone.values()]))
            if untrained:
                task = VisionTask(study.task.settings, options["seed"])
                scores = ImageWorkload(task, (), data.test).evaluate(task.model)
                row["untrained"] = fedcv._score(e, argparse.Namespace(scores=scores))
            return row | {"CPU s": time.process_time() - began}

        return self._rows.get({"data": e.folder} | options, train)


def summary(runs: Sequence[Row]) -> str:
    """The mean of each figure, and its range."""
    columns = {key: [run[key] for run in runs] for key in runs[0]}
    return "; ".join(
        f"{key} {np.mean(x):.4g} ({min(x):.4g} to {max(x):.4g})" for key, x in columns.items()
    )


if __name__ == "__main__":
    names = [name for name in vars(Studies) if not name.startswith("_")]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("studies", choices=names, nargs="+")
    parser.add_argument("folder", type=Path)
    parser.add_argument(
        "--results", type=Path, default=Path(__file__).parents[1] / "results/federated_images.jsonl"
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    studies = Studies(arguments.folder, StoredRows(arguments.results))
    for name in arguments.studies:
        getattr(studies, name)()
