"""ASHL: local steps planned from each worker's profile, in a coarse and a fine stage.

Shape suffixes: P all parameters, K kept entries.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal, NamedTuple

import torch

from thinwire.compress.cost import scatter_work, selection_work
from thinwire.compress.topk import check_density, select_top
from thinwire.errors import InputError, check_choices
from thinwire.gossip.steps import spend_passes
from thinwire.methods.base import Paper, Traits
from thinwire.methods.cycles import Cycle, cycles
from thinwire.methods.ranges import check_at_least
from thinwire.methods.serving import (
    Center,
    Commit,
    Message,
    Replies,
    Rule,
    Served,
    pull,
    served_traits,
)
from thinwire.worker import Worker

_WINDOW = 5  # cycles in a profile, cycles that make a drift, and loss means that make a plateau
_DRIFT = 0.25
_PLATEAU = 0.98
_LOW = 0.15


@dataclass(frozen=True, kw_only=True)
class ASHL(Served):
    """Each worker gets as many local steps as fit into the slowest worker's cycle.

    A worker is profiled in its first five commits of one step. The coarse stage has long cycles,
    dense commits and no waiting. The fine stage has short cycles, top-k commits and bounded
    staleness. Replies are always dense. Momentum stays local.

    Update rule: worker i commits its change Δ_i after H_i steps, and the server takes
    `x ← x + Δ_i · H_i / Σ_j H_j`, with H counted in samples of the latest cycles. The rules follow
    the code released under the paper's title. Unlike there, profiling trains and holds nobody up,
    upload and download are taken to be equally fast, the loss is the workers' training loss, and
    one learning-rate schedule spans both stages. In a script, the staleness bound gives way where
    holding a rank back could block a barrier.

    Args:
        coarse: local steps of the slowest worker in the coarse stage, at least 1.
        fine: the same in the fine stage.
        density: share of entries in a fine commit, in (0, 1]; from 0.5 on it is dense.
        bound: cycles that a worker may be ahead in the fine stage.
        threshold: training loss below which the fine stage starts. With 0 it starts when the loss
            falls by less than 2 % in ten cycles, or reaches 15 % of the first.
        variant: "released": one density for all workers and tensors, unsent entries are lost, and
            profiles are kept. "adaptive": workers with slack send more, unsent entries are carried
            over, and a worker whose cycle is 25 % off five times in a row causes a new plan.

    Example:
        >>> ASHL(variant="released", threshold=0.3).coarse
        8
    """

    coarse: int = 8
    fine: int = 2
    density: float = 0.1
    bound: int = 3
    threshold: float = 0.0
    variant: Literal["adaptive", "released"] = "adaptive"

    paper: ClassVar[Paper | None] = Paper(
        authors="Shen, Tang, Zhou, Zhang, Jia, Yu, Zhang and Li",
        title="ASHL: An Adaptive Multi-Stage Distributed Deep Learning Training Scheme for "
        "Heterogeneous Environments",
        venue="IEEE Transactions on Computers",
        year=2024,
        url="https://doi.org/10.1109/TC.2023.3315847",
    )
    traits: ClassVar[Traits] = served_traits(
        "4·m or 8·k up, 4·m down per cycle", "P−1 commits; fine stage: up to `bound` cycles"
    )
    local_steps: ClassVar[bool] = True
    waits_for_faster: ClassVar[bool] = True
    takes_loss: ClassVar[bool] = True

    @property
    def follows_speed(self) -> bool:
        """See `Method`."""
        return True

    def __post_init__(self) -> None:
        check_at_least(1, coarse=self.coarse, fine=self.fine)
        check_at_least(0, bound=self.bound, threshold=self.threshold)
        check_density(self.density)
        check_choices(self)

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self)

    def work(self, w: Worker, commit: Commit) -> None:
        """See `Served`."""
        start_P = torch.empty_like(w.params)  # the last reply, less what is still unsent
        first, steps, density = w.steps, 1.0, self.density
        transfer = select = 0.0

        def step(grad_P: torch.Tensor) -> None:
            if w.steps == first:  # a user's loop may load weights until now
                start_P.copy_(w.params)
            w.apply(grad_P)

        def due(cycle: Cycle) -> bool:
            return cycle.steps >= steps

        for cycle in cycles(w, step, due):
            with w.phase("apply"):
                change_P = w.params - start_P
                spend_passes(w, 5)
            began, tensors = w.comm.now(), self._compress(w, change_P, density)
            sent, sparse = w.comm.now(), len(tensors) > 1
            select = sent - began if sparse else select
            times = {"step": cycle.step_time, "transfer": transfer, "select": select}
            reply = commit(Message(tensors, {"loss": cycle.loss, **times}))
            if reply is None:
                return
            trip = max(0.0, w.comm.now() - sent - reply.numbers["held"])
            transfer = trip / (1 + sum(x.nbytes for x in tensors) / change_P.nbytes)
            steps, density = reply.numbers["steps"], reply.numbers["density"]
            pull(w, reply)
            start_P.copy_(w.params)
            if sparse and self.variant == "adaptive":
                start_P.sub_(change_P.index_fill_(0, tensors[1].long(), 0))

    def _compress(
        self, w: Worker, change_P: torch.Tensor, density: float
    ) -> tuple[torch.Tensor, ...]:
        """Values and indices, or the vector itself where that is no larger."""
        spans = [(0, len(change_P))]
        if self.variant == "released":
            spans = [(layer.start, layer.stop) for layer in w.layers if layer.numel]
        counts = [math.ceil(density * (stop - start)) for start, stop in spans]
        if sum(counts) * (4 + change_P.itemsize) >= change_P.nbytes:
            return (change_P,)
        with w.phase("select"):
            w.comm.spend(selection_work(len(change_P)))
            found = [
                select_top(change_P[start:stop], k).index + start
                for (start, stop), k in zip(spans, counts, strict=True)
            ]
            index_K = torch.cat(found).to(change_P.device, torch.int32)
            return change_P.index_select(0, index_K), index_K


class Profile(NamedTuple):
    """Seconds of a worker's step (C), dense upload (U), download (D) and compression (K)."""

    step: float
    up: float
    down: float
    select: float = 0.0

    def cycle(self, steps: int, ratio: float) -> float:
        """Seconds of so many steps and a commit that is `ratio` times as large as a dense one."""
        return steps * self.step + ratio * self.up + self.down + self.select


