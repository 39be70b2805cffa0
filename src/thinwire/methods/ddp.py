"""What PyTorch's DistributedDataParallel does: the baseline of all others."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch

from thinwire._base.flat import Layer
from thinwire.compress.rounding import Half
from thinwire.errors import InputError, check_choices
from thinwire.methods.base import Look, Method, Paper, Traits, Tuned, Wishes, repr_without_defaults
from thinwire.methods.sending import Program, all_reduce_layers
from thinwire.methods.wfbp import WFBP
from thinwire.schedule import DDP_FIRST, DDP_LIMIT, Groups, buckets
from thinwire.worker import Worker

_AT_ONCE = 2
"""Buckets under way, as with gloo. All at once would share the link, and so all end late."""


@dataclass(frozen=True, kw_only=True)
class DDP(Method):
    """S-SGD as PyTorch's DistributedDataParallel has it: gradients leave in buckets while the
    backward pass goes on.

    Exact: the same as one process with the union of the batches. Traffic per worker and step:
    2·m·(P−1)/P values. No staleness. Waits for the slowest worker.

    Update rule: `x ← x − lr · Σ_r w_r · g_r(x)`, w_r the worker's share of the global batch; the
    sum of each bucket begins when its last gradient is complete.

    Args:
        bucket_bytes: of a bucket, at least 1; the first one is smaller, as in PyTorch.
        compress: "bf16" or "fp16" sends the gradients in 16 bits, which halves the traffic. Sums
            are formed in float32. "fp16" is scaled, so it can't overflow.

    Example:
        >>> DDP(bucket_bytes=2**20).exact
        True
    """

    bucket_bytes: int = DDP_LIMIT
    compress: Half = "none"

    paper: ClassVar[Paper | None] = Paper(
        authors="Li, Zhao, Varma, Salpekar, Noordhuis, Li, Paszke, Smith, Vaughan, Damania and "
        "Chintala",
        title="PyTorch Distributed: Experiences on Accelerating Data Parallel Training",
        venue="VLDB",
        year=2020,
        url="https://arxiv.org/abs/2006.15704",
    )
    traits: ClassVar[Traits] = WFBP.traits

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    def __post_init__(self) -> None:
        if self.bucket_bytes < 1:
            raise InputError(f"bucket_bytes = {self.bucket_bytes}: at least 1 is needed")
        check_choices(self)

    def __repr__(self) -> str:
        return repr_without_defaults(self, "compress")

    @classmethod
    def looks(cls, wishes: Wishes) -> Sequence[Look]:
        """See `Method`."""
        return (Look(baseline=True, varied=True),)

    @property
    def exact(self) -> bool:
        """See `Method`."""
        return True

    @property
    def form(self) -> str:
        """See `Method`."""
        return "ddp" if self.compress == "none" else ""

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        _Buckets(
            groups="buckets",
            bucket_bytes=self.bucket_bytes,
            at_once=_AT_ONCE,
            compress=self.compress,
        ).worker(w)


@dataclass(frozen=True, kw_only=True)
class _Buckets(WFBP):
    """With a first one that leaves early."""

    compress: Half = "none"

    def message_of(self, layers: Sequence[Layer], parts: Sequence[torch.Tensor]) -> Program:
        """See `WFBP`."""
        return all_reduce_layers(layers, parts, compress=self.compress)

    def buckets_of(self, w: Worker, order: Sequence[int]) -> Groups:
        """See `WFBP`."""
        nbytes = [w.layers[tensor].numel * w.params.itemsize for tensor in order]
        return buckets(order, nbytes, self.bucket_bytes, min(DDP_FIRST, self.bucket_bytes))
