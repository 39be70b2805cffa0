"""Parameter-server methods, independent of the transport.

The server side of a method is a `Rule`, which answers commits and never blocks. The worker side is
a program that calls `commit`. `Served` connects them for a fixed set of ranks; `thinwire serve`
connects them for workers that come and go. The transport counts samples, evaluates and ends a run.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol, TypeAlias, runtime_checkable

import torch

from thinwire._base.observing import tell
from thinwire.errors import InputError, ThinwireError
from thinwire.methods.base import Method, Traits
from thinwire.methods.meetings import HasPlace, Meetings, numbers_of
from thinwire.wire._survivors import living_ranks
from thinwire.wire.base import ANY, Work
from thinwire.worker import Server, Worker

STALE = {"digits": {"": {"lr": 0.02}}, "*": {"": {"momentum": 0.0}}}
"""`Method.tuned` where each stale gradient is applied by itself: staleness acts as momentum."""


@dataclass(frozen=True)
class Message:
    """A commit or a reply.

    Args:
        tensors: 1-D; together no larger than the parameters. They may be views of what the sender
            writes later, so a transport copies or sends them at once.
        numbers: by name; "samples" is reserved for the transport.
        samples: that the worker has used since its last commit; the transport fills it in.
        weight: the size of the worker's batches over the mean size, where a script's ranks have
            unequal ones; the transport fills it in.
    """

    tensors: tuple[torch.Tensor, ...]
    numbers: Mapping[str, float] = field(default_factory=dict)
    samples: int = 0
    weight: float = 1.0


Replies: TypeAlias = dict[int, Message]
"""By worker. Each has one tensor of the parameters' size, or the number "compressed"."""

Commit: TypeAlias = Callable[[Message], Message | None]
"""Sends a commit and blocks until its reply has come; None says that the run is over."""


class Center(Protocol):
    """The server's model, or a slice of it, as a rule sees it."""

    @property
    def params(self) -> torch.Tensor:
        """(P,), written in place."""
        ...

    def apply(self, direction: torch.Tensor) -> None:
        """One step of the run's optimizer along (P,)."""
        ...

    def now(self) -> float:
        """Seconds on a monotonic clock; no rule saves them."""
        ...

    def spend(self, work: Work) -> None:
        """Charge computation on the virtual cluster; elsewhere nothing."""
        ...

    def log(self, **values: float) -> None:
        """Put numbers into the run record."""
        ...


