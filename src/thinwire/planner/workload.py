"""What is trained, and how long each machine computes for a step.

Training costs three forward passes; with frozen layers, what is counted of both passes.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from thinwire.cluster import Cluster, Node, Trace
from thinwire.errors import InputError, nearest
from thinwire.models import PUBLISHED, LayerRow, ModelTable, TensorRow, describe, published_table
from thinwire.models.table import Storage, check_count, make_layers
from thinwire.models.times import LayerTimes, layers_beside, load_layer_times

if TYPE_CHECKING:
    from torch import nn

    from thinwire.tasks import Task

OPTIMIZERS = {
    "adamw": 2.0,
    "adam": 2.0,
    "adamw8bit": 0.5,
    "adafactor": 0.0,
    "muon": 1.0,
    "sgd": 1.0,
}
"""Their state, in copies of the trained weights. SGD has momentum."""

_MEAN_OVER = 3600.0

Extra = tuple[float, float]
"""Seconds of a forward and of a backward pass."""


@dataclass(frozen=True, kw_only=True)
class Model:
    """What a plan needs to know of a model.

    Args:
        name: as in `MODELS`, or as it was asked for.
        num_params: trainable parameters.
        macs: multiply-accumulates of one forward pass of one sample.
        sample: what one sample is.
        source: how the figures were obtained.
        table: of its layers; None: the shipped one.
    """

    name: str
    num_params: int
    macs: int
    sample: str
    source: str
    table: ModelTable | None = None

    @property
    def flops(self) -> float:
        """Floating-point operations to train on one sample: forward and backward."""
        table = self.table
        if table is not None and any(r.forward_flops and _frozen(r) for r in table.layers):
            return (table.forward_flops + table.backward_flops) / table.batch
        return 6.0 * self.macs

    @property
    def layers(self) -> tuple[LayerRow, ...]:
        """Its layers, with what they do and keep for one sample."""
        return self.table_at(1).layers

    def table_at(self, batch: int) -> ModelTable:
        """Its table for so many samples."""
        return (self.table or published_table(self.name)).at_batch(batch)


def _frozen(row: LayerRow) -> bool:
    """Whether its backward pass leaves out the gradient of its weights."""
    return not row.num_params and row.backward_flops <= row.forward_flops


MODELS = {
    name: Model(name=name, num_params=t.num_params, macs=t.macs, sample=t.sample, source=t.source)
    for name, t in PUBLISHED.items()
}


def find_model(name: str | nn.Module, sequence: int | None = None) -> Model:
    """The model of any name or module that `thinwire.models.describe` takes.

    Args:
        name: built-in names need no torch; their capitals and underscores don't matter.
        sequence: tokens of a sample; None: the model's usual number.

    Raises:
        InputError: no such model, naming the nearest; or one that cannot be described.

    >>> find_model("ResNet50").num_params
    25557032
    """
    found = MODELS.get(name.strip().lower().replace("_", "-")) if isinstance(name, str) else None
    if found is not None and sequence is None:
        return found
    try:
        table = describe(name, sequence=sequence)
    except InputError as error:
        raise InputError(f"{error}. For any other model give params and step_time") from error
    return Model(name=table.name, num_params=table.num_params, macs=table.macs,
                 sample=table.sample, source=table.source, table=table)  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class Workload:
    """One training job.

    Args:
        name: for the reader.
        num_params: trainable parameters, 1 or more.
        batch: samples per worker and step, 1 or more.
        flops: operations to train on one sample; 0 where only step times are known.
        step_times: measured seconds of a batch's forward and backward pass, which win over `flops`:
            one value for the fastest node (the others follow from their rates), or one per node.
        samples_per_epoch: for the time of an epoch.
        layers: of the model, for one sample; empty: it is taken for a single one.
        table: the whole description of one sample; None: only the model's size is known.
        optimizer: a key of `OPTIMIZERS`.
        steps: of each machine in the whole training; None: unknown.
        precision: "bf16" or "fp16" keep activations and frozen weights in 16 bits; "fp32" leaves
            them as the model has them.
    """

    name: str
    num_params: int
    batch: int
    flops: float = 0.0
    step_times: tuple[float, ...] = ()
    samples_per_epoch: int | None = None
    layers: tuple[LayerRow, ...] = ()
    table: ModelTable | None = dataclasses.field(default=None, repr=False)
    optimizer: str = "adamw"
    steps: int | None = None
    precision: str = "fp32"

    def __post_init__(self) -> None:
        check_count("params", self.num_params)
        check_count("batch", self.batch)
        for key in ("samples_per_epoch", "steps"):
            if getattr(self, key) is not None:
                check_count(key, getattr(self, key))
        for key, valid in (("optimizer", OPTIMIZERS), ("precision", ("fp32", "bf16", "fp16"))):
            if (value := getattr(self, key)) not in valid:
                raise InputError(f"{key} = {value!r}; {nearest(value, valid)}")
        for seconds in self.step_times:
            if not (math.isfinite(seconds) and seconds > 0):
                raise InputError(f"step_time = {seconds!r}; allowed: seconds above 0")
        if not self.step_times and not (math.isfinite(self.flops) and self.flops > 0):
            raise InputError(
                f"flops = {self.flops!r} and no step_time: nothing says how long a step takes; "
                "give model (from the table) or step_time (measured, for one batch)"
            )

    @property
    def described(self) -> ModelTable:
        """Its table; of a single tensor where only the size is known."""
        return self.table or _bare_table([(self.num_params,)], self.flops)

    @property
    def storage(self) -> Storage:
        """Frozen weights, precision and outputs."""
        return self.described.storage

    @property
    def nbytes(self) -> int:
        """Of the trained weights, and so of a dense exchange."""
        return self.num_params * self.storage.value_bytes


def _bare_table(shapes: Sequence[tuple[int, ...]], flops: float) -> ModelTable:
    """A model of which only the tensors are known: operations go by their sizes."""
    tensors, rows, total = [], [], sum(map(math.prod, shapes))
    left = 2 * round(flops / 3)
    for i, shape in enumerate(shapes):
        forward, order = round(flops / 3) * math.prod(shape) // total, len(shapes) - 1 - i
        tensors.append(TensorRow(name=str(i), layer=i, shape=shape, order=order, ready_flops=left))
        rows.append((str(i), forward, 2 * forward, 0))
        left -= 2 * forward
    layers = make_layers(rows, tensors)
    return ModelTable(name="", batch=1, sample="", source="", layers=layers, tensors=tuple(tensors))


def make_workload(
    model: str | nn.Module | None = None,
    *,
    params: int | None = None,
    batch: int = 32,
    step_time: float | tuple[float, ...] | None = None,
    samples_per_epoch: int | None = None,
    sequence: int | None = None,
) -> Workload:
    """A workload from a model's name, or from its parameters and a measured step time.

    Args:
        model: see `find_model`.
        params: number of parameters; not together with `model`.
        batch: samples per worker and step.
        step_time: seconds per step of one batch, measured; on the fastest node or one per node.
        samples_per_epoch: for the time of an epoch.
        sequence: tokens of a sample of `model`; None: its usual number.

    Raises:
        InputError: neither or both of `model` and `params`, or nothing to tell the time of a step.
    """
    if (model is None) == (params is None):
        given = "both" if model is not None else "neither"
        raise InputError(f"model and params: {given} given; give exactly one of them")
    if model is None and step_time is None:
        raise InputError(
            "params without step_time: the size alone does not say how long a step takes; "
            "give step_time (measured, for one batch), or model (from the table)"
        )
    known = None if model is None else find_model(model, sequence)
    table = known.table_at(1) if known else None
    return Workload(
        name=known.name if known else "model",
        num_params=known.num_params if known else params or 0,
        batch=batch,
        flops=known.flops if known else 0.0,
        step_times=(float(step_time),) if isinstance(step_time, int | float) else step_time or (),
        samples_per_epoch=samples_per_epoch,
        layers=table.layers if table and step_time is None else (),
        table=table,
    )


def model_of(task: str) -> str:
    """What the own model of a task of that name is called, in plans and in measurements."""
    return f"model of {task}"


def table_of_task(task: Task) -> ModelTable:
    """The table of a task's model for one sample; of its tensors alone if it can't be counted."""
    import torch

    with torch.random.fork_rng(devices=[]):
        model = task.model()
    try:
        return describe(model, batch=1, inputs=task.train_data()[0][:1])
    except InputError:
        shapes = [tuple(p.shape) for p in model.parameters() if p.requires_grad]
        return _bare_table(shapes, 3.0 * task.flops_per_sample)


def workload_of_task(task: Task, name: str, batch: int, step_time: float | None = None) -> Workload:
    """The workload of training a task's own model; see `make_workload`."""
    table = table_of_task(task)
    return Workload(
        name=model_of(name),
        num_params=table.num_params,
        batch=batch,
        flops=3.0 * task.flops_per_sample,
        step_times=() if step_time is None else (step_time,),
        samples_per_epoch=task.num_train,
        layers=table.layers,
        table=table,
    )


