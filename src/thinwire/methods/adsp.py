"""ADSP: equal numbers of commits from unequal machines, and the search for the commit rate.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import math
import statistics
import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal, TypeAlias

import torch

from thinwire.compress.topk import check_density
from thinwire.errors import InputError, check_choices
from thinwire.gossip.steps import spend_passes
from thinwire.methods.base import Paper, Traits, Tuned, repr_without_defaults
from thinwire.methods.changes import Changes, ChangesRule, Down, check_down
from thinwire.methods.cycles import Cycle, cycles
from thinwire.methods.ranges import check_at_least
from thinwire.methods.rounds import check_lr_scale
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

_CYCLES = _STEPS = 4  # the default check period: so many cycles of so many steps of the slowest
_EPOCH = 20  # check periods from one search to the next
_JUMP = 1.3  # a loss so much higher than in the period before starts a search

Point: TypeAlias = tuple[float, float]
"""Seconds and training loss."""


@dataclass(frozen=True, kw_only=True)
class ADSP(Served):
    """Workers take local steps for equal times, so all commit equally often and none waits.

    Traffic per worker and commit: m values up and m down. Momentum stays local. `density` and
    `down` go beyond the paper; they are the compression of `ashl`.

    Update rule: worker i commits its change U_i every Γ / ΔC seconds, sooner if it is behind. The
    server takes `x ← x + U_i / P` and replies with x. Every 20 check periods Γ, and when the loss
    jumps by 30 %, it raises ΔC from `commits` for as long as the predicted time to the target
    loss falls. Unlike the authors' code the search reads the workers' training losses and pauses
    nobody. In your own loop it reads `tw.log(loss=...)`.

    Args:
        check: Γ in seconds (the paper: 60). 0 takes four times what the slowest worker needs for
            four steps and a commit. In a script, a worker's cycles then grow at most by doubling,
            so that slow first steps don't make them long.
        commits: ΔC, commits per worker and check period; each search starts here (the paper: 1).
        rate: "search", or "fixed" at `commits`.
        floor: least seconds of computing between commits (the paper: 10).
        target: the training loss that the search aims at; 0 is half of the loss at its start.
        local: "steps", or "accumulate": the form that ASHL's authors compared with. Workers only
            sum gradients, and the server's optimizer steps along the sum divided by P.
        density: share of entries in a commit, in (0, 1]; from 0.5 on it is dense. Unsent entries
            are carried over.
        down: "topk" gives a reply as many entries as a commit, with error feedback. The server
            then keeps a copy of the model for each worker, and each worker one more.
        lr_scale: multiplies the learning rate of each worker's own steps, as in `localsgd` (ours).
        scale_beta2: gives Adam's second moment as many samples as under DDP, as in `localsgd`.
        pace: "speed" gives a DDP script batches on demand, even if its loop could tell.

    Example:
        >>> ADSP(check=60, commits=1, floor=10).rate
        'search'
    """

    check: float = 0.0
    commits: int = 4
    rate: Literal["search", "fixed"] = "search"
    floor: float = 0.0
    target: float = 0.0
    local: Literal["steps", "accumulate"] = "steps"
    density: float = 1.0
    down: Down = "none"
    lr_scale: float = 1.0
    scale_beta2: bool = False
    pace: Literal["auto", "speed"] = "auto"

    paper: ClassVar[Paper | None] = Paper(
        authors="Hu, Wang and Wu",
        title="Distributed Machine Learning through Heterogeneous Edge Systems",
        venue="AAAI",
        year=2020,
        url="https://arxiv.org/abs/1911.06949",
    )
    traits: ClassVar[Traits] = served_traits("4·m or 8·k each way per commit", "P−1 commits")
    local_steps: ClassVar[bool] = True

    tuned: ClassVar[Tuned] = {"digits": {"local=accumulate": {"lr": 0.002}}}

    @property
    def follows_speed(self) -> bool:
        """See `Method`. `tw.rounds` keeps equal steps under ADSP all the same."""
        return True

    def __post_init__(self) -> None:
        check_at_least(0, check=self.check, floor=self.floor, target=self.target)
        check_at_least(1, commits=self.commits)
        check_choices(self)
        check_lr_scale(self.lr_scale)
        if self.target and self.rate == "fixed":
            raise InputError(f"target = {self.target} has no effect with rate = 'fixed'")
        check_density(self.density)
        check_down(self.down, self.density)
        if self.density < 1 and self.local == "accumulate":
            raise InputError(f"density = {self.density} needs local = 'steps'")
        if self.scale_beta2 and self.local == "accumulate":
            raise InputError("scale_beta2 needs local = 'steps'")
        if self.lr_scale != 1 and self.local == "accumulate":
            raise InputError(f"lr_scale = {self.lr_scale} needs local = 'steps'")
        if self.scale_beta2 and self.local == "accumulate":
            raise InputError("scale_beta2 needs local = 'steps'")

    def __repr__(self) -> str:
        return repr_without_defaults(self, "density", "down", "lr_scale", "pace", "scale_beta2")

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return _Rule(center, self)

    def work(self, w: Worker, commit: Commit) -> None:
        """See `Served`."""
        changes = (
            Changes(w, self.down, lr_scale=self.lr_scale) if self.local == "steps" else _Sums(w)
        )
        first, seconds, trip = w.steps, 0.0, 0.0

        def step(grad_P: torch.Tensor) -> None:
            if w.steps == first + _STEPS and self.rate == "search":
                _warn_without_loss(w)
            changes.step(grad_P)

        def due(cycle: Cycle) -> bool:
            return cycle.seconds + cycle.step_time / 2 >= seconds

        # Seconds that the user has given don't depend on the first steps.
        first_limit = math.inf if self.check else _STEPS
        for cycle in cycles(w, step, due, first_limit, self.floor):
            began = w.comm.now()
            step_time = cycle.usual_step_time if math.isinf(w.plan.steps) else cycle.step_time
            numbers = {"loss": cycle.loss, "cycle": _STEPS * step_time + trip}
            if isinstance(changes, Changes):
                tensors = changes.pack(changes.change(), self.density)
                numbers |= changes.numbers
            else:
                tensors = (changes.total(cycle.steps),)
            reply = commit(Message(tensors, numbers))
            if reply is None:
                return
            changes.take(reply)
            trip = w.comm.now() - began
            seconds = max(self.floor, reply.numbers["seconds"] - trip)


class _Sums:
    """Takes the place of `Changes` for a worker that only sums its gradients."""

    def __init__(self, w: Worker):
        self._w, self._sum_P = w, torch.zeros_like(w.params)

    def step(self, grad_P: torch.Tensor) -> None:
        self._sum_P.add_(grad_P)

    def total(self, steps: int) -> torch.Tensor:
        with self._w.phase("apply"):
            spend_passes(self._w, 3 * steps)
        return self._sum_P

    def take(self, reply: Message) -> None:
        pull(self._w, reply)
        self._sum_P.zero_()


def _warn_without_loss(w: Worker) -> None:
    if math.isinf(w.plan.steps) and math.isnan(w.loss):
        warnings.warn(
            "adsp can't search its commit rate without the training loss: call "
            "tw.log(loss=loss) at each step, or give rate='fixed'",
            stacklevel=2,
        )


def implicit_momentum(check: float, commits: float, speeds: Sequence[float]) -> float:
    """The momentum that staleness amounts to, by the paper's theorem.

    Args:
        check: Γ.
        commits: ΔC.
        speeds: v_i, by worker.

    >>> round(implicit_momentum(1.0, 5, [20.0] * 18), 4)
    0.1453
    """
    return 1 - 1 / (1 + (1 - 1 / len(speeds)) * sum(check / (commits * v) for v in speeds))


def reward(points: Sequence[Point], target: float) -> float:
    """One over the seconds from the first of three points until the loss reaches a target.

    The curve through them is `1 / (a² · t + b) + c`, or a straight line where they don't fall and
    flatten. The reward is 0 where it never reaches the target.

    >>> round(reward([(0, 2.0), (1, 1.5), (3, 1.25)], target=1.1), 4)
    0.1111
    """
    (t0, l0), (t1, l1), (t2, l2) = points
    if not (t0 < t1 < t2 and l0 > max(l2, target)):
        return 0.0
    # On that curve, time over the loss's fall is linear in time.
    late = (t2 - t0) / (l0 - l2)
    slope = max(0.0, (late - (t1 - t0) / (l0 - l1)) / (t2 - t1)) if l0 > l1 > l2 else 0.0
    return max(0.0, (1 / (l0 - target) - slope) / (late - slope * (t2 - t0)))


class RateSearch:
    """Hill climbing on the commit rate, one trial per check period.

    Args:
        start: the rate of each search's first trial.
        target: see `ADSP`.

    Attributes:
        commits: the rate of the next period.
        searching: whether that period is a trial.
    """

    def __init__(self, start: int, target: float):
        self._start, self._target = start, target
        self._loss = math.inf
        self._restart()

    def _restart(self) -> None:
        self.commits, self.searching = self._start, True
        self._best, self._periods, self._aim = -math.inf, 0, self._target

    def checked(self, points: Sequence[Point]) -> None:
        """Take the losses of a period, three or more, in order of time."""
        before, self._loss = self._loss, statistics.fmean(loss for _, loss in points)
        self._periods += 1
        if self._loss >= _JUMP * before or self._periods >= _EPOCH:
            self._restart()
        elif self.searching:
            self._aim = self._aim or self._loss / 2
            thirds = torch.tensor(points, dtype=torch.float64, device="cpu").tensor_split(3)
            means = [(float(x[:, 0].mean()), float(x[:, 1].mean())) for x in thirds]
            found = reward(means, self._aim)
            self.searching, self._best = found > self._best, found
            self.commits += 1 if self.searching else -1


class _Rule(ChangesRule):
    """The paper's C_target rises steadily here, so that workers needn't commit at one moment. A
    restarted server begins a new search."""

    numbers = ("loss", "cycle")

    def __init__(self, center: Center, method: ADSP):
        super().__init__(center, method.down)
        self._method = method
        self._search = RateSearch(method.commits, method.target)
        self._check = method.check
        self._last = self._checked = center.now()
        self._target = self._searched = 0.0
        self._due: dict[int, float] = {}  # the target at which a worker's next commit is due
        self._cycles: dict[int, tuple[float, float]] = {}
        self._points: list[Point] = []

    def check_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        (ChangesRule if self._method.density < 1 else Rule).check_tensors(self, tensors)

    def commit(self, worker: int, message: Message) -> Replies:
        share = 1 / len(self.workers)
        if self._method.local == "steps":
            self.add(worker, message, share)
        else:
            self.center.apply(message.tensors[0] * (share * message.weight))
            self.spend_passes(3)
        if not self._method.check:
            self._scale_check(worker, message.numbers["cycle"])
        now = self.center.now()
        self._target += (now - self._last) * self._search.commits / self._check
        self._last = now
        if self._method.rate == "search" and math.isfinite(message.numbers["loss"]):
            self._observe(now, message.numbers["loss"])
        commits = self._search.commits
        # A worker that has slept makes up for one period at most.
        ahead = min(2, max(-commits, self._due.get(worker, self._target) + 1 - self._target))
        self._due[worker] = self._target + ahead
        seconds = max(0.0, ahead) * self._check / commits
        return {worker: self.reply(worker, self._method.density, seconds=seconds)}

    def forget(self, worker: int) -> Replies:
        self._due.pop(worker, None)
        self._cycles.pop(worker, None)
        return super().forget(worker)

    def _scale_check(self, worker: int, cycle: float) -> None:
        # The shorter of a worker's last two cycles counts, so that one pause changes nothing.
        before = self._cycles.get(worker, (0.0, self._check / _CYCLES or cycle))[1]
        self._cycles[worker] = before, cycle
        wanted = _CYCLES * max(1e-9, *map(min, self._cycles.values()))
        if not wanted / 1.5 < self._check < 1.5 * wanted:  # small changes would blur the trials
            self._check = wanted
            self._due.clear()  # debts of a period that was too short
            if self.may_warm_up:  # and its trials, which a script's first rank may have had alone
                self._search = RateSearch(self._method.commits, self._method.target)
                self._checked, self._points = self.center.now(), []
        elif self.may_warm_up and not self._search.searching:
            self._check = wanted  # one that is a third too short can go into commits alone

    def _observe(self, now: float, loss: float) -> None:
        self._points.append((now, loss))
        if now - self._checked < self._check or len(self._points) < 3:
            return
        self._searched += (now - self._checked) * self._search.searching
        self._search.checked(self._points)
        self._checked, self._points = now, []
        self.center.log(commit_rate=self._search.commits, search_seconds=self._searched)
