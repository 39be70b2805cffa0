"""`auto` beside a tuned grid of methods: the final held-out loss, and the simulated time to it.

    python benchmarks/choosing/advice.py            resumes from --out
    python benchmarks/choosing/advice.py --losses   the table of planner/losses.py

All trainings of a workload see equally many samples, with one learning rate, warm-up and cosine
decay. A setting is near DDP if it ends at most 2 % above DDP's loss, in the mean of the seeds. For
each cluster a search finds the fastest such setting, on the very seeds on which `auto` is judged.
The planner's table has seen none of these seeds.

Needs Fashion-MNIST. Exits with 3 if `auto` isn't near DDP, takes more than 1.15 times as long as
the search's setting, or doesn't say that one machine is sooner.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from choosing._advice_runs import Machines, Runs
from choosing._advice_workloads import WORKLOADS
from thinwire.planner.kinds import relative_rate, size_of_task
from thinwire.run.experiment import resolve_auto

NEAR, AS_FAST = 2.0, 1.15
CLUSTERS = (Machines(1), Machines(20), Machines(80), Machines(20, unequal=True))


def outer(method: str, lr: float, momentum: float) -> str:
    return f"{method}:outer_lr={lr}:outer_momentum={momentum}"


SPARSE = "sparseloco:density=0.25:outer_lr=1.5"
SCALED = ":lr_scale=1.4"
FROM_SCRATCH = (
    "localsgd" + SCALED,
    "localsgd",
    outer("diloco", 0.85, 0.3) + SCALED,
    outer("streaming", 0.85, 0.3) + SCALED,
    outer("streaming", 1.0, 0.0) + SCALED,
    SPARSE,
)
TABLE = {
    **dict.fromkeys(("gpt", "mlp", "vit", "coder", "cloze", "gpt-on-4", "mlp-on-3"), FROM_SCRATCH),
    "rec": (*FROM_SCRATCH[2:4], "localsgd"),
    **dict.fromkeys(("cnn", "cnn-on-4"), ("localsgd",)),
    **dict.fromkeys(("lora", "full"), (*FROM_SCRATCH[:2], FROM_SCRATCH[4])),
}
"""The workloads and methods of the planner's table."""

IN_TABLE = {"streaming": (8, 16, 32), "sparseloco": (8, 32)}
"""The table's lengths of rounds, where they aren't 4, 16 and 32."""

LONGER = {
    "gpt": {4: (16, 64)},
    "gpt-on-4": {4: (16, 64), 16: (64,)},
    "mlp-on-3": {4: (16, 64)},
}
"""Multiples of a workload's steps, and the rounds of diloco that show how its price falls."""

LENGTHS = (2, 4, 8, 12, 16, 24, 32, 48, 64)
OUTER = (1.0, 0.5), (0.8, 0.5), (1.4, 0.0)
IN_8_BITS = ("localsgd", *(outer("diloco", *each) for each in OUTER))
EVERY_STEP = (
    ("ddp:compress=bf16",),
    tuple(f"ssgd:accumulate={n}:compress=bf16" for n in (2, 4, 8)),
    tuple(f"powersgd:rank={rank}" for rank in (8, 4, 2)),
    tuple(f"topk:density={density}" for density in (0.1, 0.03, 0.01)),
)


def spec_of(family: str, every: int) -> str:
    name, *settings = family.split(":")
    delay = [f"delay={every // 8}", "merge=keep"] if name == "streaming" else []
    return ":".join([name, f"every={every}", *delay, *settings])


def share_alone(runs: Runs, seeds: Sequence[int], price: float) -> float:
    """The share of the samples with which one machine ends at this price, from two trainings."""
    short, whole = (runs.price("alone", seeds, share) for share in (0.6, 1.0))
    return 0.6 ** ((price - whole) / (short - whole))


def measured(runs: Runs, seeds: Sequence[int]) -> dict[str, Any]:
    """The fields of a workload's `Measured`. Rounds grow until they cost more than 6 %."""
    work = runs.work
    prices: dict[str, dict[int, float]] = {}
    for family in TABLE[runs.name]:
        row = prices[family] = {}
        for every in IN_TABLE.get(family.partition(":")[0], (4, 16, 32)):
            row[every] = round(price := runs.price(spec_of(family, every), seeds), 1)
            if price > 6:
                break
    spec = spec_of(TABLE[runs.name][0], 4 if work.optimizer == "sgd" else 16)
    return {
        "machines": work.machines,
        "steps": work.steps,
        "rate": round(relative_rate(work.optimizer, work.lr, size_of_task(work.task)), 3),
        "halved": round(runs.price("ssgd", seeds, 0.5), 1),
        "alone": round(share_alone(runs, seeds, 0.0), 2),
        "by_speed": round(runs.price(f"{spec}:pace=speed", seeds) - runs.price(spec, seeds), 1),
        "prices": prices,
    }


