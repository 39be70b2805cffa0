"""Time and memory of a round at a real model size, beside DiLoCo in plain torch on gloo.

    python benchmarks/overheads/real_size.py [--millions 124] [--rounds 3] [--clock cpu]
        [METHOD ...]

Two ranks on loopback, one thread each, fused AdamW, random gradients, four steps a round. A round's
cost is the time in its four `optimizer.step()` and its exchange, less four of plain torch's
quickest steps. Memory is the growth of the resident set's peak, in float32 models; it needs 8 GB at
124M parameters. Exits with 3 if a target is missed.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._spread import spread
from thinwire.methods import build_method

RANKS, EVERY, PLAIN = 2, 4, "plain torch"
TARGETS = {"diloco": 0.7, "sparseloco": 0.7, "streaming": 1.5}
CLOCKS = {"wall": time.perf_counter, "cpu": time.process_time}


def plain_diloco(model: nn.Module) -> Callable[[], None]:
    """The exchange as one would write it: tensor by tensor, in the gradients' memory."""
    dist.init_process_group("gloo")
    shared = {local: local.detach().clone() for local in model.parameters()}
    outer = torch.optim.SGD(shared.values(), lr=0.7, momentum=0.9, nesterov=True, fused=True)

    @torch.no_grad()
    def exchange() -> None:
        for local, theta in shared.items():
            theta.grad = torch.sub(theta, local, out=local.grad).div_(RANKS)
            dist.all_reduce(theta.grad)
        outer.step()
        outer.zero_grad()
        for local, theta in shared.items():
            local.copy_(theta)

    return exchange


def peak_bytes() -> int:
    """Of this process's resident set."""
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def train(rank: int, method: str, args: argparse.Namespace) -> tuple[list[float], float]:
    """Seconds of each step after the first round, and the peak memory in models."""
    os.environ["RANK"] = str(rank)
    idle, clock, seconds = peak_bytes(), CLOCKS[args.clock], []
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Linear(1000, 2000, bias=False) for _ in range(args.millions // 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    exchange = plain_diloco(model) if method == PLAIN else None
    if exchange is None:
        tw.distribute(model, optimizer, method=build_method(method, {"every": EVERY}))
    torch.manual_seed(rank)
    for step in range(1, EVERY * (args.rounds + 1) + 1):
        optimizer.zero_grad()
        outputs = torch.stack([layer(torch.randn(2, 1000)) for layer in model])
        outputs.backward(torch.randn_like(outputs))
        began = clock()
        optimizer.step()
        if exchange is not None and not step % EVERY:
            exchange()
        seconds.append(clock() - began)
    (dist.destroy_process_group if exchange else tw.finish)()
    return seconds[EVERY:], (peak_bytes() - idle) / sum(p.nbytes for p in model.parameters())


def measure(method: str, args: argparse.Namespace) -> tuple[list[float], float]:
    """Rank 0's steps and the higher peak, in new processes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ["MASTER_PORT"] = str(free.getsockname()[1])
    with ProcessPoolExecutor(RANKS, multiprocessing.get_context("spawn")) as pool:
        ranks = list(pool.map(train, range(RANKS), [method] * RANKS, [args] * RANKS))
    return ranks[0][0], max(peak for _, peak in ranks)


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("methods", nargs="*", help=f"default: {' '.join(TARGETS)}")
    parser.add_argument("--millions", type=int, default=124, help="of parameters")
    parser.add_argument("--rounds", type=int, default=3, help="timed, after one to warm up")
    parser.add_argument("--clock", choices=CLOCKS, default="wall", help="cpu: on a busy machine")
    args = parser.parse_args()
    if args.millions < 2 or args.rounds < 1 or set(args.methods) - set(TARGETS):
        parser.error(f"give --millions >= 2, --rounds >= 1 and methods of: {', '.join(TARGETS)}")
    os.environ.update(
        MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo", WORLD_SIZE=str(RANKS), OMP_NUM_THREADS="1"
    )
    plain, plain_peak = measure(PLAIN, args)

    def costs(steps: list[float]) -> list[float]:
        return [sum(steps[i : i + EVERY]) - EVERY * min(plain) for i in range(0, len(steps), EVERY)]

    print(f"| | a round, {args.clock} seconds | over plain torch | peak memory, models | target |")
    print("|---|---|---|---|---|")
    print(f"| {PLAIN} | {spread(costs(plain))} | 1 | {plain_peak:.1f} | |", flush=True)
    missed = False
    for method in args.methods or TARGETS:
        steps, peak = measure(method, args)
        ratios = [cost / median(costs(plain)) for cost in costs(steps)]
        met = median(ratios) <= TARGETS[method] and peak <= plain_peak
        missed |= not met
        row = f"| `{method}` | {spread(costs(steps))} | {spread(ratios)} | {peak:.1f} |"
        print(row, f"{TARGETS[method]}: {'met' if met else 'missed'} |", flush=True)
    return 3 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
