"""Top-1 and balanced accuracy of `skin` and `fed` where many classes are rare, and on ISIC 2017.

    python benchmarks/images/long_tails.py CIFAR10 WORK
    python benchmarks/images/long_tails.py CIFAR10 WORK --sets ISIC_2017 --apps skin

CIFAR10 is as for `thinwire run --task cifar10`, and WORK gets the images and models.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from _tailed_sets import COUNTS, write_set

from thinwire.federated.study import train_images
from thinwire.report.reader import read_record
from thinwire.skin.settings import members_of
from thinwire.skin.training import train
from thinwire.vision import ImageSet, read_images

SIZES = {"drawn": 32, "pairs": 64, "cifar": 64}
LESIONS = ("melanoma", "nevus")


def skin(images: ImageSet, size: int, seed: int, secure: bool, out: Path) -> dict[str, float]:
    if secure:
        records = (replace(record, client=f"clinic {i % 3}") for i, record in enumerate(images))
        images = replace(images, records=tuple(records))
    results = train(images, out, members_of(None, [f"resnet18@{size}"]), seed=seed, secure=secure)
    scores = {"top-1": results["accuracy"], "balanced": results["balanced_accuracy"][0]}
    scores["AUC"] = results["auc"][0]
    for name, row in zip(results["classes"], results["by_class"], strict=True):
        if name in LESIONS:
            scores[name] = row["sensitivity"][0]
    return scores | _further(results.get("answers"))


def fed(images: ImageSet, size: int, seed: int, secure: bool, out: Path) -> dict[str, float]:
    options = {"baselines": (), "eval_every": 0, "seed": seed, "secure": secure}
    train_images(images, model={"size": size}, out=out, **options)
    final = read_record(out).runs[0].scores
    assert final is not None
    scores = {"top-1": final.overall["accuracy"], "balanced": final.overall["balanced accuracy"]}
    scores |= {name: x for name, x in final.by_class.items() if name in LESIONS}
    return scores | _further(getattr(final, "answers", None))


def _further(answers: dict[str, Any] | None) -> dict[str, float]:
    if not answers:
        return {}
    return {
        "top-5": answers["balanced"]["top5_accuracy"][0],
        "probable, top-1": answers["probable"]["accuracy"][0],
        "probable, balanced": answers["probable"]["balanced_accuracy"][0],
    }


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("cifar", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--sets", nargs="+", default=list(COUNTS), help="names, or folders")
    parser.add_argument("--apps", nargs="+", default=["skin", "fed"], choices=["skin", "fed"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--secure", action="store_true")
    args = parser.parse_args()
    args.work.mkdir(parents=True, exist_ok=True)
    for name in args.sets:
        runs: dict[str, list[dict[str, float]]] = {app: [] for app in args.apps}
        for seed in args.seeds:
            folder = args.work / f"{name}-{seed}" if name in COUNTS else Path(name)
            if name in COUNTS and not folder.exists():
                write_set(name, seed, args.cifar, folder)
            images = read_images(folder, check=False)
            for app, own in runs.items():
                with tempfile.TemporaryDirectory(dir=args.work) as out:
                    run = {"skin": skin, "fed": fed}[app]
                    own.append(run(images, SIZES.get(name, 128), seed, args.secure, Path(out)))
        for app, own in runs.items():
            columns = {key: 100 * np.array([run[key] for run in own]) for key in own[0]}
            cells = (
                f"{k} {x.mean():.1f} ({x.min():.1f}–{x.max():.1f})" for k, x in columns.items()
            )
            print(app, Path(name).name, *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