class Assignment(NamedTuple):
    """A worker's local steps (H), and the size of its commit over a dense one's (ρ)."""

    steps: int
    ratio: float


def plan_cycle(profiles: Sequence[Profile], base: int, ratio: float = 1.0) -> list[Assignment]:
    """The planner: each worker's cycle is within half a step of the slowest worker's.

    Args:
        profiles: by worker.
        base: steps of the slowest worker.
        ratio: the least ρ. Workers with time left over get a larger one.

    >>> [each.steps for each in plan_cycle([Profile(1, 1, 1), Profile(3, 2, 2)], base=2)]
    [8, 2]
    """
    period = max(p.cycle(base, ratio) for p in profiles)
    planned = [(p, round((period - p.cycle(0, ratio)) / p.step)) for p in profiles]
    longest = max(p.cycle(steps, ratio) for p, steps in planned)
    return [
        Assignment(steps, min(1.0, ratio + (longest - p.cycle(steps, ratio)) / p.up) if p.up else 1)
        for p, steps in planned
    ]


@dataclass
class _Member:
    """What the server knows of a worker. The profile is that of the current plan."""

    recent: deque[Profile] = field(default_factory=lambda: deque(maxlen=_WINDOW))
    profile: Profile | None = None
    assigned: Assignment | None = None
    drifted: int = 0
    samples: int = 0


