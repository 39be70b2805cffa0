"""ASHL: local steps planned from each worker's profile, in a coarse and a fine stage."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal, NamedTuple

from thinwire.compress.topk import check_density
from thinwire.errors import InputError, check_choices
from thinwire.methods._replanning import WARM_UP_FACTOR
from thinwire.methods.base import Paper, Traits, repr_without_defaults
from thinwire.methods.changes import Changes, ChangesRule, Down, check_down
from thinwire.methods.cycles import Cycle, cycles
from thinwire.methods.ranges import check_at_least
from thinwire.methods.rounds import check_lr_scale
from thinwire.methods.serving import Center, Commit, Message, Replies, Rule, Served, served_traits
from thinwire.worker import Worker

_WINDOW = 5  # cycles in a profile, cycles that make a drift, and loss means that make a plateau
_DRIFT = 0.25
_JUMP = 2.0  # a script's worker whose steps are off by this factor twice is profiled anew at once
_MISSED = 8  # cycles without a commit, after which the bound leaves a script's worker out
_LEAST_SILENCE = 1.0  # seconds; a shorter pause may be the garbage collector's
_PLATEAU = 0.98
_LOW = 0.15
_LATEST = 0.75  # of a training, after which the fine stage begins at any loss


@dataclass(frozen=True, kw_only=True)
class ASHL(Served):
    """Each worker gets as many local steps as fit into the slowest worker's cycle.

    A worker is profiled in its first five commits of one step. The coarse stage has long cycles,
    dense commits and no waiting. The fine stage has short cycles, top-k commits and bounded
    staleness. Replies are dense. Momentum stays local. `coarse_density` and `down` go beyond the
    paper: with both, all traffic but each worker's first reply is sparse.

    Update rule: worker i commits its change Δ_i after H_i steps, and the server takes
    `x ← x + Δ_i · H_i / Σ_j H_j`, with H counted in samples of the latest cycles. The rules follow
    the code released under the paper's title. Unlike there, profiling trains and holds nobody up,
    upload and download are taken to be equally fast, the loss is the workers' training loss, and
    one learning-rate schedule spans both stages. In a script, the staleness bound gives way where
    holding a rank back could block a barrier. Cycles there grow at most by doubling, and a worker
    is profiled again if its profile turns out to be that of a warm-up. In the adaptive variant,
    a fine cycle there ends after twice its planned time, and two such cycles cause a new plan.
    The bound leaves out a worker that has been silent for eight cycles and a second.

    Args:
        coarse: local steps of the slowest worker in the coarse stage, at least 1.
        fine: the same in the fine stage.
        density: share of entries in a fine commit, in (0, 1]; from 0.5 on it is dense.
        bound: cycles that a worker may be ahead in the fine stage.
        threshold: training loss below which the fine stage starts. With 0 it starts when the loss
            falls by less than 2 % in ten cycles, or reaches 15 % of the first. In a task, and in a
            script of known length, the adaptive variant starts it after three quarters at the
            latest.
        variant: "released": one density for all workers and tensors, unsent entries are lost, and
            profiles are kept. "adaptive": workers with slack send more, unsent entries are carried
            over, and a worker whose cycle is 25 % off five times in a row causes a new plan.
        coarse_density: share of entries in a coarse commit.
        down: "topk" gives a reply as many entries as a commit, with error feedback. The server
            then keeps a copy of the model for each worker, and each worker one more.
        lr_scale: multiplies the learning rate of each worker's own steps, as in `localsgd` (ours).
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.
        pace: "speed" gives a DDP script batches on demand, even if its loop could tell.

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
    coarse_density: float = 1.0
    down: Down = "none"
    lr_scale: float = 1.0
    scale_beta2: bool = False
    pace: Literal["auto", "speed"] = "auto"

    paper: ClassVar[Paper | None] = Paper(
        authors="Shen, Tang, Zhou, Zhang, Jia, Yu, Zhang and Li",
        title="ASHL: An Adaptive Multi-Stage Distributed Deep Learning Training Scheme for "
        "Heterogeneous Environments",
        venue="IEEE Transactions on Computers",
        year=2024,
        url="https://doi.org/10.1109/TC.2023.3315847",
    )
    traits: ClassVar[Traits] = served_traits(
        "4·m or 8·k each way per cycle", "P−1 commits; fine stage: up to `bound` cycles"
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
        if not 0 < self.coarse_density <= 1:
            raise InputError(f"coarse_density = {self.coarse_density}; valid: above 0, at most 1")
        check_choices(self)
        check_lr_scale(self.lr_scale)
        check_down(self.down, min(self.density, self.coarse_density))
        if self.variant == "released" and (self.coarse_density < 1 or self.down != "none"):
            raise InputError(
                "variant = 'released' is the authors' code, which has neither coarse_density nor "
                "down: leave the variant out"
            )

    def __repr__(self) -> str:
        return repr_without_defaults(
            self, "coarse_density", "down", "lr_scale", "pace", "scale_beta2"
        )

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self)

    def work(self, w: Worker, commit: Commit) -> None:
        """See `Served`."""
        changes = Changes(w, self.down, released=self.variant == "released", lr_scale=self.lr_scale)
        steps, density = 1.0, self.density
        transfer = select = 0.0
        longest = math.inf

        def due(cycle: Cycle) -> bool:
            return cycle.steps >= steps or cycle.seconds >= longest

        for cycle in cycles(w, changes.step, due, max(self.coarse, self.fine)):
            change_P = changes.change()
            began, tensors = w.comm.now(), changes.pack(change_P, density)
            sent = w.comm.now()
            select = sent - began if len(tensors) > 1 else select
            times = {"step": cycle.step_time, "transfer": transfer, "select": select}
            reply = commit(Message(tensors, {"loss": cycle.loss, **times, **changes.numbers}))
            if reply is None:
                return
            trip = max(0.0, w.comm.now() - sent - reply.numbers["held"])
            up, down = (
                sum(x.nbytes for x in each) / change_P.nbytes for each in (tensors, reply.tensors)
            )
            transfer = trip / (down + up)
            steps, density = reply.numbers["steps"], reply.numbers["density"]
            longest = reply.numbers.get("longest", math.inf)
            changes.take(reply)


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
    num_commits: int = 0


