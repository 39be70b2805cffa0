"""Four workers for methods with few rounds: trained on the text, or only timed."""

from __future__ import annotations

from typing import NamedTuple

from thinwire._base.flat import Layer
from thinwire.cluster.gpus import GPUS
from thinwire.methods import Method
from thinwire.planner import make_workload, quick_cluster
from thinwire.planner.simulate import Scene
from thinwire.planner.timed import Load
from thinwire.report.record import Eval, Line
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Text

WORKERS, BATCH, STEPS = 4, 4, 3000

TASK = Text(depth=1)
"""One block, 59,520 parameters: a training takes half a minute."""


class Trained(NamedTuple):
    """Loss on unseen text at the end, and the bytes that a worker has sent on average."""

    loss: float
    sent: float


def train(
    method: Method,
    lr: float,
    seed: int = 0,
    steps: int = STEPS,
    workers: int = WORKERS,
    task: Text = TASK,
    optimizer: str = "adamw",
) -> Trained:
    """Learn the text; the rate rises, then falls to 0."""
    settings = TrainSettings(
        batch=BATCH,
        epochs=steps * workers * BATCH / task.num_train,
        evals=1,
        optimizer=optimizer,
        lr=lr,
        momentum=0.0,
        warmup=steps // 30,
        decay="cosine",
    )
    cluster, _ = quick_cluster(workers, 12.5e6)
    job = Job(run="", label="", name="", method=method, cluster=cluster, train=settings, seed=seed)
    lines: list[Line] = []
    end = run_virtual(job, task, lines.append)
    losses = [line.loss for line in lines if isinstance(line, Eval)]
    return Trained(losses[-1], sum(end.sent) / workers)


def scene_of(num_params: int, step_time: float, rate: float) -> Scene:
    """Four L40S on one switch, with a model that is one tensor; `rate` in bytes per second."""
    cluster, _ = quick_cluster(WORKERS, rate, memory_rate=GPUS["l40s"].memory_rate)
    layers = (Layer("all", 0, num_params, (num_params,)),)
    load = Load(layers=layers, order=(0,), forward=(1.0,), backward=(1.0,))
    return Scene.of(make_workload(params=num_params, step_time=step_time), cluster, load)