def compute_times(workload: Workload, cluster: Cluster) -> tuple[float, ...]:
    """Seconds that one step of `workload.batch` samples takes on each node, alone.

    That is the forward and the backward pass; the optimizer's step comes on top, measured or not. A
    changing speed counts by its average while an hour's work is done. Several devices in a node add
    the ring all-reduce over the node's inner link, unless the time was measured.

    Raises:
        InputError: the number of step times is neither one nor the number of nodes.
    """
    nodes, given = cluster.nodes, workload.step_times
    if len(given) == len(nodes) > 1:
        return given
    if len(given) > 1:
        raise InputError(
            f"step_time has {len(given)} values for {len(nodes)} nodes of cluster "
            f"{cluster.name!r}; allowed: one (the fastest node's), or one per node"
        )
    speeds = [node.rate * mean_of(node.speed) for node in nodes]
    if given:
        return tuple(given[0] * max(speeds) / speed for speed in speeds)
    work = workload.flops * workload.batch
    extra: dict[tuple[float, float, int], float] = {}  # by kind of node: there may be thousands
    times = []
    for node, speed in zip(nodes, speeds, strict=True):
        kind = node.flops, node.memory_rate, node.devices
        if kind not in extra:
            extra[kind] = sum(map(sum, extra_times(workload, node)))
        memory = extra[kind] * node.slowdown / mean_of(node.speed)
        times.append(work / speed + memory + _inner_time(node, workload.num_params))
    return tuple(times)