class _Rule(Rule):
    """Clocks count the cycles of the fine stage."""

    numbers = ("loss", "step", "transfer", "select")
    saved = ("is_fine", "first_loss", "losses")

    def __init__(self, center: Center, method: ASHL):
        super().__init__(center)
        self.is_fine = False
        self.first_loss = 0.0
        self.losses: list[float] = []
        self._method = method
        self._adaptive = method.variant == "adaptive"
        self._entry = 1 + 4 / center.params.itemsize  # a sparse entry's size over a dense one's
        self._members: dict[int, _Member] = {}
        self._held: dict[int, float] = {}
        self._window: list[float] = []

    def check_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        if len(tensors) != 2:
            super().check_tensors(tensors)
            return
        (value_K, index_K), params_P = tensors, self.center.params
        typed = (value_K.dtype, index_K.dtype) == (params_P.dtype, torch.int32)
        if not (typed and 0 < len(value_K) == len(index_K)):
            raise InputError(f"a sparse commit needs as many {params_P.dtype} as int32 indices")
        if index_K.min() < 0 or index_K.max() >= len(params_P):
            raise InputError(f"a sparse commit needs indices from 0 to {len(params_P) - 1}")

    def commit(self, worker: int, message: Message) -> Replies:
        member = self._members.setdefault(worker, _Member())
        member.samples = max(1, message.samples)
        mean = statistics.fmean(each.samples for each in self._members.values())
        self._add(message.tensors, member.samples / (mean * len(self.workers)))
        self.workers[worker] += self.is_fine
        switched = not self.is_fine and self._switch(member, message.numbers["loss"])
        if self._measure(member, message.numbers) or switched:
            self._plan()
        self._held[worker] = self.center.now()
        return self._release()

    def forget(self, worker: int) -> Replies:
        self._members.pop(worker, None)
        self._held.pop(worker, None)
        self._plan()
        return self._release()

    def release(self, worker: int) -> Replies:
        return {worker: self._reply(worker)}

    def _add(self, tensors: Sequence[torch.Tensor], share: float) -> None:
        if len(tensors) == 1:
            self.center.params.add_(tensors[0], alpha=share)
            self.spend_passes(3)
        else:
            self.center.params.index_add_(0, tensors[1], tensors[0], alpha=share)
            self.center.spend(scatter_work(len(tensors[0])))

    def _switch(self, member: _Member, loss: float) -> bool:
        """Take a loss of the coarse stage; whether that stage has ended with it."""
        if not math.isfinite(loss):
            return False
        self.first_loss = self.first_loss or loss
        if member.profile is not None:
            self._window.append(loss)
        if len(self._window) < 2 * len(self.workers):
            return False
        mean, self._window = statistics.fmean(self._window), []
        flat = len(self.losses) == _WINDOW and mean > _PLATEAU * self.losses[0]
        self.losses = [*self.losses, mean][-_WINDOW:]
        threshold = self._method.threshold
        self.is_fine = mean < threshold if threshold else flat or mean < _LOW * self.first_loss
        return self.is_fine

    def _measure(self, member: _Member, times: Mapping[str, float]) -> bool:
        """Take the times of a cycle; whether the worker has a new profile."""
        now = Profile(
            max(times["step"], 1e-9), times["transfer"], times["transfer"], times["select"]
        )
        member.recent.append(now)
        if member.profile is not None and member.assigned is not None:
            off = abs(now.cycle(*member.assigned) / member.profile.cycle(*member.assigned) - 1)
            member.drifted = member.drifted + 1 if self._adaptive and off > _DRIFT else 0
        if (len(member.recent) if member.profile is None else member.drifted) < _WINDOW:
            return False
        member.profile = Profile(*map(statistics.median, zip(*member.recent, strict=True)))
        member.drifted = 0
        return True

    def _plan(self) -> None:
        method = self._method
        known = {i: m.profile for i, m in self._members.items() if m.profile is not None}
        if not known:
            return
        if self.is_fine:
            ratio = min(1.0, method.density * self._entry) if self._adaptive else method.density
            plan = plan_cycle(list(known.values()), method.fine, ratio)
        else:
            plan = plan_cycle([p._replace(select=0) for p in known.values()], method.coarse)
        logged = {"fine_stage": self.is_fine, "cycle_steps": sum(each.steps for each in plan)}
        for (worker, profile), assigned in zip(known.items(), plan, strict=True):
            self._members[worker].assigned = assigned
            logged |= {
                f"worker {worker}: profiled_step_time": profile.step,
                f"worker {worker}: profiled_link_time": profile.up,
                f"worker {worker}: planned_steps": assigned.steps,
                f"worker {worker}: planned_density": self._density(assigned),
            }
        self.center.log(**logged)

    def _release(self) -> Replies:
        limit = min(self.workers.values(), default=0) + self._method.bound
        return {i: self._reply(i) for i in list(self._held) if self.workers[i] <= limit}

    def _density(self, assigned: Assignment | None) -> float:
        if assigned is None or (self.is_fine and not self._adaptive):
            return self._method.density
        return assigned.ratio / self._entry if assigned.ratio < 1 else 1.0

    def _reply(self, worker: int) -> Message:
        assigned = self._members[worker].assigned
        density = self._density(assigned)
        held = self.center.now() - self._held.pop(worker)
        return self.model(steps=assigned.steps if assigned else 1, density=density, held=held)
