"""A method's own program without gradients: what its communication alone does to the models.

Shape suffixes: N workers, P all parameters, T steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from thinwire._base.flat import Layer
from thinwire.wire.base import Comm, Work
from thinwire.wire.virtual import World
from thinwire.worker import Batch, Plan, Worker
from thinwire.worker.second_moment import Share

_STEP = Work(elapsed=1e-3)


@dataclass(frozen=True)
class Mixed:
    """One worker's run.

    Args:
        models_TP: its model before each step.
        sent: bytes that it had sent before each step.
        worker: as the program left it.
    """

    models_TP: torch.Tensor
    sent: list[int]
    worker: Worker


def mix(
    program: Callable[[Worker], None],
    world: World,
    models_NP: torch.Tensor,
    steps: int,
    seed: int = 0,
) -> list[Mixed]:
    """Run a worker's program from given models, with steps of 1 ms that change nothing.

    Args:
        program: a method's `worker`.
        world: with one worker on each node.
        models_NP: left alone.
        steps: at least 1.
        seed: of the run.
    """
    size = len(models_NP)
    rates = world.cluster.rates(range(size))
    plan = Plan(shares=(1,) * size, steps=steps, speeds=(1.0,) * size, rates=rates, seed=seed)

    def run(comm: Comm) -> Mixed:
        body = _Untrained(models_NP[comm.rank].clone(), plan, comm)
        worker = Worker(comm, body)
        program(worker)
        return Mixed(torch.stack(body.models), body.sent, worker)

    return world.run(run)


class _Untrained:
    """A `thinwire.worker.Body` whose gradient is zero."""

    done, lr, loss = 0, 0.0, 0.0

    def __init__(self, params: torch.Tensor, plan: Plan, comm: Comm):
        self.params, self.plan, self._comm = params, plan, comm
        self.layers = (Layer("model", 0, len(params), (len(params),)),)
        self.models: list[torch.Tensor] = []
        self.sent: list[int] = []
        self._zero_P = torch.zeros_like(params)

    def next_batch(self, step: int, stream: Any) -> Batch:
        self.models.append(self.params.clone())
        self.sent.append(self._comm.meter.sent)
        sample = self._zero_P[:1]
        return Batch(sample, sample, sample, 1 / self._comm.size)

    def gradient(
        self, batch: Batch, before_layer: Any = None, on_layer: Any = None
    ) -> torch.Tensor:
        self._comm.spend(_STEP)
        return self._zero_P

    def apply(
        self, direction: torch.Tensor, lr_scale: float = 1.0, share: Share | None = None
    ) -> None: ...

    def evaluate(self, steps: int, samples: int, *, final: bool = False) -> None: ...

    def log(self, values: dict[str, float]) -> None: ...
