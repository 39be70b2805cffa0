"""What LAGS's adaptive density sends, costs and gains, on links from too slow to fast enough.

    python benchmarks/published/lags_adaptive.py --data CIFAR10 [--seeds 3]

Four simulated workers of 1 GFLOP/s train a small CNN on 12,800 images of CIFAR-10 at 14×14 pixels.
Adaptive LAGS sends as much more than its least density as hides behind the backward pass. The first
table has the bytes and the time of a step on each link, the second the accuracy on the fastest one.
Each method tries the same three learning rates on a seed that is not reported.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import math
import sys
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from thinwire.api.reproduce._uneven_bed import BATCH, Small, Trained, train
from thinwire.cluster import Cluster, Node
from thinwire.methods import LAGS, SSGD, Method
from thinwire.run.settings import TrainSettings
from thinwire.tasks.images import Cifar10

WORKERS, IMAGES, EPOCHS, DENSITY = 4, 12_800, 4, 0.001
MEGABITS = (1, 10, 100)
RATES, TUNING_SEED = (0.02, 0.05, 0.1), 100
METHODS = {
    "`ssgd`": SSGD(),
    "`lags`": LAGS(density=DENSITY),
    "`lags`, adaptive": LAGS(density=DENSITY, adaptive=True),
}


def trial(
    task: Small, method: Method, megabits: float, epochs: float, lr: float, seed: int
) -> Trained:
    """One training."""
    rate = megabits * 125e3
    machine = {"flops": 1e9, "memory_rate": 10e9, "egress": rate, "ingress": rate}
    nodes = tuple(Node(name=f"w{rank}", **machine) for rank in range(WORKERS))
    cluster = Cluster(name="cpus", nodes=nodes, default_latency=1e-4)
    settings = TrainSettings(
        batch=BATCH, epochs=epochs, evals=1, lr=lr, momentum=0.9, warmup=20, decay="cosine"
    )
    return train(method, task, cluster, settings, seed)


def step(task: Small, method: Method, megabits: float) -> str:
    """Rank 0's bytes and time in a step, after those in which adaptive LAGS measures."""
    steps = trial(task, method, megabits, 0.15, RATES[0], TUNING_SEED).steps
    first, last = steps[len(steps) // 2], steps[-1]
    count = last.step - first.step
    sent, seconds = (last.sent - first.sent) / count, (last.time - first.time) / count
    return f"{sent / 1e3:.1f} kB, {1e3 * seconds:.1f} ms"


def accuracy(task: Small, method: Method, seeds: int) -> str:
    """The best learning rate, and the percent of the test images that are right with it."""

    def last_loss(lr: float) -> float:
        run = trial(task, method, MEGABITS[-1], EPOCHS, lr, TUNING_SEED)
        return run.evals[-1].loss if run.end else math.inf

    lr = min(RATES, key=last_loss)
    runs = [trial(task, method, MEGABITS[-1], EPOCHS, lr, seed) for seed in range(seeds)]
    return f"{lr:g} | {spread([100 * run.evals[-1].accuracy for run in runs])}"


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="as for `--task cifar10`")
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    images = Cifar10(data=options.data, train_limit=IMAGES, test_limit=4000)
    task = Small(whole=images, net="cnn", training_loss=True)
    print(f"| a step | {' | '.join(f'{each} Mbit/s' for each in MEGABITS)} |\n" + "|---" * 4 + "|")
    for name, method in METHODS.items():
        print(f"| {name} | {' | '.join(step(task, method, each) for each in MEGABITS)} |")
    print(f"\n| on {MEGABITS[-1]} Mbit/s | learning rate | test accuracy, % |\n" + "|---" * 3 + "|")
    for name, method in METHODS.items():
        print(f"| {name} | {accuracy(task, method, options.seeds)} |", flush=True)


if __name__ == "__main__":
    main()
