"""Samples a second of `ashl` over DDP's, in an own loop and in a Trainer, on two unequal hosts.

    sudo python benchmarks/published/ashl_script.py [--repeats 2] [--steps 120] [--rate 1gbit]

Two hosts of `netns.py` train a small CNN on scikit-learn's digits. Host 1 sleeps twice a step's
time in each forward pass, so it is three times as slow, and 2 is the best possible ratio. DDP and
`ashl` take turns and train on equally many samples. The time runs from the first step until both
hosts hold the last model, so it includes ASHL's profiling and its first round of equal steps.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import thinwire as tw
from common._spread import spread
from common.netns import Lab
from thinwire.methods import ASHL
from thinwire.report import read_record

BATCH, LR, SLOWER = 64, 0.05, 3
FINE_FROM = 1.2
"""About half of the first loss, so that so short a training has both stages."""
SCRIPTS = ("own loop", "Trainer")


class Network(nn.Module):
    """Sleeps `delay` seconds in each training pass, and notes when the first began."""

    def __init__(self, delay: float = 0.0):
        super().__init__()
        torch.manual_seed(0)
        self.delay, self.began = delay, 0.0
        self.layers = nn.Sequential(
            nn.Conv2d(1, 64, 3, padding=1), nn.GroupNorm(8, 64), nn.ReLU(),
            nn.Conv2d(64, 128, 3, padding=1), nn.GroupNorm(8, 128), nn.ReLU(),
            nn.AvgPool2d(4), nn.Flatten(), nn.Linear(512, 10),
        )  # fmt: skip

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            self.began = self.began or time.perf_counter()
            time.sleep(self.delay)
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


def step_time(x: torch.Tensor, y: torch.Tensor) -> float:
    model, times = Network(), []
    for _ in range(20):
        began = time.perf_counter()
        model(x[:BATCH], y[:BATCH])["loss"].backward()
        times.append(time.perf_counter() - began)
    return median(times)


def own_loop(model: Network, way: str, steps: int, x: Any, y: Any, folder: str) -> None:
    optimizer, draw = torch.optim.SGD(model.parameters(), LR), torch.Generator()
    draw.manual_seed(tw.rank())
    dist.init_process_group("gloo")
    if way == "ddp":
        net, rounds = nn.parallel.DistributedDataParallel(model), [range(steps)]
    else:
        net, rounds = model, tw.rounds(steps)
        tw.distribute(model, optimizer, method=ASHL(threshold=FINE_FROM), record=folder)
    for own_steps in rounds:
        for _ in own_steps:
            rows = torch.randint(len(x), (BATCH,), generator=draw)
            optimizer.zero_grad()
            net(x[rows], y[rows])["loss"].backward()
            optimizer.step()
    tw.finish()


def trainer(model: Network, way: str, steps: int, x: Any, y: Any, folder: str) -> None:
    from transformers import Trainer, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    arguments = TrainingArguments(
        folder, use_cpu=True, max_steps=steps, per_device_train_batch_size=BATCH,
        lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no", disable_tqdm=True,
        dataloader_drop_last=True, ddp_find_unused_parameters=False,
    )  # fmt: skip
    settings = {"method": ASHL(threshold=FINE_FROM), "record": folder}
    Trainer(
        model, arguments, optimizers=(torch.optim.SGD(model.parameters(), LR), None),
        train_dataset=[{"x": a, "labels": b} for a, b in zip(x, y, strict=True)],
        callbacks=[ThinwireCallback(**settings)] if way == "ashl" else [],
    ).train()  # fmt: skip


def run(number: int, script: str, way: str, steps: int, delay: float, x: Any, y: Any) -> None:
    """One training, in a process of its own, so that each has a fresh process group."""
    os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + number)
    model, found = Network(delay), [None, None]
    with tempfile.TemporaryDirectory() as folder:
        with contextlib.redirect_stdout(io.StringIO()):
            (own_loop if script == "own loop" else trainer)(model, way, steps, x, y, folder)
        dist.barrier()
        rate = 2 * steps * BATCH / (time.perf_counter() - model.began)
        dist.all_gather_object(found, [p.tolist() for p in model.parameters()])
        if tw.rank():
            return
        result = {"script": script, "way": way, "rate": rate, "alike": found[0] == found[1]}
        with torch.no_grad():
            result["loss"] = model.eval()(x, y)["loss"].item()
        if way == "ashl":
            (record,) = read_record(folder).runs
            fine = [line.time for line in record.values if line.values.get("fine_stage")]
            result["fine"] = 1 - min(fine, default=record.time) / record.time
        print(json.dumps(result), flush=True)


def host(repeats: int, steps: int) -> None:
    from sklearn.datasets import load_digits
    from transformers import Trainer  # noqa: F401  (imported once, before the forks)

    torch.set_num_threads(1)
    digits: Any = load_digits()
    x, y = torch.tensor(digits.images).float().unsqueeze(1) / 16, torch.tensor(digits.target)
    context = multiprocessing.get_context("fork")
    with context.Pool(1) as pool:  # autograd must not have run in a process that forks
        delay = (SLOWER - 1) * pool.apply(step_time, (x, y)) * tw.rank()
    runs = [(script, way) for script in SCRIPTS for way in ["ddp", "ashl"] * repeats]
    for number, each in enumerate(runs):
        child = context.Process(target=run, args=(number, *each, steps, delay, x, y))
        child.start()
        child.join()
        if child.exitcode:
            sys.exit(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--steps", type=int, default=120, help="of a host of average speed")
    parser.add_argument("--rate", default="1gbit", help="of each host's link")
    parser.add_argument("--host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        return host(options.repeats, options.steps)
    env = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    with Lab(2, options.rate) as lab:
        command = [sys.executable, __file__, "--host", *sys.argv[1:]]
        first, second = lab.start(command, env=env, stdout=subprocess.PIPE)
        lines = first.communicate()[0].decode().splitlines()
        if first.returncode or second.wait(120):
            sys.exit("a host has failed")
    found = [json.loads(line) for line in lines if line.startswith('{"script"')]
    print(
        "| script | DDP, samples/s | `ashl` over DDP | fine stage, share of the time "
        "| last loss, DDP | last loss, `ashl` | one model |\n" + "|---" * 7 + "|"
    )
    for script in SCRIPTS:
        ddp, ashl = (
            [each for each in found if (each["script"], each["way"]) == (script, way)]
            for way in ("ddp", "ashl")
        )
        columns = (
            [each["rate"] for each in ddp],
            [ours["rate"] / theirs["rate"] for ours, theirs in zip(ashl, ddp, strict=True)],
            [each["fine"] for each in ashl],
            [each["loss"] for each in ddp],
            [each["loss"] for each in ashl],
        )
        alike = "yes" if all(each["alike"] for each in ashl) else "no"
        print(f"| {script} | {' | '.join(map(spread, columns))} | {alike} |")


if __name__ == "__main__":
    main()
