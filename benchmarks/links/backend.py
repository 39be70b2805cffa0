"""What DDP takes on thinwire's backend of torch.distributed, over what it takes on gloo.

    sudo python benchmarks/links/backend.py [--repeats 5] [--steps 30] [--rate 100mbit]

Two hosts of `netns.py` train a small network. In each repeat, both backends are set up anew in the
same processes, and they take turns at being first. These are timed on host 0:

* a step between two rounds of `localsgd` under `ddp_hook`, in which nothing is sent (the median);
* a step of plain DDP, which is almost all its own all-reduce of the gradients (the median);
* an all-reduce of one number, as frameworks make for a logged loss (the median);
* the processor time of such an all-reduce, and of one of 1 MB (the mean, of all threads).

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from common.netns import Lab

BACKENDS = {"gloo": "torch", "thinwire": "thinwire"}
"""By name, the value of THINWIRE_BACKEND that gives it."""

ROWS = (
    "a step between rounds",
    "a step with DDP's all-reduce",
    "an all-reduce of one number",
    "processor time of an all-reduce of 4 bytes",
    "processor time of an all-reduce of 1 MB",
)
WIDTH, LAYERS = 512, 6


def timed(action: Callable[[], object], times: int) -> float:
    """The median of its seconds, after two calls that aren't counted."""
    seconds = []
    for _ in range(2 + times):
        began = time.perf_counter()
        action()
        seconds.append(time.perf_counter() - began)
    return median(seconds[2:])


def processor_time(action: Callable[[], object], times: int) -> float:
    """The mean of the seconds that this process computes for it, after one uncounted call."""
    action()
    began = time.process_time()
    for _ in range(times):
        action()
    return (time.process_time() - began) / times


def measure(steps: int) -> list[float]:
    """Seconds for each of `ROWS`, on the default group."""
    import torch
    import torch.distributed as dist

    import thinwire as tw

    def training(batch: int) -> tuple[torch.nn.Module, Callable[[], None]]:
        layers = (torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
        optimizer, x = torch.optim.SGD(model.parameters(), lr=1e-3), torch.randn(batch, WIDTH)

        def step() -> None:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()

        return model, step

    model, step = training(batch=128)
    with tw.ddp_hook(model, method="localsgd", every=steps + 3):
        between_rounds = timed(step, steps)
    all_reduce = timed(training(batch=1)[1], max(1, steps // 10))
    small = torch.zeros(1)
    large = torch.zeros(250_000)
    return [
        between_rounds,
        all_reduce,
        timed(lambda: dist.all_reduce(small), 10 * steps),
        processor_time(lambda: dist.all_reduce(small), 10 * steps),
        processor_time(lambda: dist.all_reduce(large), steps),
    ]


def host(repeats: int, steps: int) -> None:
    import torch.distributed as dist

    import thinwire  # noqa: F401

    warnings.filterwarnings("ignore", ".*so the workers train apart")  # no round is to end
    rank, master = int(os.environ["RANK"]), os.environ["MASTER_ADDR"]
    store = dist.TCPStore(master, int(os.environ["MASTER_PORT"]), 2, rank == 0, multi_tenant=True)
    for repeat in range(repeats):
        for name in list(BACKENDS)[:: -1 if repeat % 2 else 1]:
            os.environ["THINWIRE_BACKEND"] = BACKENDS[name]
            own = dist.PrefixStore(f"{name} {repeat}", store)
            dist.init_process_group("gloo", store=own, rank=rank, world_size=2)
            assert dist.get_backend() == name
            seconds = measure(steps)
            dist.destroy_process_group()
            if rank == 0:
                print(json.dumps([name, seconds]), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--steps", type=int, default=30, help="that are timed between rounds")
    parser.add_argument("--rate", default="100mbit", help="of both links, as tc writes it")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return host(options.repeats, options.steps)
    with Lab(2, options.rate) as lab:
        command = [sys.executable, __file__, "--host", *sys.argv[1:]]
        first, second = lab.start(command, env={"OMP_NUM_THREADS": "1"}, stdout=subprocess.PIPE)
        lines = first.communicate()[0].decode().splitlines()
        if first.returncode or second.wait(120):
            sys.exit("a host has failed")
    runs = [json.loads(line) for line in lines if line.startswith('["')]
    print("| what | gloo, ms | thinwire, ms | thinwire over gloo |\n|---|---|---|---|")
    for i, row in enumerate(ROWS):
        gloo, wire = ([1e3 * s[i] for name, s in runs if name == backend] for backend in BACKENDS)
        ratios = [ours / theirs for ours, theirs in zip(wire, gloo, strict=True)]
        print(f"| {row} | {spread(gloo)} | {spread(wire)} | {spread(ratios)} |")


if __name__ == "__main__":
    main()
