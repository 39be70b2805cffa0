"""DiLoCo and Local SGD on a server: federated rounds that close by a deadline.

Shape suffixes: P all parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, Protocol, TypeAlias

import torch

from thinwire._base.flat import is_finite
from thinwire.compress.topk import check_density
from thinwire.errors import InputError, NonFiniteError, check_choices
from thinwire.methods.averaging import ServerOptimizer, Tensors, UpdateCodec
from thinwire.methods.ranges import check_at_least
from thinwire.methods.rounds import Pace, check_outer, check_rounds, ramped
from thinwire.methods.serving import Center, Commit, Message, Replies, Rule, Served
from thinwire.worker import Worker

MEAN = {"outer_lr": 1.0, "outer_momentum": 0.0}
ROUNDS: dict[str, dict[str, Any]] = {
    "diloco": {},
    "localsgd": {"every": 8, **MEAN},
    "auto": {"every": 20, **MEAN},
}
"""The methods that are served as `Rounds`, with their defaults."""

_LEAST_ROUNDS = 8  # that `stretch` leaves of a run
_Codec: TypeAlias = Literal["none", "topk", "sign", "int8", "fp16", "bf16"]


@dataclass(frozen=True, kw_only=True)
class Rounds(Served):
    """Workers take local steps until a deadline; their mean change drives an outer Nesterov step.

    Changes are weighted by their samples. A round waits at most half its length after its first
    commit. A later one goes into the next round, scaled by 1 / √(1 + rounds late) as in FedBuff.

    Args:
        every: mean steps of a worker in a round.
        outer_lr: see `DiLoCo`.
        outer_momentum: likewise.
        pace: "equal" gives each worker `every` steps, and without `deadline` waits for all.
        deadline: seconds of a round; 0 derives them from `every` and the measured speeds.
        stretch: lengthens derived rounds to so many times the slowest exchange.
        up: compresses commits, with error feedback.
        down: likewise the replies.
        density: of "topk".
        lr_scale: multiplies the learning rate while there are several workers, as in `LocalSGD`.
        lr_ramp: steps in which that factor rises from 1.
    """

    every: int = 30
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    pace: Pace = "speed"
    deadline: float = 0.0
    stretch: float = 0.0
    up: _Codec = "none"
    down: _Codec = "none"
    density: float = 0.1
    lr_scale: float = 1.0
    lr_ramp: int = 0

    local_steps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_rounds(self.every, self.pace, self.lr_scale, self.lr_ramp)
        check_choices(self)
        check_outer(self.outer_lr, self.outer_momentum)
        check_at_least(0, deadline=self.deadline, stretch=self.stretch)
        check_density(self.density)
        if self.density != Rounds.density and "topk" not in (self.up, self.down):
            raise InputError(f"density = {self.density} has no effect without up or down = topk")

    def __str__(self) -> str:
        length = f"{self.every} steps"
        if self.pace == "speed":
            longer = " (more on a slow link)" if self.stretch else ""
            length = f"{self.deadline:g} s" if self.deadline else f"about {length}{longer}"
            length += ", faster workers take more"
        outer = f"outer_lr {self.outer_lr:g}, outer_momentum {self.outer_momentum:g}"
        return f"rounds of {length}; {outer}"

    @property
    def period(self) -> int:
        """See `Method`."""
        return self.every

    @property
    def chooses_bits(self) -> bool:
        """Whether the server says for each round if it travels whole or in 8 bits."""
        return False

    def codecs(self) -> list[UpdateCodec | None]:
        """For compressed commits and for compressed replies."""
        names = ("int8", "int8") if self.chooses_bits else (self.up, self.down)
        texts = (f"topk:{self.density}" if x == "topk" else x for x in names)
        return [None if text == "none" else UpdateCodec(text) for text in texts]

    def is_compressed(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Whether a commit with these tensors is. One that is sent again may be of a round with
        other settings than the present ones."""
        return len(tensors) > 1 if self.chooses_bits else self.up != "none"

    def rule(self, center: Center) -> Rule:
        """See `Served`."""
        return RoundsRule(center, self)

    def work(self, w: Worker, commit: Commit) -> None:
        """See `Served`."""
        (up, down), told = self.codecs(), w.state.fetched
        start_P, unsent_P, trip = w.params.to("cpu", copy=True), None, 0.0
        while True:
            began = w.comm.now()
            steps, short = self._local_steps(w, told["seconds"] - trip, told)
            if not steps:
                return
            sent = w.comm.now()
            tensors = (w.params.cpu() - start_P,)
            if not is_finite(tensors[0]):
                raise NonFiniteError("the parameters are NaN or infinite")
            if up is not None and told.get("up", True):
                tensors, unsent_P = up.encode(tensors[0].float(), unsent_P, seed=0)
            elif unsent_P is not None:
                tensors, unsent_P = (tensors[0].add_(unsent_P),), None
            times = {"step": (sent - began) / steps, "trip": trip}
            numbers = {"round": told["round"], "short": short, "length": w.plan.steps, **times}
            reply = commit(Message(tensors, numbers))
            if reply is None:
                return
            told = reply.numbers
            if down is not None and "compressed" in told:
                start_P.add_(down.decode(reply.tensors, len(start_P)))
            else:
                start_P.copy_(reply.tensors[0])
            w.params.copy_(start_P)
            trip = max(0.0, w.comm.now() - sent - told["held"])

    def _local_steps(
        self, w: Worker, seconds: float, told: Mapping[str, float]
    ) -> tuple[int, bool]:
        """How many were taken, and whether the training's end has cut them short."""
        began, first, steps = w.comm.now(), w.replica.done, 0
        stride, every = told["stride"], told.get("every", self.every)
        lr_scale, lr_ramp = told.get("lr_scale", 1.0), int(told.get("lr_ramp", 0))
        while True:
            before = steps
            for batch in w.batches(1):
                scale = ramped(lr_scale, lr_ramp, first + steps * stride)
                # Not `w.apply`, which scales no rate in a world of one.
                w.replica.apply(w.gradient(batch), scale)
                steps += 1
            if steps == before:
                return steps, True
            w.progress((first + steps * stride) * w.plan.global_batch)
            due = (w.comm.now() - began) * (1 + 0.5 / steps) >= seconds
            if due or (math.isinf(seconds) and steps >= every):
                return steps, False
            if w.replica.done >= w.plan.steps:
                return steps, True


