"""FedAvg in the setting of NIID-Bench (Li et al. 2022), beside the published accuracy.

    python benchmarks/images/niid_bench.py --out runs/niid

Fashion-MNIST, LeNet, 10 clients split by Dirichlet 0.5, 50 rounds of 10 epochs. Flower's rerun of
the benchmark reports 88.4 %. The same command resumes an interrupted run.

`make bench` leaves this script out: it needs a data set.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import conv2d, max_pool2d, pad

from thinwire._base.allocator import keep_freed_memory
from thinwire.federated import Settings, TensorWorkload, simulate
from thinwire.federated.server import Round
from thinwire.tasks.images import FashionMnist
from thinwire.worker.parts import parts_of

PUBLISHED = 88.4


class LeNet(nn.Module):
    """Pools before each ReLU and pads 6 channels with zeros to 8: the same function, but faster."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Conv2d(1, 6, 5), nn.Conv2d(6, 16, 5)
        self.head = nn.Sequential(
            nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, 10)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        first = pad(self.first.weight, [0] * 7 + [2]).to(memory_format=torch.channels_last)
        x = max_pool2d(conv2d(x, first, pad(self.first.bias, [0, 2])), 2).relu()
        x = conv2d(x, pad(self.second.weight, [0] * 5 + [2]), self.second.bias)
        return self.head(max_pool2d(x, 2).relu().flatten(1))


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
    keep_freed_memory()
    torch.set_flush_denormal(True)  # the momentum of dead units decays into slow denormals
    task = FashionMnist(data=args.data)
    train, test = ((x / 255, y) for x, y in (task.train_data(), task.test_data()))
    parts = parts_of("dirichlet:0.5", train[1], 10, args.seed)
    result = simulate(
        TensorWorkload(LeNet, train, test),
        {f"client-{i}": part for i, part in enumerate(parts)},
        Settings(rounds=args.rounds, epochs=10, batch=64, lr=0.01, seed=args.seed),
        folder=args.out,
        on_round=show,
    )
    ours = 100 * result.scores["score"]
    print(f"{ours:.1f} % against the published {PUBLISHED} %: {ours - PUBLISHED:+.1f} points")


if __name__ == "__main__":
    main()
