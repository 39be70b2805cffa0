"""The melanomas that `skin` and `fed` find on ISIC 2017, beside more and more tiny classes.

    python benchmarks/images/tiny_classes.py ISIC_2017

Each draw takes 240 training nevi and a few melanomas. The tiny classes are two keratoses each. The
models are scored on the official test set's nevi and melanomas. Finished runs are kept in
benchmarks/results/tiny_classes.jsonl, and a command that was stopped goes on from there.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from long_tails import fed, skin

from common._stored_rows import StoredRows
from thinwire.vision import ImageSet, read_images
from thinwire.vision.images import Record

NUM_NEVI = 240
SIZE = 64
APPS = {"skin": skin, "fed": fed}


def drawn(isic: ImageSet, melanomas: int, tiny: int, seed: int) -> ImageSet:
    """A seed has the same nevi and melanomas, however many tiny classes stand beside them."""
    rng = np.random.default_rng(seed)
    photos = [Record(record.path, record.label, record.split) for record in isic]

    def shuffled(label: str) -> list[Record]:
        own = [photo for photo in photos if (photo.label, photo.split) == (label, "train")]
        return [own[i] for i in rng.permutation(len(own))]

    records = shuffled("nevus")[:NUM_NEVI] + shuffled("melanoma")[:melanomas]
    for i, photo in enumerate(shuffled("seborrheic_keratosis")[: 2 * tiny]):
        records.append(replace(photo, label=f"tiny {i // 2:02}"))
    records += [x for x in photos if x.split == "test" and x.label in ("nevus", "melanoma")]
    classes = tuple(sorted({str(record.label) for record in records}))
    return ImageSet(root=isic.root, layout=isic.layout, records=tuple(records), classes=classes)


def run(isic: ImageSet, app: str, melanomas: int, tiny: int, seed: int, secure: bool) -> dict:
    with tempfile.TemporaryDirectory() as out:
        return APPS[app](drawn(isic, melanomas, tiny, seed), SIZE, seed, secure, Path(out))


def main() -> None:
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("isic", type=Path)
    parser.add_argument("--apps", nargs="+", default=list(APPS), choices=list(APPS))
    parser.add_argument("--melanomas", nargs="+", type=int, default=[24, 40])
    parser.add_argument("--tiny", nargs="+", type=int, default=[0, 3, 7, 30])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--secure", action="store_true")
    results = Path(__file__).resolve().parents[1] / "results/tiny_classes.jsonl"
    parser.add_argument("--results", type=Path, default=results)
    args = parser.parse_args()
    isic = read_images(args.isic, check=False)
    rows = StoredRows(args.results)
    print("model | training melanomas | tiny classes | melanomas found | nevi found")
    for app, melanomas, tiny in itertools.product(args.apps, args.melanomas, args.tiny):
        shared = {"app": app, "melanomas": melanomas, "tiny": tiny, "secure": args.secure}
        runs = [
            rows.get(shared | {"seed": seed}, partial(run, isic, seed=seed, **shared))
            for seed in args.seeds
        ]
        found = (100 * np.array([own[key] for own in runs]) for key in ("melanoma", "nevus"))
        cells = (f"{x.mean():.1f} ({x.min():.1f}–{x.max():.1f})" for x in found)
        print(app, melanomas, tiny, *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main()