def extra_times(workload: Workload, node: Node) -> list[Extra]:
    """`memory_extra` of a step; nothing where step times were measured."""
    if workload.step_times:
        return []
    layers = workload.layers or _bare_table([(workload.num_params,)], workload.flops).layers
    return memory_extra(layers, workload.batch, node)


def memory_extra(layers: Sequence[LayerRow], samples: int, node: Node) -> list[Extra]:
    """By layer, the seconds by which memory traffic outlasts the operations, at nominal speed.

    Both passes read the weights of a layer that multiplies; gradients are written once; kept bytes
    are written and read. Layers without operations count as fused with the one before them: a
    node's effective rate, measured on whole models, already includes their time.
    """
    kept, into = [0] * len(layers), 0
    for index, layer in enumerate(layers):
        into = index if layer.forward_flops else into
        kept[into] += layer.activation_bytes
    found, each = [], samples / node.devices
    for layer, nbytes in zip(layers, kept, strict=True):
        operations, gradient = layer.forward_flops * each / node.flops, 4 * layer.num_params
        moved = nbytes * each + (gradient if layer.forward_flops else 0)
        forward = max(0.0, moved / node.memory_rate - operations)
        found.append((forward, max(0.0, (moved + gradient) / node.memory_rate - 2 * operations)))
    return found


def memory_time(node: Node, **moved: float) -> float:
    """Seconds for so many bytes of each kind of memory-bound work (`passes.KERNELS`)."""
    nbytes = sum(amount * node.passes(kind) for kind, amount in moved.items())
    return nbytes * node.slowdown / (node.memory_rate * mean_of(node.speed))


def mean_of(trace: Trace | None) -> float:
    """Average of a trace while an hour's work at its full value is done; 1 where there is none."""
    return 1.0 if trace is None else _MEAN_OVER / trace.finish(0.0, _MEAN_OVER)


def _inner_time(node: Node, num_params: int) -> float:
    if node.devices == 1 or node.inner is None:
        return 0.0
    rounds, chunk = 2 * (node.devices - 1), 4.0 * num_params / node.devices
    transfer = 0.0 if node.inner.rate is None else chunk / node.inner.rate
    return rounds * (node.inner.latency + transfer)


def measured_beside(cluster: str) -> LayerTimes | None:
    """The layer times beside a cluster's file; None of a preset, of none, or where there are none.

    Raises:
        InputError: a mistake in them.
    """
    if not Path(cluster).is_file():
        return None
    path = layers_beside(Path(cluster))
    return load_layer_times(path) if path.is_file() else None


def times_are_of(times: LayerTimes, numels: Sequence[int], nodes: Sequence[str]) -> bool:
    """Whether they are of a model with these tensors, on machines of these names."""
    known = {node.name for node in times.nodes}
    return [t.numel for t in times.tensors] == list(numels) and known.issuperset(nodes)


def with_layer_times(workload: Workload, times: LayerTimes, cluster: Cluster) -> Workload:
    """The workload with the step times that `thinwire probe` measured on every node."""
    found = []
    for node in cluster.nodes:
        own = times.of(node.name)
        seconds = (own.forward + own.backward) * workload.batch / times.batch
        found.append(seconds * node.slowdown / mean_of(node.speed))
    return dataclasses.replace(workload, step_times=tuple(found))


def cautions(times: LayerTimes, name: str, num_params: int) -> tuple[str, ...]:
    """Warnings for a model that is planned with the rates of this probe."""
    found = []
    if sum(tensor.numel for tensor in times.tensors) != num_params:
        found.append(
            f"The cluster's rates were measured with another model, {times.model}: {name} may be "
            "several times slower or faster. `thinwire probe` with --task or --model measures it."
        )
    if busy := [node.name for node in times.nodes if node.disturbed]:
        found.append(
            f"The rates of {', '.join(busy)} are of no use: other programs had the cores while "
            "they were measured. Run `thinwire probe` again when the machine is idle."
        )
    return tuple(found)
