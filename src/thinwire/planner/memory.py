"""The peak memory of a training on each machine, and what would fit where it is too much."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from thinwire._base.system.shell import quote
from thinwire.cluster import Node
from thinwire.errors import InputError
from thinwire.planner.rule import STATE_BYTES
from thinwire.planner.workload import OPTIMIZERS, Workload, find_model
from thinwire.units import format_count, format_size

HOST_BYTES = {
    "continuous": STATE_BYTES,
    "diloco": 8,
    "narrow diloco": 12,
    "narrow localsgd": 8,
    "slowmo": 8,
    "sparseloco": 8,
    "streaming": 9,
}
"""The state of methods that keep it in main memory, per trained parameter; by `state_of`."""

_ON_DEVICE = {
    **dict.fromkeys(("alone", "ddp", "ssgd", "localsgd", "postlocal", "adacomm"), 0),
    **dict.fromkeys(("wfbp", "bytescheduler"), 0),
    **dict.fromkeys(("dgc", "demo", "choco", "dcdpsgd", "odsgd"), 8),
    "lags": 12,
}
"""A method's own state in bytes per trained parameter. Others, except `HOST_BYTES`, keep 4."""

_ON_BUCKETS = ("ddp", "ssgd", "topk", "gtopk")
"""Under all other methods, DDP's buckets are freed."""

_TEMPORARY = {"topk": 7, "gtopk": 7, "oktopk": 7, "dgc": 7, "demo": 4, "qsgd": 16}
"""What it takes beside that while it compresses. Top-k takes 5, and 9 where magnitudes are tied."""


@dataclass(frozen=True, kw_only=True)
class Memory:
    """Bytes at the peak of a step.

    Args:
        weights: trained and frozen.
        gradients: of the trained ones.
        optimizer: its state.
        activations: or the temporary tensors of the optimizer or the method, where these are more.
        method: its own state on the device.
        host: its own state in main memory.
        buckets: what DistributedDataParallel adds on the device, and so every Trainer of several
            ranks, with a method that works on its buckets. A loop with `distribute` has none, so
            `device` leaves them out.
        evaluation: the ranks' mean, with the activations of a forward pass. An evaluation or a
            checkpoint inside a round of local steps holds them in the place of `activations`.
    """

    weights: float
    gradients: float
    optimizer: float
    activations: float
    method: float
    host: float
    buckets: float = 0.0
    evaluation: float = 0.0

    @property
    def device(self) -> float:
        """All that is on one device."""
        state = self.weights + self.gradients + self.optimizer + self.method
        return state + max(self.activations, self.evaluation)

    def on(self, node: Node) -> float:
        """All that counts against the node's `memory`."""
        return self.device + (self.host if node.memory and node.host_memory is None else 0)

    def fits(self, node: Node) -> bool:
        """Whether the node can hold it; an unknown memory holds anything."""
        device, host = node.memory or math.inf, node.host_memory or math.inf
        return self.on(node) <= device and self.host <= host

    def fits_ddp(self, node: Node) -> bool:
        """Whether the node can hold it with the buckets."""
        return replace(self, gradients=self.gradients + self.buckets).fits(node)

    def __str__(self) -> str:
        names = {"method": "method state", "host": "method state in main memory"}
        apart = ("buckets", "evaluation")
        parts = [(names.get(k, k), v) for k, v in vars(self).items() if v and k not in apart]
        text = ", ".join(f"{name} {format_size(size)}" for name, size in parts)
        if self.evaluation:
            text += (
                f". An evaluation inside a round holds the ranks' mean too, and takes "
                f"{format_size(self.evaluation)} in the place of the activations"
            )
        if self.buckets:
            text += (
                f". Under a Trainer or DDP, buckets add {format_size(self.buckets)}, which makes "
                f"{format_size(self.device + self.buckets)}"
            )
        return text


def state_of(method: str, settings: Mapping[str, Any]) -> str:
    """The name by which a method's memory is looked up.

    >>> state_of("localsgd", {"up": "int8"}), state_of("localsgd", {"every": 8})
    ('narrow localsgd', 'localsgd')
    """
    rounded = any(settings.get(key, "none") != "none" for key in ("up", "down"))
    return f"narrow {method}" if rounded and method in ("localsgd", "diloco") else method