def grid(unequal: bool, adam: bool) -> Iterator[Sequence[str]]:
    """Series of settings, each from the one that sends most to the one that sends least."""

    def scaled(*families: str) -> list[str]:
        return [family + SCALED for family in families if adam]

    pace = ":pace=speed" * unequal
    for family in (*IN_8_BITS, *scaled("localsgd", outer("diloco", 0.85, 0.3))):
        yield [f"{spec_of(family, every)}:up=int8:down=int8{pace}" for every in LENGTHS]
    for family in (outer("streaming", 1.0, 0.5), *scaled(outer("streaming", 0.85, 0.3))):
        yield [spec_of(family, every) for every in (8, 16, 24, 32, 64)]
    yield [spec_of(SPARSE, every) + pace for every in (4, 8, 16, 32, 64)]
    yield from EVERY_STEP


def is_near(runs: Runs, spec: str, seeds: Sequence[int]) -> bool:
    """A setting that is far off on the first seed doesn't get the others."""
    spec = spec.replace("ddp", "ssgd")  # the same updates
    return runs.price(spec, seeds[:1]) <= NEAR + 1 and runs.price(spec, seeds) <= NEAR


def search(runs: Runs, seeds: Sequence[int], machines: Machines, known: str) -> str:
    """The fastest setting near DDP. It trains only settings that are faster than the best so far,
    and leaves a series after two misses in a row."""
    best = known if is_near(runs, known, seeds) else "ddp"
    for series in grid(machines.unequal, "adam" in runs.work.optimizer):
        misses = 0
        for spec in series:
            if misses < 2 and runs.seconds(spec, machines) < 0.98 * runs.seconds(best, machines):
                best, misses = (spec, 0) if is_near(runs, spec, seeds) else (best, misses + 1)
    return best


def judge(runs: Runs, seeds: Sequence[int], machines: Machines, searching: bool) -> bool:
    """Print a cluster's row. Returns whether `auto` meets the targets."""
    advice = resolve_auto(runs.job("auto", machines, runs.work.steps), runs.work.task).advice
    assert advice is not None
    spec = advice.best.spec
    price, seconds = runs.price(spec, seeds), runs.seconds(spec, machines)
    each = [runs.price(spec, [seed]) for seed in seeds]
    best = search(runs, seeds, machines, spec) if searching else ""
    over_best = seconds / runs.seconds(best, machines) if best else math.nan
    over_alone = seconds / runs.seconds("alone", machines) / share_alone(runs, seeds, price)
    warns = "One machine" in advice.announcement
    cells = (
        runs.name,
        f"{machines.exchange}{', unequal' * machines.unequal}",
        f"`{spec}`",
        f"{advice.best.price:.1f}",
        f"{price:.1f} ({min(each):.1f} to {max(each):.1f})",
        *((f"`{best}`", f"{over_best:.2f}") if best else ("", "")),
        f"{over_alone:.2f}{', with a warning' * warns}",
    )
    print(f"| {' | '.join(cells)} |", flush=True)
    return price <= NEAR and not over_best > AS_FAST and (warns or over_alone <= 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("advice.jsonl"), help="keeps the runs")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[3, 4, 5], help="to judge on")
    parser.add_argument("--no-search", action="store_true", help="judge only the loss")
    parser.add_argument("--losses", action="store_true", help="print the table of losses")
    options = parser.parse_args()
    options.out.touch()
    torch.set_num_threads(1)
    everything = [Runs(name, options.out) for name in options.workloads]
    if options.losses:
        for runs in (each for each in everything if each.name in TABLE):
            seeds = (0, 1, 2) if runs.work.machines == 2 else (0, 1)
            print(runs.name, measured(runs, seeds), flush=True)
            for factor, lengths in LONGER.get(runs.name, {}).items():
                for spec in (spec_of(outer("diloco", 0.7, 0.5), every) for every in lengths):
                    ratio = runs.loss(spec, 0, factor) / runs.loss("ssgd", 0, factor)
                    print(f"  {factor} times the steps, {spec}: {100 * (ratio - 1):.1f}")
        return 0
    print("| | exchange | auto | expected % | % | search's best | over that | over one machine |")
    print("|---" * 8 + "|")
    met = [
        judge(runs, options.seeds, machines, not options.no_search)
        for runs in everything
        for machines in CLUSTERS
    ]
    return 0 if all(met) else 3


if __name__ == "__main__":
    sys.exit(main())
