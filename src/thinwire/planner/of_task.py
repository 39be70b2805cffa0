"""A task's own model as what is planned: its operations, and its tensors in their order."""

from __future__ import annotations

from typing import TYPE_CHECKING

from thinwire.errors import InputError
from thinwire.planner.workload import Workload

if TYPE_CHECKING:
    from torch import nn

    from thinwire.models import ModelTable
    from thinwire.planner.timed import Load
    from thinwire.tasks import Task

__all__ = ["load_of_task", "model_of", "workload_of_task"]


def model_of(task: str) -> str:
    """What the own model of a task of that name is called, in plans and in measurements."""
    return f"model of {task}"


def workload_of_task(task: Task, name: str, batch: int, step_time: float | None = None) -> Workload:
    """The workload of training the task's model.

    Args:
        task: its training data are looked at for their shape and number.
        name: what to call it.
        batch: samples per worker and step, 1 or more.
        step_time: seconds of one step on the fastest node, measured; None: from operations.

    Raises:
        InputError: a batch below 1, a model without operations and no step time.
    """
    model = _model_of(task)
    table = _table_of(task, model)
    return Workload(
        name=model_of(name),
        num_params=sum(p.numel() for p in model.parameters() if p.requires_grad),
        batch=batch,
        flops=3.0 * task.flops_per_sample,
        step_times=() if step_time is None else (step_time,),
        samples_per_epoch=task.num_train,
        layers=() if table is None else table.layers,
    )


def load_of_task(task: Task) -> Load:
    """The tensors of the task's model; where it cannot be described, operations go by parameters.

    Args:
        task: its first training sample is looked at for its shape.
    """
    from thinwire._base.flat import Flat
    from thinwire.planner.timed import Load, load_of_table

    model = _model_of(task)
    table = _table_of(task, model)
    if table is not None:
        return load_of_table(table)
    flat = Flat(model)
    shares = tuple(layer.numel / flat.params_P.numel() for layer in flat.layers)
    order = tuple(reversed(range(len(shares))))
    return Load(layers=flat.layers, order=order, forward=shares, backward=shares)


def _model_of(task: Task) -> nn.Module:
    import torch

    with torch.random.fork_rng(devices=[]):
        return task.model()


def _table_of(task: Task, model: nn.Module) -> ModelTable | None:
    """Of one sample; None where the model cannot be described."""
    from thinwire.models import describe

    try:
        return describe(model, batch=1, inputs=task.train_data()[0][:1])
    except InputError:
        return None
