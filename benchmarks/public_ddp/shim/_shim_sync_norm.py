"""Lets torch's SyncBatchNorm run on the CPU, with its own code and its own collectives.

torch has five of its kernels only for GPUs. Here they are tensor operations.
"""

from __future__ import annotations

from types import ModuleType, SimpleNamespace
from typing import Any


def _by_channel(tensor: Any) -> Any:
    return tensor.transpose(0, 1).flatten(1)


def _stats(inputs: Any, eps: float) -> tuple[Any, Any]:
    rows = _by_channel(inputs)
    return rows.mean(1), (rows.var(1, correction=0) + eps).rsqrt()


def _gather_stats(_: Any, means: Any, invstds: Any, *rest: Any) -> tuple[Any, Any]:
    running_mean, running_var, momentum, eps, counts = rest
    total = counts.sum()
    mean = counts @ means / total
    variance = counts @ (invstds**-2 - eps + (means - mean) ** 2) / total
    if running_mean is not None:
        # Like torch's kernel, this leaves the buffers' version counters alone.
        running_mean.data.lerp_(mean, momentum)
        running_var.data.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def _normalize(inputs: Any, weight: Any, bias: Any, mean: Any, invstd: Any, _: float) -> Any:
    # autograd forbids an activation in place on a view.
    return ((inputs.movedim(1, -1) - mean) * invstd * weight + bias).movedim(-1, 1).clone()


def _backward_sums(grads: Any, inputs: Any, mean: Any, invstd: Any, *_: Any) -> tuple[Any, ...]:
    rows = _by_channel(grads)
    products = (rows * (_by_channel(inputs) - mean[:, None])).sum(1)
    return rows.sum(1), products, products * invstd, rows.sum(1)


def _backward(grads: Any, inputs: Any, mean: Any, invstd: Any, *rest: Any) -> Any:
    weight, sums, products, counts = rest
    common = (sums + (inputs.movedim(1, -1) - mean) * invstd**2 * products) / counts.sum()
    return ((grads.movedim(1, -1) - common) * invstd * weight).movedim(-1, 1)


def allow_sync_norm(torch: Any) -> None:
    torch.batch_norm_stats = _stats
    torch.batch_norm_gather_stats_with_counts = _gather_stats
    torch.batch_norm_elemt = _normalize
    torch.batch_norm_backward_reduce = _backward_sums
    torch.batch_norm_backward_elemt = _backward
    # DDP and the layer refuse the CPU. The layer accepts a vendor's device of any name.
    torch.nn.parallel.DistributedDataParallel._passing_sync_batchnorm_handle = lambda *_: None
    view: Any = ModuleType("torch")
    view.__getattr__ = lambda name: getattr(torch, name)
    view._C = SimpleNamespace(_get_privateuse1_backend_name=lambda: "cpu")
    torch.nn.modules.batchnorm.torch = view
