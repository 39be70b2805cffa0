"""What a run will take, by its method's own program on the virtual cluster, before it begins."""

from __future__ import annotations

import time

from thinwire.models import LayerTimes
from thinwire.planner.machines import delivered
from thinwire.planner.simulate import Scene, simulate_until
from thinwire.planner.timed import load_of_table, measured_paces, paces_of
from thinwire.planner.workload import table_of_task, times_are_of
from thinwire.run.experiment import Job
from thinwire.tasks import Task

PATIENCE = 30.0
"""Seconds for a prediction: the other ranks are waiting meanwhile."""


def foresee(
    job: Job, task: Task, patience: float = PATIENCE, times: LayerTimes | None = None
) -> dict[str, float]:
    """The step of a run: `step_time` in seconds, `computing` for rank 0's forward and backward,
    `bytes_per_step` sent per worker, `waiting` as a share of the workers' time, 0..1.

    Evaluations, loading data and starting up are left out.

    Args:
        job: the run.
        task: its task; its training data are looked at for their shape.
        patience: seconds after which it is given up.
        times: measured beside the cluster's file; taken where they are of the task's model.

    Returns:
        Empty where it would take longer than that.
    """
    plan = job.plan(task.num_train)
    load = load_of_table(table_of_task(task))
    names = [node.name for node in job.cluster.nodes]
    if times is not None and times_are_of(times, [layer.numel for layer in load.layers], names):
        paces = measured_paces(load, times, names, job.train.batch)
    else:
        work = 3.0 * task.flops_per_sample * job.train.batch
        paces = paces_of(load, [work / (node.flops * node.devices) for node in job.cluster.nodes])
    scene = Scene(
        cluster=delivered(job.cluster),
        load=load,
        paces=tuple(paces),
        batch=job.train.batch,
        shares=plan.shares,
        seed=job.seed,
    )
    found = simulate_until(scene, job.method, until=time.monotonic() + patience)
    if found is None:
        return {}
    return {
        "step_time": found.step_time,
        "computing": found.computing[0],
        "bytes_per_step": found.bytes_per_step,
        "waiting": found.waiting or 0.0,
    }