def peak_memory(job: Workload, method: str = "alone", samples: int | None = None) -> Memory:
    """What one device holds with so many samples, by default a batch. Attention counts as fused."""
    table, storage, trained = job.described, job.storage, job.nbytes
    samples = job.batch if samples is None else samples
    halved = job.precision != "fp32" and not storage.half
    frozen = min(storage.frozen_bytes, 2 * storage.frozen_params if halved else math.inf)
    kept = table.activation_bytes - storage.attention_bytes
    passes = samples * (kept * (0.5 if halved else 1.0) + storage.loss_bytes)
    passes += trained / 2 if halved else 0  # autocast's copy of the trained weights
    passes -= trained if method == "alone" else 0  # the plain loop frees its gradients
    # On GPUs, torch's Adam takes the square roots of all tensors at once.
    update = trained if job.optimizer in ("adam", "adamw") else 0
    largest = storage.value_bytes * max(t.numel for t in table.tensors) if job.table else 0
    return Memory(
        weights=trained + frozen,
        gradients=trained,
        optimizer=OPTIMIZERS[job.optimizer] * trained,
        activations=max(passes, update, largest, job.num_params * _TEMPORARY.get(method, 0)),
        method=job.num_params * (0 if method in HOST_BYTES else _ON_DEVICE.get(method, 4)),
        host=job.num_params * HOST_BYTES.get(method, 0),
        buckets=trained if method in _ON_BUCKETS else 0,
        evaluation=trained + samples * storage.loss_bytes if _replicas_differ(method) else 0,
    )


def _replicas_differ(method: str) -> bool:
    """Whether an evaluation needs the ranks' mean. The methods that `plan` advises are answered
    without importing torch, which takes longer than the whole plan."""
    if method in ("alone", "accumulate", "localsgd", *_ON_BUCKETS, *HOST_BYTES):
        return method == "localsgd" or method in HOST_BYTES
    from thinwire.methods import METHODS

    return method in METHODS and not METHODS[method].traits.lockstep


def memory_by_node(
    job: Workload, nodes: Sequence[Node], method: str = "alone", batches: Sequence[int] = ()
) -> list[Memory]:
    """`peak_memory` of each node, whose devices share its batch."""
    batches = batches or [job.batch] * len(nodes)
    shares = [-(-batch // node.devices) for batch, node in zip(batches, nodes, strict=True)]
    known = {samples: peak_memory(job, method, samples) for samples in dict.fromkeys(shares)}
    return [known[samples] for samples in shares]


def able_nodes(job: Workload, nodes: Sequence[Node], method: str = "alone") -> list[int]:
    """Indices of the nodes that can hold the training."""
    return [i for i, need in enumerate(memory_by_node(job, nodes, method)) if need.fits(nodes[i])]


def shortage(job: Workload, nodes: Sequence[Node], method: str = "alone") -> str:
    """For nodes that can't hold the training: by how much, and what would fit."""
    largest = max(nodes, key=lambda node: node.memory or 0.0)
    [need], size = memory_by_node(job, [largest], method), largest.memory or 0.0
    text = f"it needs {format_size(need.device)}, and {largest.name} has {format_size(size)}."
    tried = []
    for options, lighter in _lighter(job):
        tried.append((options, lighter))
        if found := _fitting(options, lighter, nodes):
            return f"{text} What fits: {found}."
    for options, lighter in tried:
        if found := _fitting(options, lighter, [largest]):
            return f"{text} What fits on {largest.name} only: {found}."
    most = job.num_params * size / peak_memory(job, samples=0).device
    if most >= job.num_params or job.storage.frozen_params:
        return f"{text} Not even one sample fits: take a smaller model or a shorter --sequence."
    return f"{text} What fits: up to {format_count(most)} parameters, before activations."


def _fitting(options: str, job: Workload, nodes: Sequence[Node]) -> str:
    """The options with the largest batch that fits all nodes, halving it; empty if none does."""
    for batch in (job.batch >> halvings for halvings in range(job.batch.bit_length())):
        smaller = replace(job, batch=batch)
        if len(able_nodes(smaller, nodes, "ssgd")) == len(nodes):
            size = max(each.device for each in memory_by_node(smaller, nodes, "ssgd"))
            return f"{options}--batch {batch} ({format_size(size)})"
    return ""


def _lighter(job: Workload) -> Iterator[tuple[str, Workload]]:
    """The job and lighter forms of it with their options, the least change first."""
    yield "", job
    job, table = replace(job, precision="bf16"), job.described
    yield "--precision bf16 ", job
    if table.source.startswith("its ") and "+lora" not in job.name.lower():
        name, tokens = f"{job.name}+lora16", re.match(r"sequence of (\d+)", table.sample)
        with contextlib.suppress(InputError):  # it has no matrices for adapters
            lora = find_model(name, int(tokens[1]) if tokens else None)
            adapted = replace(job, num_params=lora.num_params, table=lora.table_at(1))
            yield f"--model {quote(name)} --precision bf16 ", adapted
