"""A workload of advice.py or fitting.py as a job on a simulated cluster."""

from __future__ import annotations

from choosing._advice_workloads import Workload
from thinwire.cluster import Cluster, Node
from thinwire.run.experiment import Job
from thinwire.run.settings import MethodSpec, TrainSettings

STEP_TIME, LATENCY, MEMORY_RATE = 0.03, 0.002, 8e9


DISTANT_LATENCY, DISTANT_JITTER = 0.05, 0.3
"""A round trip of 100 ms, and steps that vary by 30 %."""


def cluster_for(work: Workload, exchange: int, is_distant: bool = False) -> Cluster:
    """Equal machines, on which the bytes of a full exchange take as long as so many steps."""
    nbytes = sum(x.nbytes for x in work.task.model().parameters() if x.requires_grad)
    rate = 2 * (1 - 1 / work.machines) * nbytes / (exchange * STEP_TIME)
    flops = 3 * work.task.flops_per_sample * work.batch / STEP_TIME
    alike = {"flops": flops, "memory_rate": MEMORY_RATE, "egress": rate, "ingress": rate}
    latency, jitter = (DISTANT_LATENCY, DISTANT_JITTER) if is_distant else (LATENCY, 0.0)
    nodes = tuple(Node(name=f"pc-{i}", jitter=jitter, **alike) for i in range(work.machines))
    return Cluster(name="bench", nodes=nodes, default_latency=latency)


def job_for(work: Workload, spec: str, exchange: int, seed: int, is_distant: bool = False) -> Job:
    """The training of a workload by the method that `--method` would take as `spec`."""
    train = TrainSettings(
        batch=work.batch,
        epochs=work.steps * work.machines * work.batch / work.task.num_train,
        evals=1,
        optimizer=work.optimizer,
        lr=work.lr,
        momentum=0.9 if work.optimizer == "sgd" else 0.0,
        weight_decay=work.weight_decay,
        warmup=work.steps * (work.machines if spec == "alone" else 1) // 10,
        decay="cosine",
    )
    method = MethodSpec.parse(spec).build()
    cluster = cluster_for(work, exchange, is_distant)
    return Job(run="", label="", name="", method=method, cluster=cluster, train=train, seed=seed)
