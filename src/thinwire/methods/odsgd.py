"""OD-SGD: synchronous SGD whose exchange is hidden behind the next step.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch

from thinwire._base.observing import tell
from thinwire.errors import InputError, check_choices
from thinwire.gossip.steps import spend_passes
from thinwire.methods.base import Method, Paper, Traits, Tuned, local_model_traits
from thinwire.methods.dcasgd import compensated
from thinwire.methods.ps import sum_on_servers
from thinwire.methods.ranges import check_at_least
from thinwire.wire.base import Task
from thinwire.wire.packet import Packet
from thinwire.worker import Worker
from thinwire.worker.stepping import Guessing, is_sgd

_STRENGTH = {"dcasgd": 0.04, "adcasgd": 1.5, "cadcasgd": 2.0}


@dataclass(frozen=True, kw_only=True)
class ODSGD(Method):
    """While a step's gradients travel, each worker goes on from a local guess of the result.

    A step takes the longer of computing and communicating, not their sum. It still waits for the
    slowest worker. Traffic is that of `ps`, whose servers it uses. Memory: two more vectors. The
    global model is the one tested; in your own loop the model is the local guess until the end.

    Update rule: `x(t+1) = x(t) − lr · Σ_i s_i · g_i(y_i(t))` by the run's optimizer, and
    `y_i(t+1) = x(t) − local_lr · lr · g_i(y_i(t))`.

    The paper has only SGD. With another optimizer, or with parameter groups that differ, the guess
    is a step of that optimizer along g_i, on a copy of its state (ours).

    Args:
        warmup: steps of plain S-SGD at the start (the authors' code: 200).
        local: the local update. "sgd" is as above. "dcasgd" adds `0.04 · g ⊙ g ⊙ (x(t) − x(t−1))`
            to g; "adcasgd" and "cadcasgd" add 1.5 and 2 times `|g| ⊙ (x(t) − x(t−1))`.
        local_lr: the local learning rate over the run's, at least 0. It applies to the worker's
            own mean gradient, so 1 is N·η in the scaling of the authors' code.
        local_momentum: of the local update, in [0, 1); one more vector. By default the run's, with
            which the mean of the guesses follows the global model (the authors' example: 0).
            With a number, the guess is a step of SGD under any optimizer.
        shards: see `ps`.

    Example:
        >>> ODSGD(local="cadcasgd", shards=0).warmup
        5
    """

    warmup: int = 5
    local: Literal["sgd", "dcasgd", "adcasgd", "cadcasgd"] = "sgd"
    local_lr: float = 1.0
    local_momentum: float | None = None
    shards: int = 1

    paper: ClassVar[Paper | None] = Paper(
        authors="Xu, Dong, Xu and Liao",
        title="OD-SGD: One-step Delay Stochastic Gradient Descent for Distributed Training",
        venue="arXiv",
        year=2020,
        url="https://arxiv.org/abs/2005.06728",
    )
    traits: ClassVar[Traits] = local_model_traits(
        traffic="4·m up, 4·m down", staleness="1 step, compensated", packets_only=True
    )
    # Samples per second say nothing about gradients that come late.
    proposed: ClassVar[bool] = False

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    @property
    def alike_after(self) -> int:
        """See `Method`."""
        return self.warmup + 4

    def __post_init__(self) -> None:
        check_at_least(0, warmup=self.warmup, local_lr=self.local_lr, shards=self.shards)
        check_choices(self)
        if not 0 <= (self.local_momentum or 0) < 1:
            raise InputError(f"local_momentum = {self.local_momentum}: it must be in [0, 1)")

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        guess = self._by_optimizer(w) or self._by_sgd(w)
        global_P = w.remember_model("global")
        sent_P = w.remember("sent", torch.zeros_like(w.params), ranks="sum")

        def start(step: int) -> Task:
            (own_P,) = Packet.of(sent_P).buffers
            # With the length: a sum from before layers were unfrozen may still be under way.
            key = f"sum {step % 2} of {len(own_P)}"
            return w.comm.start(lambda comm: sum_on_servers(comm, own_P, self.shards), key)

        def wait_and_step(task: Task, step: int) -> None:
            mean_P = task.wait().to(w.params.device)
            w.params.copy_(global_P)
            w.progress(step * w.plan.global_batch)
            w.apply(mean_P)
            w.evaluate(step + 1)

        pending: Task | None = None
        if not w.steps:
            w.evaluate(0)
        for step, batch in enumerate(w.batches(), start=w.steps):
            grad_P = w.gradient(batch).clone()
            # A resumed run sends again what was under way.
            before = (pending or start(step - 1)) if step > self.warmup else None
            torch.mul(grad_P, batch.weight, out=sent_P)
            pending = start(step)
            if step < self.warmup:
                wait_and_step(pending, step)
            elif before is not None:
                wait_and_step(before, step - 1)
            with w.phase("apply"):
                grad_P = self._compensate(w, grad_P, global_P)
                global_P.copy_(w.params)
                spend_passes(w, 12)
                if step >= self.warmup:
                    guess(grad_P)
        if w.steps > self.warmup:
            wait_and_step(pending or start(w.steps - 1), w.steps - 1)

    def _by_sgd(self, w: Worker) -> Callable[[torch.Tensor], None]:
        """The paper's local update. It overwrites the gradient."""
        momentum = w.plan.optimizer.momentum if self.local_momentum is None else self.local_momentum
        local = w.optimizer(w.params, momentum=momentum, ranks="own")
        decay = w.plan.optimizer.weight_decay
        return lambda grad_P: local.apply(grad_P.add_(w.params, alpha=decay).mul_(self.local_lr))

    def _by_optimizer(self, w: Worker) -> Callable[[torch.Tensor], None] | None:
        """The local update by the run's own optimizer; None where the paper's applies."""
        body, saved = w.replica, vars(w.state)
        if self.local_momentum is not None or not isinstance(body, Guessing):
            return None
        if "by_optimizer" not in saved:
            if _is_one_sgd(body.optimizer):
                return None
            if "global" in saved:  # a run resumes as it began
                if w.rank == 0 and not is_sgd(body.optimizer):
                    tell(
                        "this run of OD-SGD began with local steps of SGD, and keeps them. A new "
                        f"run would take them with {type(body.optimizer).__name__}, and end lower"
                    )
                return None
        w.remember("by_optimizer", torch.ones((), device="cpu"), ranks="alike")

        def guess(grad_P: torch.Tensor) -> None:
            body.guess(grad_P)
            spend_passes(w, 4)  # the copy of two moments
            if self.local_lr != 1:
                w.params.lerp_(vars(w.state)["global"].to(w.params), 1 - self.local_lr)

        return guess

    def _compensate(self, w: Worker, grad_P: torch.Tensor, before_P: torch.Tensor) -> torch.Tensor:
        if self.local == "sgd":
            return grad_P
        squares_P = None if self.local == "dcasgd" else grad_P.square()
        spend_passes(w, 9 if squares_P is None else 18)
        return compensated(grad_P, w.params - before_P, _STRENGTH[self.local], squares_P)


def _is_one_sgd(optimizer: torch.optim.Optimizer) -> bool:
    """Whether one step of SGD on the flat vector is this optimizer's step."""
    keys = "lr", "initial_lr", "momentum", "weight_decay"
    first, *others = ([group.get(key) for key in keys] for group in optimizer.param_groups)
    return is_sgd(optimizer) and all(other == first for other in others)
