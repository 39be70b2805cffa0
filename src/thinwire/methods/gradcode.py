"""Gradient coding: synchronous SGD that doesn't wait for the slowest workers."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

import torch

from thinwire.errors import InputError
from thinwire.methods.base import Method, Paper, Traits, Tuned
from thinwire.wire.base import ANY, Work
from thinwire.worker import Server, Worker
from thinwire.worker.server import Taken

if TYPE_CHECKING:
    from thinwire.coded import GradientCode

_CODES = ("repeated", "cyclic", "ignore")


@dataclass(frozen=True, kw_only=True)
class GradientCoding(Method):
    """Workers compute each other's batches too, so that the fastest give the whole gradient.

    Each step goes on without any s of the P workers, and applies the gradient of `ssgd` all the
    same, with any optimizer. The price: a worker computes s + 1 batches, and all traffic crosses
    the server's link. It pays where stragglers are more than s + 1 times slower than the rest. A
    late worker skips to the current step. Workers must be able to read each other's samples, so it
    is refused in a loop of your own and with `train.parts`.

    Worker i sends `c_i = Σ_j B_ij · w_j · g_j(x)`. The server finds a with `aᵀB = 1` over those
    that have answered, and steps `x ← x − lr · Σ_i a_i · c_i`.

    Args:
        stragglers: s, the workers that a step doesn't wait for; fewer than there are.
        code: "repeated": groups of s + 1 workers compute the same sum; unlike in the paper, some
            groups are larger where s + 1 doesn't divide P. "cyclic": s + 1 batches each for any P;
            it amplifies the noise of dropout and augmentation, which workers draw differently.
            "ignore": no code; the mean of the first P − s batches, and no extra work.

    Example:
        >>> GradientCoding(stragglers=2, code="cyclic").num_servers
        1
    """

    stragglers: int = 1
    code: Literal["repeated", "cyclic", "ignore"] = "repeated"

    paper: ClassVar[Paper | None] = Paper(
        authors="Tandon, Lei, Dimakis and Karampatziakis",
        title="Gradient Coding: Avoiding Stragglers in Distributed Learning",
        venue="ICML",
        year=2017,
        url="https://arxiv.org/abs/1612.03301",
    )
    traits: ClassVar[Traits] = Traits(
        traffic="4·m up, 4·m down", staleness="0", agree=True, evaluate_at="call", packets_only=True
    )
    proposed: ClassVar[bool] = False  # a plan's choice must work in a loop of the user's own
    num_servers: ClassVar[int] = 1

    tuned: ClassVar[Tuned] = {"digits": {"": {"lr": 0.2}}}

    def __post_init__(self) -> None:
        if self.stragglers < 0:
            raise InputError(f"stragglers = {self.stragglers}: at least 0 is needed")
        if self.code not in _CODES:
            raise InputError(f"code = {self.code!r}; valid: {', '.join(_CODES)}")

    def servers(self, size: int) -> int:
        """See `Method`; this is where the number of workers is first known."""
        if 1 < size <= self.stragglers:
            raise InputError(
                f"stragglers = {self.stragglers} of {size} workers; allowed: 0..{size - 1}"
            )
        return self.num_servers

    def _code(self, size: int) -> GradientCode:
        # Here, because every rank imports all methods.
        from thinwire.coded import cyclic_gradients, ignored_gradients, repeated_gradients

        codes = (repeated_gradients, cyclic_gradients, ignored_gradients)
        return codes[_CODES.index(self.code)](size, self.stragglers if size > 1 else 0)

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        code, server, step = self._code(w.size), w.size, 0
        total = torch.empty_like(w.params)
        for own in w.batches(steps=math.inf):
            total.zero_()
            for part in code.parts(w.rank):
                batch = own if w.size == 1 else w.batch_of(part, step)
                gradient = w.gradient(batch)
                with w.phase("encode"):
                    total.add_(gradient, alpha=batch.weight * float(code.weights[w.rank, part]))
                    w.comm.spend(Work(memory_bytes=3 * total.nbytes))
            w.send(server, total, "gradient", step=step)
            model = w.receive(server, "params")
            with w.phase("apply"):
                w.params.copy_(model[1])
            step = int(model.numbers["step"])
            if step >= w.plan.steps:
                return
        w.send(
            server, torch.empty(0, device="cpu"), "gradient"
        )  # somebody's own loop, alone, has ended

    def server(self, s: Server) -> None:
        """See `Method`."""
        code, plan, step, working = self._code(s.size), s.plan, 0, s.size
        answers: dict[int, torch.Tensor] = {}
        used = Taken(s.size)  # late gradients are dropped, so none that counts is stale
        s.evaluate(0)
        while working:
            src, gradient = message = s.receive(ANY, "gradient")
            if not gradient.numel():
                break
            waiting = [src]  # a late worker gets the current model at once
            if message.numbers["step"] == step:
                answers[src] = gradient
                if not code.enough(answers):
                    continue
                s.apply(_mean(s, code, answers))
                for rank in answers:
                    used.commits[rank] += 1
                step, waiting, answers = step + 1, list(answers), {}
                s.evaluate(step * plan.global_batch, final=step >= plan.steps)
            for rank in waiting:
                s.send(rank, s.params, "params", step=step)
            if step >= plan.steps:
                working -= len(waiting)
        s.taken = used


def _mean(s: Server, code: GradientCode, answers: Mapping[int, torch.Tensor]) -> torch.Tensor:
    """The mean gradient over the samples that the answers cover."""
    with s.phase("merge"):
        total = code.decode(answers)
        s.comm.spend(Work(memory_bytes=3 * total.nbytes * len(answers)))
        if not code.exact:  # it has rescaled by workers, whose batches may differ in size
            covered = sum(s.plan.shares[rank] for rank in answers) / s.plan.global_batch
            total.mul_(len(answers) / code.n / covered)
    return total
