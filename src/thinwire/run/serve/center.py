"""One shard of the model, as a method's rule sees it."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from thinwire.errors import InputError
from thinwire.methods import ASGD, SSP
from thinwire.planner.kinds import Kind, kind_of
from thinwire.run.serve.job import NO_BUFFERS, AbstractSetup
from thinwire.wire.base import Work


class ShardCenter:
    """A `thinwire.methods.serving.Center` on a slice of the parameters.

    Attributes:
        params: the slice, in memory of its own.
        buffers: the model's, flat; empty on all shards but 0.
        samples: that the commits in the model were computed from.
        logged: the rule's latest numbers for the record.
        note: prints a line of the rule's, and puts it into the record.
        rates: of the commit that is being applied.
        fused: whether `apply` writes the new parameters over the gradient. `params` is then
            replaced and never written, so a reply needs no copy. It takes plain SGD and a rule that
            applies each commit before anything else.
    """

    def __init__(self, setup: AbstractSetup, shard: int, num_shards: int):
        self._setup, plan = setup, setup.plan
        if num_shards > 1 and not setup.method.shardable:
            raise InputError(f"--method {setup.job.method} can't be sharded; drop --shards")
        if num_shards > 1 and (name := plan.optimizer.name) in ("lars", "lamb", "muon"):
            raise InputError(f"the optimizer {name} needs whole layers; drop --shards")
        first = setup.params[setup.part(shard, num_shards)]
        memory = torch.from_numpy(np.empty(first.nbytes, np.uint8))  # numpy asks for huge pages
        self.params = memory.view(first.dtype).copy_(first)
        self.buffers = NO_BUFFERS if shard else setup.buffers()
        self.samples = 0
        self.logged: dict[str, float] = {}
        self.note: Callable[[str], None] = lambda text: None
        self.rates: Sequence[float] = ()
        self._optimizer = setup.optimizer(self.params)
        groups = self._optimizer.param_groups
        self._leaves = [p for group in groups for p in group["params"] if p.requires_grad]
        plain = isinstance(self._optimizer, torch.optim.SGD) and not any(
            groups[0][key] for key in ("momentum", "weight_decay", "maximize")
        )
        self.fused = plain and bool(setup.job.train) and type(setup.method) in (ASGD, SSP)

    def apply(self, direction: torch.Tensor) -> None:
        """See `Center`."""
        self._setup.schedule(self._optimizer, self.samples, self.rates)
        if self.fused:
            lr = self._optimizer.param_groups[0]["lr"]
            self.params = torch.add(self.params, direction, alpha=-lr, out=direction)
            return
        for leaf in self._leaves:
            leaf.grad = direction[leaf.storage_offset() :][: leaf.numel()].view_as(leaf)
        self._optimizer.step()
        for leaf in self._leaves:
            leaf.grad = None

    def kind(self) -> Kind:
        """What `auto` needs to know of the model and the optimizer."""
        kind = kind_of(self._setup.flat.model, [self._optimizer], self._setup.params.numel())
        return kind._replace(optimizer=self._setup.plan.optimizer.name)

    def now(self) -> float:
        """See `Center`."""
        return time.monotonic()

    def spend(self, work: Work) -> None:
        """See `Center`."""

    def log(self, **values: float) -> None:
        """See `Center`."""
        self.logged.update({name: float(value) for name, value in values.items()})

    def state_dict(self) -> dict[str, Any]:
        """What a restart needs; tensors are not copied."""
        return {
            "params": self.params,
            "buffers": self.buffers,
            "optimizer": self._optimizer.state_dict(),
            "samples": self.samples,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self.params.copy_(state["params"])
        self.buffers.copy_(state["buffers"])
        self._optimizer.load_state_dict(state["optimizer"])
        self.samples = state["samples"]
