"""FedAvg in the setting of NIID-Bench (Li et al. 2022), beside the published accuracy.

    python benchmarks/niid_bench.py --out runs/niid

Fashion-MNIST, LeNet, 10 clients split by Dirichlet 0.5, 50 rounds of 10 epochs. Flower's rerun of
the benchmark reports 88.4 %. The same command resumes an interrupted run.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import torch
from torch import nn

from thinwire.federated import Round, Settings, TensorWorkload, simulate
from thinwire.parts import parts_of
from thinwire.tasks.images import FashionMnist

PUBLISHED = 88.4


def lenet() -> nn.Module:
    """Pooling before the ReLU gives the same function with less work."""
    return nn.Sequential(
        *(nn.Conv2d(1, 6, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)),
    ).to(memory_format=torch.channels_last)


def show(closed: Round) -> None:
    accuracy = 100 * closed.scores["score"]
    print(f"round {closed.number}: {accuracy:.2f} %, {time.process_time():.0f} CPU s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, help="the folder of Fashion-MNIST's IDX files")
    parser.add_argument("--out", type=Path, default=Path("runs/niid"))
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    torch.set_flush_denormal(True)  # the momentum of dead units decays into slow denormals
    task = FashionMnist(data=args.data)
    train, test = ((x / 255, y) for x, y in (task.train_data(), task.test_data()))
    parts = parts_of("dirichlet:0.5", train[1], 10, args.seed)
    result = simulate(
        TensorWorkload(lenet, train, test),
        {f"client-{i}": part for i, part in enumerate(parts)},
        Settings(rounds=args.rounds, epochs=10, batch=64, lr=0.01, seed=args.seed),
        folder=args.out,
        on_round=show,
    )
    ours = 100 * result.scores["score"]
    print(f"{ours:.1f} % against the published {PUBLISHED} %: {ours - PUBLISHED:+.1f} points")


if __name__ == "__main__":
    main()