class RoundsChooser(Protocol):
    """Changes the settings of `Rounds` between two rounds.

    Attributes:
        settings: those that replace the method's own.
    """

    settings: dict[str, Any]

    def see(self, worker: int, step: float, trip: float, narrow: bool) -> None:
        """A commit has come, compressed or not, with the seconds of a step and of an exchange."""

    def forget(self, worker: int) -> None:
        """A worker has left."""

    def choose(self, workers: Sequence[int], length: float) -> None:
        """A round has ended, in a run of `length` steps of all workers together."""

    def state_dict(self) -> dict[str, Any]:
        """What a restart needs."""
        ...

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Continue from a saved state; None if the folder has none."""


class RoundsRule(Rule):
    """A worker's clock is the round whose model it has. The center holds what workers start from;
    its distance to `exact_P` is the error memory of the replies."""

    numbers = ("round", "short", "length", "step", "trip")
    saved = ("round", "exact_P", "sum_P", "samples", "short", "moments")

    def __init__(self, center: Center, method: Rounds, chooser: RoundsChooser | None = None):
        super().__init__(center)
        self.round, self.samples, self.short = 1, 0, True
        dtype = torch.promote_types(center.params.dtype, torch.float32)
        self.exact_P = center.params.to(dtype, copy=True)
        self.sum_P = torch.zeros_like(self.exact_P)
        self.moments: dict[str, torch.Tensor] = {}
        self._method = self._asked = method
        self._chooser = chooser
        self._follow_choice()
        self._up, self._down = method.codecs()
        for codec in filter(None, (self._up, self._down)):  # compile kernels before anybody waits
            codec.decode(codec.encode(self.exact_P.float(), None, seed=0)[0], len(self.exact_P))
        self._held: dict[int, float] = {}
        self._times: dict[int, tuple[float, float]] = {}  # of a step and of an exchange
        self._opened: float | None = None
        self._planned = self._length = math.inf

    def _follow_choice(self) -> None:
        if self._chooser is not None:
            self._method = replace(self._asked, **self._chooser.settings)

    def state_dict(self) -> dict[str, Any]:
        chosen = {} if self._chooser is None else {"chosen": self._chooser.state_dict()}
        return super().state_dict() | chosen

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        if self._chooser is not None:
            self._chooser.load_state_dict(state.get("chosen"))
            self._follow_choice()

    def joined(self, worker: int) -> None:
        self.workers[worker] = 0

    def fetched(self, worker: int) -> dict[str, float]:
        now = self.center.now()
        self._held.pop(worker, None)
        if self._opened is None or self.round not in self.workers.values():
            self._opened = now
            self._planned = self._seconds() if self._method.pace == "speed" else math.inf
        self.workers[worker] = self.round
        stride = len(self.workers)
        if self._planned < math.inf and worker in self._times:
            own = self._times[worker][0]
            stride = sum(own / self._times.get(each, (own,))[0] for each in self.workers)
        left, method = self._opened + self._planned - now, self._method
        settings = {"every": method.every, "up": method.up != "none"}
        settings["lr_scale"] = method.lr_scale if len(self.workers) > 1 else 1.0
        settings["lr_ramp"] = method.lr_ramp * len(self.workers)  # in steps of all together
        return {"round": self.round, "seconds": left, "stride": stride, **settings}

    def pending(self) -> int:
        return self.samples

    def forget(self, worker: int) -> Replies:
        self._held.pop(worker, None)
        self._times.pop(worker, None)
        if self._chooser is not None:
            self._chooser.forget(worker)
        return {}

    def max_bytes(self) -> int:
        return 8 * len(self.sum_P) + 1024 if self._up else super().max_bytes()

    def check_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        if self._up is None or not self._asked.is_compressed(tensors):
            super().check_tensors(tensors)
        elif not is_finite(self._up.decode(tensors, len(self.sum_P))):
            raise InputError("a compressed commit holds NaN or infinity")

    def commit(self, worker: int, message: Message) -> Replies:
        numbers, tensors, replies = message.numbers, message.tensors, {}
        if numbers["round"] > self.round:  # the server had got that far before its restart
            replies = self._close(int(numbers["round"]))
            self.workers[worker] = 0
        late = self.round - numbers["round"]
        narrow = self._asked.is_compressed(tensors)
        change_P = self._up.decode(tensors, len(self.sum_P)) if self._up and narrow else tensors[0]
        self.sum_P.add_(change_P, alpha=message.samples / math.sqrt(1 + late))
        self.samples += message.samples
        self.short = self.short and bool(numbers["short"])
        self._times[worker] = max(1e-9, numbers["step"]), numbers["trip"]
        self._length = numbers["length"]
        if self._chooser is not None:
            self._chooser.see(worker, *self._times[worker], narrow)
        replies.pop(worker, None)
        if late and self.round in self.workers.values():
            return replies | {worker: self.model(**self.fetched(worker), held=0.0)}
        self._held[worker] = self.center.now()
        return replies

    def due(self) -> float:
        if not self._held:
            return math.inf
        first, seconds = min(self._held.values()), self._seconds()
        if self._method.pace == "equal" and not self._method.deadline:
            seconds = math.inf
        awaited = any(
            clock in (0, self.round) and sum(self._times.get(worker, ())) <= 1.5 * seconds
            for worker, clock in self.workers.items()
            if worker not in self._held
        )
        return first + seconds / 2 if awaited else first

    def tick(self) -> Replies:
        return self._close(self.round + 1)

    def finish(self) -> None:
        self._close(self.round + 1)
        self.center.params.copy_(self.exact_P)

    def _seconds(self) -> float:
        """The length of a round; infinite until a speed is known."""
        method = self._method
        if method.deadline or not self._times:
            return method.deadline or math.inf
        speed = sum(1 / step for step, _ in self._times.values())
        trip = max(trip for _, trip in self._times.values())
        stretched = min(method.stretch * trip, self._length / _LEAST_ROUNDS / speed)
        return trip + max(method.every * len(self._times) / speed, stretched)

    def _close(self, following: int) -> Replies:
        method, now = self._method, self.center.now()
        if self.samples:
            mean_P = self.exact_P.add(self.sum_P, alpha=1 / self.samples)
            outer = ServerOptimizer("nesterov", method.outer_lr, method.outer_momentum)
            outer.state = self.moments
            plain = self.short or (method.outer_lr, method.outer_momentum) == (1, 0)
            self.exact_P = mean_P if plain else outer.step(self.exact_P, mean_P)
            self.sum_P.zero_()
        patch, replies = self._publish(), {}
        current = [worker for worker in self._held if self.workers[worker] == self.round]
        self.center.log(round=self.round, waited=now - min(self._held.values(), default=now))
        self.round, self.samples, self.short = following, 0, True
        if self._chooser is not None and self._held:
            self._chooser.choose(list(self.workers), self._length)
            self._follow_choice()
            if not self._method.outer_momentum:
                self.moments.clear()
        for worker, since in list(self._held.items()):
            numbers = self.fetched(worker) | {"held": now - since}
            if patch and worker in current:
                replies[worker] = Message(patch, numbers | {"compressed": 1})
            else:
                replies[worker] = self.model(**numbers)
        return replies

    def _publish(self) -> Tensors:
        """Move the center toward `exact_P`; returns the compressed change if that is smaller."""
        shared_P = self.center.params
        if self._down is not None and self._method.down != "none":
            patch, _ = self._down.encode((self.exact_P - shared_P).float(), None, seed=0)
            if sum(x.nbytes for x in patch) < shared_P.nbytes:
                shared_P.add_(self._down.decode(patch, len(shared_P)))
                return patch
        shared_P.copy_(self.exact_P)
        return ()
