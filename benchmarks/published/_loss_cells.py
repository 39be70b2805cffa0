"""The rows, columns and trainings of time_to_loss.py, and one run of them in simulation."""

from __future__ import annotations

import functools
import random
import warnings
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import nn

from common._stored_rows import Row
from thinwire.cluster import Cluster, cluster_from_toml, load_cluster
from thinwire.cluster.trace import Trace
from thinwire.errors import NonFiniteError
from thinwire.loop.auto._suited import facts_of
from thinwire.methods import Method, build_method, load_method
from thinwire.methods._fitting import RULES, fitted, is_slow_link
from thinwire.report.record import Eval, Line
from thinwire.run._tasks.parts import with_parts
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.seeds import seed_for
from thinwire.tasks._characters import Characters

TASK = Characters()
BATCH = 16
FIXED_TIME = 0.1
"""The part of a batch's time that doesn't follow its size, as with a GPU's kernel launches."""
DDP_BATCHES = 1600
"""The length of the training whose final loss all must reach, in batches of all hosts together."""

BASELINES = ("alone", "ddp", "powersgd")
METHODS = (*BASELINES, "auto", "ashl", "adsp", "diloco", "lags", "gtopk", "odsgd", "saps")
POWERSGD_RANK = 2
PARTS = "+parts"
"""Follows the name of a method that runs with `--parts auto`."""
WITH_PARTS = tuple(name + PARTS for name in ("lags", "auto", "diloco", "saps", "gtopk", "odsgd"))

COLUMNS = ("equal", "uneven", "straggler", "eight")
UNEVEN_COLUMNS = ("uneven", "straggler")
"""The columns whose hosts differ in speed. Only they have the rows of `WITH_PARTS`."""
OPTIMIZERS = {"SGD": {"momentum": 0.9}, "AdamW": {"weight_decay": 0.01}}
REAL = (("SGD", "uneven"), ("SGD", "equal"), ("SGD", "straggler"), ("AdamW", "uneven"))
"""The columns that are also run on real processes."""

DIVERGED = 99.0
"""Stands for a loss that isn't finite, which JSON can't hold."""


class Cell(NamedTuple):
    """A place in the table."""

    optimizer: str
    column: str
    method: str

    def __str__(self) -> str:
        return "/".join(self)

    @property
    def name(self) -> str:
        """The method, as `--method` takes it."""
        return self.method.removesuffix(PARTS)

    @property
    def has_parts(self) -> bool:
        return self.method.endswith(PARTS)


class Trial(NamedTuple):
    """One whole training, whose learning rate falls to zero over `batches` of all hosts."""

    cell: Cell
    lr: float
    batches: int
    seed: int

    @property
    def ranks(self) -> int:
        return 1 if self.cell.method == "alone" else cluster_of(self.cell.column).size

    def first_model(self) -> nn.Module:
        """The model with which the simulation begins."""
        torch.manual_seed(seed_for(self.seed, "model"))
        return TASK.model()

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        name = self.cell.optimizer
        return getattr(torch.optim, name)(model.parameters(), self.lr, **OPTIMIZERS[name])


def all_cells() -> list[Cell]:
    """Those that are also run for real come first."""
    others = [(name, column) for column in COLUMNS for name in OPTIMIZERS]
    cells = []
    for optimizer, column in dict.fromkeys([*REAL, *others]):
        methods = (*METHODS, *WITH_PARTS) if column in UNEVEN_COLUMNS else METHODS
        cells += [Cell(optimizer, column, method) for method in methods]
    return cells


def relative_time(size: float) -> float:
    """The time of a batch over that of `BATCH` samples, from the same ratio of their sizes."""
    return FIXED_TIME + (1 - FIXED_TIME) * size


@functools.cache
def cluster_of(column: str) -> Cluster:
    """A column's hosts, for simulated and real runs alike."""
    uneven = load_cluster("uneven-hosts")
    fast, second, *slow = uneven.nodes
    if column == "uneven":
        return uneven
    if column == "equal":
        return replace(uneven, nodes=tuple(replace(fast, name=f"host-{i}") for i in range(4)))
    if column == "straggler":
        speed = Trace(times=(0.0, 5.0, 15.0), values=(1.0, 0.2, 1.0), period=20.0)
        return replace(uneven, nodes=(fast, replace(second, speed=speed), *slow))
    draw = random.Random(0)
    rates = [[0.0] * 8 for _ in range(8)]
    for one in range(8):
        for other in range(one):
            rates[one][other] = rates[other][one] = fast.egress / 16 ** draw.random()
    text = f"""
        schema = 1
        name = "eight"
        latency = "{uneven.default_latency} s"
        rates = {{ unit = "B/s", matrix = {rates} }}
        [[nodes]]
        name = "host"
        count = 8
        link = "{fast.egress} B/s"
        flops = "{fast.flops} FLOP/s"
        memory_rate = "{fast.memory_rate} B/s"
    """
    return cluster_from_toml(text, column)


def method_of(trial: Trial) -> Method:
    """The method with the settings that its bare name gets in the script."""
    name = trial.cell.name
    if load_method(name) not in RULES:
        return build_method(name, {"rank": POWERSGD_RANK} if name == "powersgd" else {})
    model = trial.first_model()
    facts = facts_of(model, [trial.optimizer(model)], trial.ranks)
    # The script's timed exchange takes at least as long as the model on the slowest host's link.
    nbytes = sum(param.nbytes for param in model.parameters())
    seconds = nbytes / min(node.egress for node in cluster_of(trial.cell.column).nodes)
    steps = trial.batches // trial.ranks
    facts = replace(facts, steps=steps, slow_link=is_slow_link(seconds, nbytes))
    return fitted(load_method(name), facts)


def with_fixed_time(job: Job) -> Job:
    """The job on hosts that take `relative_time` for their batches.

    The simulator's time is proportional to a batch's size. A host's size never changes there, so
    another speed for each host gives the same times as the real runs' sleeps.
    """
    nodes = []
    for node, share in zip(job.cluster.nodes, job.shares, strict=True):
        size = share / BATCH
        nodes.append(replace(node, flops=node.flops * size / relative_time(size)))
    return replace(job, cluster=replace(job.cluster, nodes=tuple(nodes)))


def simulate(trial: Trial) -> Row:
    """A trial's seconds and final held-out loss, as a task on the simulated cluster."""
    optimizer, column, _ = trial.cell
    name = trial.cell.name
    train = TrainSettings(
        batch=BATCH,
        epochs=trial.batches * BATCH / TASK.num_train,
        evals=1,
        optimizer=optimizer.lower(),
        lr=trial.lr,
        decay="cosine",
        **{"momentum": 0.0} | OPTIMIZERS[optimizer],
    )
    job = Job(
        run=name,
        label=name,
        name=name,
        method=method_of(trial),
        cluster=cluster_of(column),
        train=train,
        seed=trial.seed,
    )
    if trial.cell.has_parts:
        job = with_fixed_time(resolve_auto(with_parts(job, "auto"), TASK))
    else:
        job = resolve_auto(job, TASK)
    lines: list[Line] = []
    try:
        with warnings.catch_warnings(action="ignore"):
            end = run_virtual(job, TASK, lines.append)
    except NonFiniteError:
        return {"seconds": 0.0, "loss": DIVERGED}
    loss = [line.loss for line in lines if isinstance(line, Eval)][-1]
    return {
        "seconds": round(end.time, 2),
        "loss": round(min(DIVERGED, loss), 5),
        "steps": list(end.own_steps),
        "samples": [n * share for n, share in zip(end.own_steps, job.shares, strict=True)],
        "method": repr(job.method),
    }
