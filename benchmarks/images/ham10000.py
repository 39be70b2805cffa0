"""`thinwire skin` on all of HAM10000, over three splits by lesion, with both kinds of head.

    python benchmarks/images/ham10000.py HAM10000 --ensemble small
    python benchmarks/images/ham10000.py HAM10000
    python benchmarks/images/ham10000.py HAM10000 --ablate 5127

HAM10000 has HAM10000_metadata.csv, the photos and their masks. The steps are those of `thinwire
skin train`, except that one detector crops for all splits, so each feature is computed once. That
detector learns from the photos that are in no split's test set. `--ablate N` cross-validates the
linear heads on the first N of those photos, without each backbone in turn.

Features are cached, and finished splits are kept in benchmarks/results/ham10000.jsonl, so a command
that was stopped goes on from there. Times are CPU seconds on one thread.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import process_time
from typing import Any

import numpy as np
import torch
from torch import Tensor

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._stored_rows import StoredRows
from thinwire._base.progress import shown
from thinwire.skin._central import with_hidden_layers
from thinwire.skin.clinic import Clinic
from thinwire.skin.encoders import Encoders, frozen_encoders
from thinwire.skin.fitting import Calibrator, Fit, ask_locally, fit_detector, fit_heads
from thinwire.skin.folds import TEST, Case, split_cases
from thinwire.skin.scores import evaluate
from thinwire.skin.settings import members_of
from thinwire.vision import read_images
from thinwire.vision.networks import Backbone

MELANOMA = "mel"
SEEDS = (1, 2, 3)  # the hidden layer was first tried on the split of seed 0
RESULTS = Path(__file__).resolve().parents[1] / "results/ham10000.jsonl"


class TimedEncoders(Encoders):
    """Counts each backbone's passes that weren't cached, and their time."""

    def __init__(self, plain: Encoders):
        super().__init__(plain.members, plain.backbones, plain.for_detector, plain.device)
        self.seconds, self.passes = Counter(), Counter()

    def _run(self, backbone: Backbone, with_maps: bool, *images: Any) -> list[Tensor]:
        cache = self._cache(backbone, with_maps)
        before, start = cache.computed, process_time()
        features = super()._run(backbone, with_maps, *images)
        if cache.computed > before:
            self.seconds[backbone.spec["architecture"]] += process_time() - start
            self.passes[backbone.spec["architecture"]] += cache.computed - before
        return features


def timed(stage: str, work: Callable[..., Any], *arguments: Any) -> Any:
    start = process_time()
    result = work(*arguments)
    print(f"{stage}: {process_time() - start:.0f} s", flush=True)
    return result


def never_tested(splits: Sequence[list[Case]]) -> list[Case]:
    by_photo = zip(*splits, strict=True)
    return [cases[0] for cases in by_photo if all(case.fold != TEST for case in cases)]


def figures(fit: Fit, site: Clinic) -> dict[str, float]:
    results = evaluate(fit, [site.test(fit.heads, fit.gaussian)])
    by_class = dict(zip(site.classes, results["by_class"], strict=True))
    _, low, high = results["balanced_accuracy"]
    row = {
        "balanced accuracy": results["balanced_accuracy"][0],
        "half of its 95 % interval": (high - low) / 2,
        "mean AUC": results["auc"][0],
        "accuracy": results["accuracy"],
        "accuracy of the probable answer": results["answers"]["probable"]["accuracy"][0],
        "calibration error": results["calibration"]["error"],
        "melanoma's specificity": by_class[MELANOMA]["specificity"][0],
        "AUC above the chosen member's": results["ensemble_gain"][0],
        "box IoU": results["box_iou"]["test"][0],
    }
    for name, scores in by_class.items():
        row[f"{name}, found"] = scores["sensitivity"][0]
        row[f"{name}, AUC"] = scores["auc"][0]
        row[f"{name}, AUC that crops add"] = scores["auc_gain"][0]
    return row


def run_split(shared: Clinic, cases: list[Case], seed: int) -> dict[str, Any]:
    site = replace(shared, cases=cases)
    vars(site)["encoded"] = shared.encoded  # the same photos in the same order
    start = process_time()
    linear = fit_heads(ask_locally(site), site.encoders.members)
    linear_seconds = process_time() - start
    chosen = with_hidden_layers(linear, site, seed)
    seconds = process_time() - start
    return {
        "hidden layers": chosen.has_hidden_layers,
        "linear": figures(linear, site) | {"seconds for the heads": linear_seconds},
        "chosen": figures(chosen, site) | {"seconds for the heads": seconds},
    }


def compare_heads(site: Clinic, splits: Sequence[list[Case]], results: Path) -> None:
    stored = StoredRows(results)
    members = " ".join(map(str, site.encoders.members))
    runs = [
        stored.get({"members": members, "seed": seed}, partial(run_split, site, cases, seed))
        for seed, cases in zip(SEEDS, splits, strict=True)
    ]
    print("hidden layers are chosen:", *(run["hidden layers"] for run in runs))
    print("figure | linear heads | chosen heads | difference")
    for key in runs[0]["linear"]:
        linear, chosen = np.array([[run["linear"][key], run["chosen"][key]] for run in runs]).T
        columns = linear, chosen, chosen - linear
        print(key, *(f"{x.mean():.4f} ({x.min():.4f}–{x.max():.4f})" for x in columns), sep=" | ")


def ablate(site: Clinic) -> None:
    members = site.encoders.members
    fit = fit_heads(ask_locally(site), members)
    calibrator = Calibrator(fit.labels, fit.counts)
    print("without | log loss in cross-validation")
    for name in ["nothing", *dict.fromkeys(member.backbone for member in members)]:
        kept = torch.tensor([member.backbone != name for member in members])
        logits = torch.tensordot(fit.blends["ensemble"].weights * kept, fit.logits, 1)
        print(f"{name} | {calibrator(logits)[2]:.4f}")


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("ham", type=Path)
    parser.add_argument("--ensemble")
    parser.add_argument("--backbone", action="append", default=[])
    parser.add_argument("--ablate", type=int, metavar="N")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--results", type=Path, default=RESULTS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    images = timed("reading", partial(read_images, check=False), args.ham)
    splits = [timed("splitting", split_cases, images, seed)[0] for seed in SEEDS]
    members = members_of(args.ensemble, args.backbone)
    encoders = TimedEncoders(frozen_encoders(members, True, args.device))
    with shown() as progress:
        site = Clinic(never_tested(splits), images.classes, encoders, progress=progress)
        site = replace(site, weights=timed("the detector", fit_detector, ask_locally(site)))
        if args.ablate:
            ablate(replace(site, cases=site.cases[: args.ablate]))
        else:
            site = replace(site, cases=splits[0])
            timed("features", lambda: site.encoded)
            compare_heads(site, splits, args.results)
    for name, count in encoders.passes.items():
        print(f"{name}: {count:,} passes of {1000 * encoders.seconds[name] / count:.1f} ms")


if __name__ == "__main__":
    main()