class _Rule(ChangesRule):
    """Clocks count the cycles of the fine stage."""

    numbers = ("loss", "step", "transfer", "select")
    saved = ("is_fine", "first_loss", "losses")

    def __init__(self, center: Center, method: ASHL):
        super().__init__(center, method.down)
        self.is_fine = False
        self.first_loss = 0.0
        self.losses: list[float] = []
        self._method = method
        self._adaptive = method.variant == "adaptive"
        self._entry = 1 + 4 / center.params.itemsize  # a sparse entry's size over a dense one's
        self._members: dict[int, _Member] = {}
        self._held: dict[int, float] = {}
        self._heard: dict[int, float] = {}  # when each worker last got a reply
        self._silent: set[int] = set()
        self._window: list[float] = []

    def commit(self, worker: int, message: Message) -> Replies:
        member = self._members.setdefault(worker, _Member())
        member.samples = max(1, message.samples)
        mean = statistics.fmean(each.samples for each in self._members.values())
        self.add(worker, message, member.samples / (mean * len(self.workers)))
        self.workers[worker] += self.is_fine
        if worker in self._silent:  # the others needn't wait out its absence
            self._silent.remove(worker)
            self.workers[worker] = max(self.workers.values())
        switched = not self.is_fine and self._switch(member, message.numbers["loss"])
        if self._measure(member, message.numbers) or switched:
            self._plan()
        self._held[worker] = self.center.now()
        return self._release()

    def forget(self, worker: int) -> Replies:
        super().forget(worker)
        self._members.pop(worker, None)
        self._held.pop(worker, None)
        self._heard.pop(worker, None)
        self._silent.discard(worker)
        self._plan()
        return self._release()

    def release(self, worker: int) -> Replies:
        # Otherwise it would wait out the others' absence once they are back.
        least = self.workers[worker] - self._method.bound - 1
        self.workers.update({i: least for i, clock in self.workers.items() if clock < least})
        return {worker: self._reply(worker)}

    def due(self) -> float:
        """When the worker that is held longest has waited for a silent one long enough."""
        if not (self._held and self._follows_jumps):
            return math.inf
        members = self._members.values()
        planned = [x.profile.cycle(*x.assigned) for x in members if x.profile and x.assigned]
        silence = max(_MISSED * max(planned, default=0.0), _LEAST_SILENCE)
        heard = (self._heard.get(i, min(self._held.values())) for i in self._bounding())
        return min(heard, default=math.inf) + silence

    def tick(self) -> Replies:
        if self.center.now() >= self.due():
            self._silent.add(min(self._bounding(), key=lambda i: self._heard.get(i, math.inf)))
        return self._release()

    def _bounding(self) -> list[int]:
        """The workers for which a held one waits."""
        least = max((self.workers[i] for i in self._held), default=0) - self._method.bound
        ahead = self._silent | self._held.keys()
        return [i for i, clock in self.workers.items() if clock < least and i not in ahead]

    def remark(self) -> str:
        if self.is_fine:
            return ""
        opening, threshold = "ASHL's fine stage never began", self._method.threshold
        if not self.first_loss:
            return f"{opening}, since it saw no training loss. Call tw.log(loss=loss) at each step"
        if not self.losses:
            return f"{opening}: the run ended within the first cycles. Train longer"
        awaited = f"{threshold:g}" if threshold else f"{_LOW * self.first_loss:.3g} or a plateau"
        return (
            f"{opening}: the training loss went from {self.first_loss:.3g} to "
            f"{self.losses[-1]:.3g}, and that stage waits for {awaited}. Train longer, or set "
            "threshold to a loss that the run reaches"
        )

    def _switch(self, member: _Member, loss: float) -> bool:
        """Take a loss of the coarse stage; whether that stage has ended with it."""
        if self.progress >= _LATEST and self._adaptive and not self._method.threshold:
            self.is_fine = True
            return True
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
        """Take the times of a cycle; whether the worker's profile has changed."""
        link = times["transfer"]
        up, down = (2 * link, 0.0) if self._method.down == "topk" else (link, link)  # ρ scales `up`
        now = Profile(max(times["step"], 1e-9), up, down, times["select"])
        member.num_commits += 1
        if self._was_warming_up(member, now):
            member.recent = deque([now], maxlen=_WINDOW)
            member.profile = member.assigned = None
            return True
        member.recent.append(now)
        if member.profile is not None and self._has_jumped(member, member.profile.step):
            member.profile, member.drifted = member.profile._replace(step=now.step), 0
            return True
        if member.profile is not None and member.assigned is not None:
            off = abs(now.cycle(*member.assigned) / member.profile.cycle(*member.assigned) - 1)
            member.drifted = member.drifted + 1 if self._adaptive and off > _DRIFT else 0
        if (len(member.recent) if member.profile is None else member.drifted) < _WINDOW:
            return False
        member.profile = Profile(*map(statistics.median, zip(*member.recent, strict=True)))
        member.drifted = 0
        return True

    @property
    def _follows_jumps(self) -> bool:
        """The bound would hold the others back while five cycles show a straggler, or its end."""
        return self.is_fine and self._adaptive and self.may_warm_up

    def _has_jumped(self, member: _Member, planned: float) -> bool:
        ratios = [each.step / planned for each in member.recent][-2:]
        return self._follows_jumps and (min(ratios) > _JUMP or max(ratios) < 1 / _JUMP)

    def _was_warming_up(self, member: _Member, now: Profile) -> bool:
        """Whether one of a worker's first planned cycles has much faster steps than its profile."""
        if member.profile is None or member.num_commits > 2 * _WINDOW or not self.may_warm_up:
            return False
        return member.profile.step > WARM_UP_FACTOR * now.step

    def _plan(self) -> None:
        method = self._method
        known = {i: m.profile for i, m in self._members.items() if m.profile is not None}
        if not known:
            return
        density = method.density if self.is_fine else method.coarse_density
        ratio = min(1.0, density * self._entry) if self._adaptive else density
        selects = self.is_fine or ratio < 1
        profiles = [p if selects else p._replace(select=0) for p in known.values()]
        plan = plan_cycle(profiles, method.fine if self.is_fine else method.coarse, ratio)
        logged = {"fine_stage": self.is_fine, "cycle_steps": sum(each.steps for each in plan)}
        for (worker, profile), assigned in zip(known.items(), plan, strict=True):
            self._members[worker].assigned = assigned
            logged |= {
                f"worker {worker}: profiled_step_time": profile.step,
                f"worker {worker}: profiled_link_time": (profile.up + profile.down) / 2,
                f"worker {worker}: planned_steps": assigned.steps,
                f"worker {worker}: planned_density": self._density(assigned),
            }
        self.center.log(**logged)

    def _release(self) -> Replies:
        clocks = (clock for i, clock in self.workers.items() if i not in self._silent)
        limit = min(clocks, default=0) + self._method.bound
        return {i: self._reply(i) for i in list(self._held) if self.workers[i] <= limit}

    def _density(self, assigned: Assignment | None) -> float:
        if assigned is None or (self.is_fine and not self._adaptive):
            return self._method.density
        return assigned.ratio / self._entry if assigned.ratio < 1 else 1.0

    def _reply(self, worker: int) -> Message:
        profile, assigned = self._members[worker].profile, self._members[worker].assigned
        density = self._density(assigned)
        self._heard[worker] = self.center.now()
        held = self._heard[worker] - self._held.pop(worker)
        steps = assigned.steps if assigned else 1
        numbers = {"steps": steps, "density": density, "held": held}
        if profile and assigned and self._follows_jumps:
            numbers["longest"] = _JUMP * profile.cycle(*assigned)
        return self.reply(worker, density, **numbers)
