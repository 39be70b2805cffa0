"""One run of time_to_loss.py on real processes, each on a host of netns.py."""

from __future__ import annotations

import functools
import gc
import importlib
import json
import multiprocessing
import os
import runpy
import sys
import tempfile
import time
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch

from common._stored_rows import Row
from common.netns import Lab
from published._loss_cells import (
    BASELINES,
    BATCH,
    DIVERGED,
    POWERSGD_RANK,
    TASK,
    Cell,
    Trial,
    cluster_of,
    relative_time,
)
from thinwire.cluster.trace import Trace
from thinwire.compress._native import kernels
from thinwire.worker.batches import SampleStream

FORK = multiprocessing.get_context("fork")
SCRIPT = str(Path(__file__).with_name("_loss_script.py"))

BURST = 3100
"""Two frames. The lab's usual bucket would let a third of this small model through in no time."""
QUEUE = 0.5
"""Seconds. The usual queue has only ten frames at these rates."""
STEADY = Trace(times=(0.0,), values=(1.0,))


def import_for_ranks() -> None:
    """Import what each rank would import, so that a fork starts at once."""
    importlib.import_module("torch._dynamo")
    for module in ("cli.main", "run._unedited.rank", "loop.record._recording", "report.html"):
        importlib.import_module(f"thinwire.{module}")
    kernels()
    TASK.train_data()
    gc.freeze()


def run_real(trial: Trial, out: Path) -> Row:
    """A trial's seconds and final held-out loss. The ranks work in a new folder in `out`.

    Raises:
        RuntimeError: a rank has failed or hangs, or no lab can be built.
    """
    out.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="-".join(trial.cell) + "-", dir=out))
    torch.save(_training(trial), folder / "training.pt")
    nodes = cluster_of(trial.cell.column).nodes
    rates = {host: f"{8 * node.egress / 1000:g}kbit" for host, node in enumerate(nodes)}
    with Lab(trial.ranks, rates[0], rates, burst=BURST, queue=QUEUE) as lab:
        before = _cpu_seconds()
        ranks = [
            FORK.Process(target=_become_rank, args=(trial.cell, lab, host, folder))
            for host in range(trial.ranks)
        ]
        if not _run_all(ranks, timeout=120 + 0.3 * trial.batches):
            output = (folder / "output.txt").read_text("utf-8")
            raise RuntimeError(f"a rank has failed or hangs in {folder}:\n{output}")
        wall, own, machine = (now - then for now, then in zip(_cpu_seconds(), before, strict=True))
        sent = [lab.counters(host).sent for host in range(trial.ranks)]
    times = [json.loads(file.read_bytes()) for file in sorted(folder.glob("times-*.json"))]
    model = TASK.model()
    torch.nn.ModuleDict({"layers": model}).load_state_dict(torch.load(folder / "model.pt"))
    return {
        "seconds": round(times[0]["seconds"], 2),
        "loss": round(min(DIVERGED, TASK.evaluate(model)[1]), 5),
        "steps": [len(rank["step_ends"]) for rank in times],
        "samples": [rank["samples"] for rank in times],
        "sent": sent,
        "own_cores": round(own / wall, 2),
        "busy_cores": round(machine / wall, 2),
    }


def _training(trial: Trial) -> Row:
    """What the script reads. It has the simulation's first weights, and its batches."""
    order = SampleStream(TASK.num_train, trial.seed).take(0, trial.batches * BATCH)
    # A DistributedSampler gives the ranks the samples in turn, and a task gives them in blocks.
    order = order.view(-1, trial.ranks, BATCH).transpose(1, 2).flatten()
    flops = 3 * BATCH * TASK.flops_per_sample
    return {
        "model": trial.first_model(),
        "samples": [tensor[order] for tensor in TASK.train_data()],
        "batch": BATCH,
        "optimizer": trial.optimizer,
        "powersgd_rank": POWERSGD_RANK if trial.cell.method == "powersgd" else 0,
        "batch_ends": [
            functools.partial(batch_end, node.speed or STEADY, flops / node.rate)
            for node in cluster_of(trial.cell.column).nodes
        ],
    }


def batch_end(speed: Trace, seconds: float, start: float, num_samples: int) -> float:
    """When a batch ends on a host that takes `seconds` for `BATCH` samples at full speed."""
    return speed.finish(start, seconds * relative_time(num_samples / BATCH))


def _become_rank(cell: Cell, lab: Lab, host: int, folder: Path) -> None:
    """Be `python SCRIPT` for a baseline, and else `thinwire run --method NAME SCRIPT`."""
    lab.enter(host)
    os.chdir(folder)
    os.environ["XDG_STATE_HOME"] = str(folder / f"state-{host}")
    with open("output.txt", "ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    if cell.method in BASELINES:
        runpy.run_path(SCRIPT, run_name="__main__")
    else:
        parts = ["--parts", "auto"] if cell.has_parts else []
        sys.argv = ["thinwire", "run", "--out", "out", "--method", cell.name, *parts, SCRIPT]
        runpy.run_module("thinwire", run_name="__main__")


def _run_all(ranks: list[BaseProcess], timeout: float) -> bool:
    """Whether all have ended well in time. The first failure ends the others."""
    deadline = time.monotonic() + timeout
    for rank in ranks:
        rank.start()
    try:
        while running := [rank.sentinel for rank in ranks if rank.is_alive()]:
            if any(rank.exitcode for rank in ranks) or time.monotonic() > deadline:
                break
            wait(running, timeout=1)
        return all(rank.exitcode == 0 for rank in ranks)
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()


def _cpu_seconds() -> tuple[float, float, float]:
    """The clock, and the processor time of this process's ended children and of the machine."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    busy = sum(ticks) - ticks[3] - ticks[4]  # all but idle and iowait
    own = os.times()
    return own.elapsed, own.children_user + own.children_system, busy / os.sysconf("SC_CLK_TCK")