class Rule(ABC):
    """The server side of a method, for any workers.

    Attributes:
        numbers: names of the numbers that each commit carries.
        saved: attributes that outlive a restart: tensors, numbers and lists of them. What a rule
            knows of single workers is not saved, for they join again.
        center: the model.
        workers: that have joined and not left, each with its clock. A newcomer's clock starts at
            the slowest worker's; rules that need clocks advance them.
        progress: the share of the training that is done; 0 where that isn't known.
        may_warm_up: whether the workers' first steps may be much slower than their later ones.
    """

    numbers: tuple[str, ...] = ()
    saved: ClassVar[tuple[str, ...]] = ()
    progress: float = 0.0
    may_warm_up: bool = True

    def __init__(self, center: Center):
        self.center = center
        self.workers: dict[int, int] = {}

    def joined(self, worker: int) -> None:
        """A worker has come, or come back."""
        self.workers.setdefault(worker, min(self.workers.values(), default=0))

    def left(self, worker: int) -> Replies:
        """A worker has gone. Returns the replies to those who waited for it."""
        self.workers.pop(worker, None)
        return self.forget(worker)

    def forget(self, worker: int) -> Replies:
        """Free what is kept for a worker that has left, and release those who waited for it."""
        return {}

    @abstractmethod
    def commit(self, worker: int, message: Message) -> Replies:
        """Take a commit, whose tensors are neither kept nor written.

        Returns:
            The replies that are due now. A worker without one waits for a later call's; if it
            commits again meanwhile, it gets one reply for both.
        """

    def release(self, worker: int) -> Replies:
        """Answer a waiting worker now, because the workers that it waits for may wait for it."""
        return {}

    def fetched(self, worker: int) -> Mapping[str, float]:
        """A worker of `thinwire serve` takes the model; it finds these in `w.state.fetched`."""
        return {}

    def pending(self) -> int:
        """Samples of commits that are taken, but not yet in the model that workers get."""
        return 0

    def due(self) -> float:
        """When the transport is to call `tick`, on the center's clock."""
        return math.inf

    def tick(self) -> Replies:
        """The replies whose time has come."""
        return {}

    def finish(self) -> None:  # noqa: B027 - few rules hold anything back
        """`thinwire serve` takes no more commits: put all of them into the model."""

    def remark(self) -> str:
        """What the user should be told when the run has ended, or ""."""
        return ""

    def max_bytes(self) -> int:
        """Of a commit's tensors."""
        return self.center.params.nbytes

    def check(self, message: Message) -> None:
        """Raise an InputError for a commit of a form that `commit` can't take."""
        if sorted(message.numbers) != sorted(self.numbers):
            raise InputError(f"a commit needs exactly the numbers {list(self.numbers)}")
        for name, value in message.numbers.items():
            if name != "loss" and not 0 <= value < 2**53:
                raise InputError(f"a commit has {name} = {value}; it must be finite and at least 0")
        self.check_tensors(message.tensors)

    def check_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        """See `check`; by default one tensor like the parameters is needed."""
        params_P = self.center.params
        if [(x.shape, x.dtype) for x in tensors] != [(params_P.shape, params_P.dtype)]:
            raise InputError(f"a commit needs one tensor of {len(params_P)} {params_P.dtype}")

    def model(self, **numbers: float) -> Message:
        """The reply that carries the parameters."""
        return Message((self.center.params,), numbers)

    def spend_passes(self, count: int) -> None:
        """Charge reading or writing so many vectors of the parameters' size."""
        self.center.spend(Work(memory_bytes=count * self.center.params.nbytes))

    def state_dict(self) -> dict[str, Any]:
        """What a restart needs beside the center; tensors are not copied."""
        return {name: getattr(self, name) for name in self.saved}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state; called before any worker joins."""
        for name in self.saved:
            setattr(self, name, state[name])


@dataclass(frozen=True, kw_only=True)
class Served(Method):
    """A method that consists of a rule and a worker's program.

    Attributes:
        shardable: whether the rule works on any slice of the parameters: it is element-wise,
            replies at once, and its replies carry no numbers.
        local_steps: whether workers step their own optimizers. The transport then tells them the
            run's samples with each reply (`Worker.progress`).
        waits_for_faster: whether a worker may wait for one that has taken more steps. Ranks that
            meet at equal steps would deadlock, so scripts refuse such a method unless it
            `follows_speed`. Its rule must then implement `release` and reply with "steps".
    """

    num_servers: ClassVar[int] = 1
    proposed: ClassVar[bool] = False  # samples per second say nothing about updates that come late
    shardable: ClassVar[bool] = False
    local_steps: ClassVar[bool] = False
    waits_for_faster: ClassVar[bool] = False

    @abstractmethod
    def rule(self, center: Center) -> Rule:
        """The server side, with no workers yet."""

    def work(self, w: Worker, commit: Commit) -> None:
        """The worker side; by default it commits each gradient and continues from the reply.

        It starts from the server's model, and returns when `commit` gives None or the batches end.
        It reads neither `w.rank` nor `w.size`.
        """
        for batch in w.batches(steps=math.inf):
            if not pull(w, commit(Message((w.gradient(batch),)))):
                return

    def worker(self, w: Worker) -> None:
        """See `Method`."""
        client = _Client(w, self.waits_for_faster)
        self.work(w, client.commit)
        # A user's loop has ended first: wait for the model that all end with.
        if not client.over:
            pull(w, client.commit(Message((torch.empty(0, device="cpu"),))))

    def server(self, s: Server) -> None:
        """See `Method`."""
        rule = self.rule(s)
        rule.may_warm_up = math.isinf(s.plan.steps)  # a script, and no built-in task
        _drive(s, rule, self.local_steps)


def served_traits(traffic: str, staleness: str) -> Traits:
    """The traits of a `Served` method."""
    return Traits(
        traffic=traffic,
        staleness=staleness,
        evaluate_at="call",
        packets_only=True,
        resumable=True,
        elastic=True,
    )


def pull(w: Worker, reply: Message | None) -> bool:
    """Give a worker the model of a reply; False where the run is over."""
    if reply is not None:
        with w.phase("apply"):
            w.params.copy_(reply.tensors[0])
    return reply is not None


def step_away(w: Worker) -> None:
    """Tell the server to hold no rank back for this one, which is about to wait for them."""
    w.send(w.size, torch.empty(0, device="cpu"), "commit", away=1)


@runtime_checkable
class WeighsUpdates(Protocol):
    """The server's body in a script, whose ranks' batches may be unequal.

    Attributes:
        update_weights: each rank's `Message.weight`; none while the batches are equal.
        committed_steps: the global step of each rank's last commit, where ranks may be lost.
    """

    update_weights: tuple[float, ...]
    committed_steps: dict[int, float]


class _Client:
    """A rank's connection to the server. An empty tensor means "done" in both directions."""

    def __init__(self, w: Worker, tells_place: bool = False):
        self.over = False
        self._script = w.replica if tells_place and isinstance(w.replica, HasPlace) else None
        self._w = w
        self._counted = w.begun

    def commit(self, message: Message) -> Message | None:
        w, numbers = self._w, dict(message.numbers)
        steps, self._counted = w.begun - self._counted, w.begun
        if steps > 1:
            numbers["samples"] = steps * w.plan.shares[w.rank]
        if self._script is not None:
            numbers |= numbers_of(self._script.place)
        if w.comm.may_lose and isinstance(w.replica, HasPlace):
            numbers["global step"] = w.replica.place.step
        w.send(w.size, message.tensors[0], "commit", *message.tensors[1:], **numbers)
        reply = w.receive(w.size, "reply")
        if not reply.tensors:
            raise ThinwireError(
                f"rank {w.rank}: the server died with rank 0; thinwire serve can restart a server"
            )
        if "samples" in reply.numbers:
            w.progress(reply.numbers["samples"])
        self.over = not reply[1].numel()
        return None if self.over else Message(reply.tensors, reply.numbers)


