"""How much there is to do, and with which steps: alike on all workers."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeAlias

import torch
from torch import nn

from thinwire._base.flat import Layer
from thinwire.errors import InputError
from thinwire.optim import LAMB, LARS, FlatMuon, FlatSGD

if TYPE_CHECKING:
    from thinwire.cluster import Cluster


@dataclass(frozen=True, kw_only=True)
class Optimizer:
    """The step that `apply` takes; each replica has its own state.

    Args:
        name: "sgd" (with momentum), "adam", "adamw" or "muon"; for large batches "lars" or "lamb",
            see `thinwire.optim`.
        lr: learning rate, above 0.
        momentum: of sgd and lars, 0..1.
        weight_decay: at least 0.
        warmup: the first updates, over which the learning rate rises linearly to `lr`.
        decay: how the rate falls over the run: "none", "linear" (to zero) or "cosine" (half a
            period of it, to zero; Loshchilov & Hutter 2017 without restarts).
    """

    name: str = "sgd"
    lr: float = 0.1
    momentum: float = 0.0
    weight_decay: float = 0.0
    warmup: int = 0
    decay: Literal["none", "linear", "cosine"] = "none"

    def __post_init__(self) -> None:
        if self.name not in _OPTIMIZERS:
            raise InputError(f"optimizer = {self.name!r}; valid: {', '.join(_OPTIMIZERS)}")
        if not (self.lr > 0 and math.isfinite(self.lr)):
            raise InputError(f"lr = {self.lr}: a finite number above 0 is needed")
        if not 0 <= self.momentum < 1:
            raise InputError(f"momentum = {self.momentum}: 0 <= momentum < 1 is needed")
        if self.momentum and self.name not in ("sgd", "lars"):
            raise InputError(f"momentum = {self.momentum} has no effect with {self.name}")
        if not self.weight_decay >= 0:
            raise InputError(f"weight_decay = {self.weight_decay}: at least 0 is needed")
        if self.warmup < 0:
            raise InputError(f"warmup = {self.warmup}: a number of updates, at least 0")
        if self.decay not in ("none", "linear", "cosine"):
            raise InputError(f"decay = {self.decay!r}; valid: none, linear, cosine")

    def rate(self, updates: int, progress: float) -> float:
        """The learning rate of an update.

        Args:
            updates: before it.
            progress: the part of the run that is done, 0..1.

        >>> Optimizer(lr=0.4, warmup=4, decay="linear").rate(updates=1, progress=0.25)
        0.15000000000000002
        """
        rate = self.lr
        if updates < self.warmup:
            rate *= (updates + 1) / self.warmup
        if self.decay == "linear":
            rate *= 1 - progress
        elif self.decay == "cosine":
            rate *= (1 + math.cos(math.pi * progress)) / 2
        return rate

    def build(
        self, params_P: nn.Parameter, layers: Sequence[Layer] | None = None
    ) -> torch.optim.Optimizer:
        """The torch optimizer for one flat parameter.

        Args:
            params_P: all parameters.
            layers: where each tensor lies in it; None: it is one tensor.
        """
        if self.name not in _OPTIMIZERS:
            raise InputError(f"{self.name} is the loop's own optimizer: it can't be rebuilt")
        return _OPTIMIZERS[self.name](self, params_P, layers)

    @staticmethod
    def of(optimizer: torch.optim.Optimizer) -> Optimizer:
        """What is set of somebody's own, of any kind; rates as they are now."""
        group, kind = optimizer.param_groups[0], type(optimizer).__name__.lower()
        found = object.__new__(Optimizer)  # its checks are for what is to be built
        for key, value in vars(Optimizer()).items():
            object.__setattr__(found, key, value)
        object.__setattr__(found, "name", kind)
        for key in ("lr", "momentum", "weight_decay"):
            object.__setattr__(found, key, float(group.get(key) or 0.0))
        return found


_Build: TypeAlias = Callable[
    [Optimizer, nn.Parameter, Sequence[Layer] | None], torch.optim.Optimizer
]

_OPTIMIZERS: dict[str, _Build] = {
    "sgd": lambda o, p, _: FlatSGD([p], lr=o.lr, momentum=o.momentum, weight_decay=o.weight_decay),
    "adam": lambda o, p, _: torch.optim.Adam([p], lr=o.lr, weight_decay=o.weight_decay),
    "adamw": lambda o, p, _: torch.optim.AdamW([p], lr=o.lr, weight_decay=o.weight_decay),
    "lars": lambda o, p, layers: LARS(
        [p], lr=o.lr, momentum=o.momentum, weight_decay=o.weight_decay, layers=layers
    ),
    "lamb": lambda o, p, layers: LAMB([p], lr=o.lr, weight_decay=o.weight_decay, layers=layers),
    "muon": lambda o, p, layers: FlatMuon([p], o.lr, o.weight_decay, layers),
}


@dataclass(frozen=True, kw_only=True)
class Plan:
    """How much there is to do, alike on all ranks.

    Args:
        shares: samples of one step, by worker; their sum is the global batch.
        steps: steps of a worker that keeps pace with all others; `math.inf` in somebody's own loop,
            whose length is known at its end.
        speeds: relative speeds of the workers, the fastest 1.
        rates: bytes per second from worker to worker, `rates[src][dst]`, by the cluster's
            description; None where nobody knows them.
        sites: a number for the site of each worker; None where no sites are known.
        optimizer: what `apply` does.
        seed: of the run.
        eval_every: evaluate after this many steps.
        evaluate_at: "batch": rank 0's model, whenever due at the start of a step; "call": only
            where the method calls `evaluate`, for methods whose replicas differ in between.
        log_every: log the training loss every so many steps.
        data_sizes: samples that each rank of a script has of its own; None if equal or unknown.
    """

    shares: tuple[int, ...]
    steps: int  # or math.inf, which annotations leave out for the sake of all who count by it
    speeds: tuple[float, ...]
    rates: tuple[tuple[float, ...], ...] | None = None
    sites: tuple[int, ...] | None = None
    optimizer: Optimizer = field(default_factory=Optimizer)
    seed: int = 0
    eval_every: int = 10
    evaluate_at: str = "batch"
    log_every: int = 1
    data_sizes: tuple[int, ...] | None = None

    @functools.cached_property
    def global_batch(self) -> int:
        """Samples of one step over all workers."""
        return sum(self.shares)

    @property
    def samples(self) -> int:
        """Samples of the whole run over all workers."""
        return self.steps * self.global_batch


def sites_of(cluster: Cluster, placement: Sequence[int]) -> tuple[int, ...] | None:
    """`Plan.sites` of workers on these nodes; a node at no site is a site of its own."""
    names = [cluster.nodes[i].site or cluster.nodes[i].name for i in placement]
    return tuple(map(names.index, names)) if cluster.sites else None


@dataclass(frozen=True, slots=True)
class Batch:
    """One worker's part of one step.

    Args:
        index_B: which training samples.
        x: inputs.
        y: targets.
        weight: this part's share of the global batch, so that the weighted sum of the workers'
            mean gradients is the gradient of the whole batch.
    """

    index_B: torch.Tensor
    x: torch.Tensor
    y: torch.Tensor
    weight: float

    @property
    def size(self) -> int:
        """Number of samples."""
        return len(self.index_B)
