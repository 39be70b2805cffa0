"""Tune and run the comparisons of `thinwire reproduce odsgd | adsp | ashl | astw`.

    python benchmarks/published/uneven.py ashl
    python benchmarks/published/uneven.py ashl-cnn
    python benchmarks/published/uneven.py odsgd --cifar10 PATH

All methods of a study get the same number of trials, on a seed that isn't reported.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from thinwire.api.reproduce import adsp, ashl, astw, odsgd
from thinwire.api.reproduce._uneven_bed import Small, Trained, fashion
from thinwire.api.reproduce.line import Line
from thinwire.tasks.images import Cifar10, FashionMnist

TUNING_SEED = 100


def fastest(trial: Callable[..., Trained], grid: Iterable[tuple[Any, ...]], loss: float) -> Any:
    """The settings that reach the loss first; a trial ends once it can't win."""
    times: dict[tuple[Any, ...], float] = {}
    for settings in grid:
        limit = min(times.values(), default=math.inf)
        times[settings] = trial(*settings, TUNING_SEED, limit).time_to(loss)
    return min(times, key=times.__getitem__)


def show(title: str, tuned: object, lines: Iterable[Line]) -> None:
    print(f"{title}: {tuned}", flush=True)
    for line in lines:
        verdict = {None: "", True: "holds", False: "does not hold"}[line.holds]
        print(f"  {line.section} | {line.name}: {line.ours:.4g}", line.unit, line.note, verdict)


def study_ashl(args: argparse.Namespace) -> None:
    task = fashion(args.data, "mlp", ashl.SAMPLES)
    rates = dict.fromkeys(("ASHL", "ASHL as released", "ADSP", "ADSP, no search"), (0.3, 0.2, 0.45))
    rates["ADSP, accumulating"] = (0.05, 0.1, 0.025)  # it steps along sums of gradients
    tune_ashl(task, ashl.MIXES, rates, seeds=3)


def tune_ashl(
    task: Small, mixes: Mapping[str, ashl.Mix], rates: Mapping[str, Sequence[float]], seeds: int
) -> None:
    for title, mix in mixes.items():
        tuned = {
            name: fastest(
                partial(ashl.trial, task, mix, name), itertools.product(lrs, (1, 2, 3)), ashl.LOSS
            )
            for name, lrs in rates.items()
        }
        show(title, tuned, ashl.compare(task, mix, tuned, seeds))


def study_ashl_cnn(args: argparse.Namespace) -> None:
    """A CNN with momentum, on three workers with the authors' ratios and speeds that drift.

    The authors' times are not in their code, so two are tried: a transfer takes 0.6 steps, or 4.
    VGG-16's 59 MB at 1 GB/s, with their slow-downs, give these for steps of 200 and of 30 ms.
    """
    whole = FashionMnist(data=args.data, train_limit=ashl.SAMPLES, test_limit=1000)
    task = Small(whole=whole, net="cnn", training_loss=True)
    mixes = {
        "a transfer of 0.6 steps": ashl.Mix((2, 3, 4), (1.2, 1.8, 2.4), momentum=0.9, drift=200),
        "a transfer of 4 steps": ashl.Mix((2, 3, 4), (8, 12, 16), 0.9, drift=400, stretch=4),
    }
    rates = dict.fromkeys(
        ("ASHL", "ASHL as released", "ADSP", "ADSP, no search"), (0.08, 0.13, 0.05)
    )
    rates["ADSP, accumulating"] = (0.015, 0.006, 0.04)
    tune_ashl(task, mixes, rates, seeds=5)


def study_adsp(args: argparse.Namespace) -> None:
    task, grid = fashion(args.data, "mlp", adsp.SAMPLES), [(0.2,), (0.3,), (0.45,), (0.1,)]
    tuned = {
        name: fastest(partial(adsp.trial, task, name), grid, adsp.LOSS)[0]
        for name in adsp.CONTENDERS
    }
    show("adsp", tuned, adsp.compare(task, tuned))


def study_odsgd(args: argparse.Namespace) -> None:
    if args.cifar10:
        whole = Cifar10(data=args.cifar10, train_limit=odsgd.SAMPLES, test_limit=4000)
        task = Small(whole=whole, net="cnn")
    else:
        task = fashion(args.data, "cnn", odsgd.SAMPLES)

    def accuracy(name: str, settings: tuple[float, float]) -> float:
        return odsgd.trial(task, name, *settings, TUNING_SEED).evals[-1].accuracy

    tuned = {}
    for name in odsgd.CONTENDERS:
        scale = 1 / odsgd.WORKERS if name == "ASGD" else 1  # it applies each gradient by itself
        grid = [(0.05, 0.9), (0.1, 0.9), (0.2, 0.9), (0.1, 0.5), (0.2, 0.5), (0.4, 0.0)]
        tuned[name] = max(((scale * lr, mu) for lr, mu in grid), key=partial(accuracy, name))
    show(task.whole.name, tuned, odsgd.compare(task, tuned))


def study_astw(args: argparse.Namespace) -> None:
    task = fashion(args.data, "cnn", astw.SAMPLES)

    def accuracy(name: str, lr: float) -> float:
        return astw.accuracy_of(astw.trial(task, name, lr, TUNING_SEED))

    tuned = {
        name: max((0.025, 0.05, 0.1, 0.2), key=partial(accuracy, name)) for name in astw.CONTENDERS
    }
    show("astw", tuned, astw.compare(task, tuned))


def main() -> None:
    studies = {"odsgd": study_odsgd, "adsp": study_adsp, "ashl": study_ashl, "astw": study_astw}
    studies["ashl-cnn"] = study_ashl_cnn
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", choices=studies)
    parser.add_argument("--data", type=Path, help="Fashion-MNIST's folder")
    parser.add_argument("--cifar10", type=Path, help="run odsgd on CIFAR-10 from this path")
    args = parser.parse_args()
    studies[args.study](args)


if __name__ == "__main__":
    main()