def _weight_of(rank: int, weights: Sequence[float], s: Server) -> float:
    """See `Message.weight`. The mean is that of the ranks which aren't lost."""
    living = living_ranks(s.comm)
    if len(living) < len(weights):
        return weights[rank] * len(living) / sum(weights[other] for other in living)
    return weights[rank] if weights else 1.0


def _drive(s: Server, rule: Rule, local_steps: bool) -> None:
    """Feed a rule with the ranks' commits until all are done or dead."""
    for rank in range(s.size):
        rule.joined(rank)
    samples = 0
    working = dict.fromkeys(range(s.size))
    waiting: dict[int, None] = {}
    ended: list[int] = []
    meetings = Meetings()
    weighing = s.replica if isinstance(s.replica, WeighsUpdates) else None
    s.evaluate(samples)
    while working:
        due, replies = rule.due(), {}
        came = s.receive(ANY, "commit") if math.isinf(due) else s.receive(ANY, "commit", until=due)
        if came is None:
            replies = rule.tick()
        elif "away" in came.numbers:
            waiting.pop(came[0], None)
            meetings.away(came[0])
        elif not came[1].numel():
            rank = came[0]
            waiting.pop(rank, None)
            ended += [rank] if came.tensors else []
            working.pop(rank, None)
            replies = rule.left(rank) if samples < s.plan.samples else {}
        elif samples >= s.plan.samples:
            waiting[came[0]] = None
        else:
            rank = came[0]
            waiting[rank] = None
            numbers = dict(came.numbers)
            if weighing and "global step" in numbers:
                weighing.committed_steps[rank] = numbers.pop("global step")
            meetings.committed(rank, numbers)
            # A script's ranks tell their places, and its plan is endless. A task's plan ends.
            rule.progress = max(meetings.progress, samples / s.plan.samples)
            used = int(numbers.pop("samples", s.plan.shares[rank]))
            tensors = tuple(x.to(s.params.device) for x in came.tensors)
            weight = _weight_of(rank, weighing.update_weights if weighing else (), s)
            replies = rule.commit(rank, Message(tensors, numbers, used, weight))
            samples += used
            s.evaluate(samples, final=samples >= s.plan.samples)
        over = samples >= s.plan.samples
        if not (over and local_steps):  # they would start a whole round in vain
            progress = {"samples": samples} if local_steps else {}
            for rank, reply in replies.items():
                meetings.replied(rank, reply.numbers.get("steps", 1))
            computing = [each for each in working if each in replies or each not in waiting]
            for rank in [each for each in waiting if each not in replies]:
                if not meetings.may_hold(rank, computing):
                    for released, reply in rule.release(rank).items():
                        meetings.replied(released, reply.numbers.get("steps", 1))
                        replies[released] = reply
            for rank in [each for each in replies if each in waiting]:
                del waiting[rank]
                (first, *more), numbers = replies[rank].tensors, replies[rank].numbers
                s.send(rank, first, "reply", *more, **numbers, **progress)
        while over and waiting:
            rank = waiting.popitem()[0]
            del working[rank]
            s.send(rank, torch.empty(0, device="cpu"), "reply")
    if math.isinf(s.plan.steps) and (remark := rule.remark()):  # a task ends with a report
        tell(remark)
    for rank in ended:
        s.send(rank, s.params, "reply")
