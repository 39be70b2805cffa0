"""DiLoCo and its kin beside DDP, at equal tokens and with equal tuning.

    python benchmarks/published/rounds.py --out rounds.jsonl      an hour on one core; it resumes

Four workers learn the text for 3,000 steps, which is 30 rounds at H = 100. Every row tries four
settings with the first seed; the best is repeated with two more. A gap is the loss on unseen text
over DDP's with the same seed. Nothing is timed.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import torch

from thinwire.api.reproduce._rounds_bed import TASK, Trained, train
from thinwire.run.settings import MethodSpec
from thinwire.tasks import Text

Trial = tuple[str, float]
"""A method with its settings, after its optimizer unless that is AdamW; the inner rate."""


def grid(method: str, values: Iterable[float], rates: tuple[float, ...]) -> list[Trial]:
    """Each value of the method's last setting with each rate."""
    return [(f"{method}={value}", lr) for value in values for lr in rates]


OUTER = "outer_lr=1:outer_momentum"
ROWS = {
    "DDP": [("ssgd", lr) for lr in (0.0025, 0.005, 0.01, 0.02)],
    "DiLoCo, H = 3": grid(f"diloco:every=3:{OUTER}", (0.3, 0.5), (0.0035, 0.005)),
    "DiLoCo, H = 10": grid(f"diloco:every=10:{OUTER}", (0.8, 0.5), (0.002, 0.005)),
    "DiLoCo, H = 30": grid(f"diloco:every=30:{OUTER}", (0.5, 0.75), (0.0025, 0.005)),
    "DiLoCo, H = 100": grid(f"diloco:every=100:{OUTER}", (0.5, 0.7), (0.0025, 0.005)),
    "MuLoCo, H = 100": grid(f"muon diloco:every=100:{OUTER}", (0.5, 0.65), (0.007, 0.011)),
    "DDP with Muon": [("muon ssgd", lr) for lr in (0.0025, 0.005, 0.01, 0.02)],
    "SparseLoCo 1/64, H = 10": grid("sparseloco:every=10:outer_lr", (1.2, 1.8), (0.005, 0.01)),
    "SparseLoCo 1/4, H = 100": grid(
        "sparseloco:every=100:density=0.25:outer_lr", (1.2, 1.8), (0.0025, 0.005)
    ),
    # In four bits this sends no more than DiLoCo does at H = 100.
    "streaming, H = 14": grid(f"streaming:every=14:{OUTER}", (0.3, 0.55), (0.005, 0.008)),
}


def trained(trial: Trial, seed: int, out: Path, task: Text) -> Trained:
    """From the file, or else trained and added to it."""
    key = [*trial, seed, task.data and task.data.name]
    for line in out.read_text().splitlines():
        known, found = json.loads(line)
        if known == key:
            return Trained(*found)
    optimizer, _, method = trial[0].rpartition(" ")
    built = MethodSpec.parse(method).build()
    result = train(built, trial[1], seed, task=task, optimizer=optimizer or "adamw")
    print(*key, f"{result.loss:.4f}", file=sys.stderr)
    with out.open("a") as file:
        print(json.dumps([key, result]), file=file)
    return result


def main() -> None:
    """Train, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n\n")[0])
    parser.add_argument("--out", type=Path, required=True, help="keeps every training's result")
    parser.add_argument("--data", type=Path, help="a text file; by default the shipped plays")
    options = parser.parse_args()
    out, task = options.out, replace(TASK, data=options.data)
    out.touch()
    torch.set_num_threads(1)
    best = {
        name: min(row, key=lambda t: trained(t, 0, out, task).loss) for name, row in ROWS.items()
    }
    runs = {
        name: [trained(trial, seed, out, task) for seed in range(3)] for name, trial in best.items()
    }
    print("| | loss | gap to DDP | DDP's bytes over its | settings |\n|---|---|---|---|---|")
    for name, own in runs.items():
        gaps = [100 * (a.loss / b.loss - 1) for a, b in zip(own, runs["DDP"], strict=True)]
        print(
            f"| {name} | {statistics.mean(each.loss for each in own):.3f} "
            f"| {statistics.mean(gaps):+.1f} % ({min(gaps):+.1f} to {max(gaps):+.1f}) "
            f"| {runs['DDP'][0].sent / own[0].sent:,.0f} | `{best[name][0]}`, lr {best[name][1]} |"
        )


if __name__ == "__main__":
    main()
