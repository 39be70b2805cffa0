"""The server's part of a round: it takes replies and failures, and says who trains next.

Shape suffixes: P the parameters that travel.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

import msgspec
from torch import nn

from thinwire.errors import InputError
from thinwire.federated.astw import LastUploads, Layers
from thinwire.federated.message import Message, group, numbered
from thinwire.federated.privacy.sums import TooFewSitesError
from thinwire.federated.settings import Settings, codec_of, name_of_average
from thinwire.federated.weights import Weights, checksum, diverged
from thinwire.methods.averaging import Mean, ServerOptimizer, Tensors, choose
from thinwire.seeds import seed_for

_PATIENCE = 4
"""Deadlines after which a silent client's job counts as lost, so that it can be chosen again."""

_MAX_PATCHES = 64
"""A packet has at most 255 buffers, and a patch up to three."""


@dataclass(kw_only=True)
class Round:
    """What happened in a round, or in one of its several averages.

    Attributes:
        number: from 1.
        time: seconds on the driver's clock at its end.
        clients: whose updates were averaged; without any, the model stayed as it was.
        left_out: the reason, by client.
        loss: the clients' training loss, weighted by their data.
        seen: samples that their local steps went through.
        staleness: the age of the oldest update, in rounds.
        up: bytes received.
        down: bytes sent.
        scores: of the new model, where the driver has evaluated it.
    """

    number: int
    time: float = 0.0
    clients: list[str] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    loss: float = math.nan
    seen: int = 0
    staleness: int = 0
    up: int = 0
    down: int = 0
    scores: dict[str, Any] = field(default_factory=dict)


def _merged(number: int, averages: Sequence[Round]) -> Round:
    """A round from its averages. A client that was in only some is in `clients` and `left_out`."""
    if len(averages) == 1:
        return averages[0]
    trained = [each for each in averages if each.seen]
    seen = sum(each.seen for each in trained)
    return Round(
        number=number,
        time=averages[-1].time,
        clients=sorted({name for each in averages for name in each.clients}),
        left_out={name: why for each in averages for name, why in each.left_out.items()},
        loss=sum(each.loss * each.seen for each in trained) / seen if seen else math.nan,
        seen=seen,
        up=sum(each.up for each in averages),
        down=sum(each.down for each in averages),
    )


@dataclass
class _Job:
    round: int
    due: float
    patched: bool
    late: bool = False


class _Reply(msgspec.Struct):
    round: int
    samples: Annotated[int, msgspec.Meta(ge=0, le=2**53)] = 0
    seen: int = 0
    loss: float = 0.0
    error: str = ""
    traceback: str = ""
    resend: bool = False
    layout: dict[str, str] | None = None


class Server:
    """The global model and the state of the open round. It never blocks and reads no clock.

    A driver reports events with `join`, `leave`, `receive` and `fail`, and calls `assign` after
    each and when `due` has come. Updates are added in the order of the clients' names, so the order
    of arrival changes no bit of a synchronous round.

    Each of a round's `Settings.averages` is an exchange of its own. What jobs and replies call
    their round is the number of that exchange in the run.

    Attributes:
        rounds: those that are closed.
        num_averages: the exchanges that are closed.
        first_traceback: of the first client that raised an exception, with its name.
    """

    def __init__(self, model: nn.Module, settings: Settings):
        if settings.secure or settings.epsilon is not None:
            raise InputError("secure and epsilon need the server of `federated.summed.server_for`")
        self.settings = s = settings
        self.rounds: list[Round] = []
        self.num_averages = 0
        self._averages: list[Round] = []  # of the round that had the last one
        self.first_traceback = ""
        self._weights = Weights(model, s.share)
        self._params_P, self._buffers = self._weights.read()
        self._layers = Layers(self._weights, s)
        shallow_P = self._layers.shallow_P
        self._last = None if shallow_P is None else LastUploads(shallow_P, s.astw_fade)
        self._optimizer = ServerOptimizer(s.server, s.server_lr, s.server_momentum)
        self._up, self._down = codec_of(s.up), codec_of(s.down)
        # What clients start from. Its distance to the parameters is the downloads' error memory.
        self._shared_P, self._checksum = self._params_P, 0
        self._patches: list[Tensors] = []
        self._bases: dict[str, int] = {}
        self._present: dict[str, None] = {}
        self._jobs: dict[str, _Job] = {}
        self._resend: list[str] = []
        self._open()

    @property
    def model(self) -> nn.Module:
        """The model, with the global weights written into it."""
        self._weights.write(self._params_P, self._buffers)
        return self._weights.model

    @property
    def done(self) -> bool:
        """Whether all rounds are closed."""
        return len(self.rounds) >= self.settings.rounds

    @property
    def last_clients(self) -> list[str]:
        """Those whose updates are in the last average."""
        last = self._averages or self.rounds
        return last[-1].clients if last else []

    @property
    def working(self) -> list[str]:
        """The clients whose replies are outstanding."""
        return list(self._jobs)

    @property
    def due(self) -> float | None:
        """When `assign` must be called even if nothing happens."""
        if not self.settings.deadline:
            return None
        return min((job.due for job in self._jobs.values()), default=None)

    def join(self, name: str) -> None:
        """A client can be chosen from now on."""
        self._present[name] = None

    def leave(self, name: str, why: str = "has left") -> None:
        """A client is gone until it joins again."""
        self._present.pop(name, None)
        self.fail(name, why)

    def fail(self, name: str, why: str) -> None:
        """No usable reply to a client's job will come."""
        job = self._jobs.pop(name, None)
        if job is not None and not job.late:
            self._round.left_out[name] = why

    def receive(self, name: str, message: Message) -> None:
        """Take a reply. A bad one leaves its client out; a late or repeated one is ignored."""
        self._round.up += message.nbytes
        job = self._jobs.get(name)
        try:
            reply = msgspec.convert(message.info, _Reply)
            if job is None or reply.round != job.round:
                return
            if reply.resend and job.patched:
                del self._jobs[name], self._bases[name]
                self._resend += [] if job.late else [name]
                return
            why = self._objection(reply, message)
        except (msgspec.ValidationError, InputError) as error:
            self.fail(name, f"sent a malformed reply: {error}")
            return
        if reply.traceback and not self.first_traceback:
            self.first_traceback = f"{name}, round {job.round}:\n{reply.traceback}"
        if why:
            self.fail(name, why)
            return
        del self._jobs[name]
        if self._down:
            self._bases[name] = job.round
        if not job.late:
            self._updates[name] = reply, message

    def assign(self, now: float = 0.0) -> dict[str, Message]:
        """Close the round if it is complete, and return the jobs to send, by client.

        Raises:
            TooFewSitesError: the round has fewer clients than `min_sites`. It stays open.
        """
        if self.done:
            return {}
        self._expire(now)
        full = 0 < self.settings.buffer <= len(self._updates)
        jobs = {} if full else self._start(now)
        heard = self._begun or self._updates or self._round.left_out
        if full or (heard and all(job.late for job in self._jobs.values())):
            self._close(now)
            return {} if self.done else self._start(now)
        return jobs

    def attribute(self, clients: list[str], left_out: dict[str, str]) -> None:
        """Say who is in the last average, if one reply has stood for several clients."""
        last = self._averages[-1]
        assert last.clients, last.left_out
        last.clients, last.left_out = clients, left_out
        if len(self._averages) == self.settings.averages:
            self.rounds[-1] = _merged(len(self.rounds), self._averages)

    def _open(self) -> None:
        self._round, self._begun = Round(number=self.num_averages + 1), False
        self._updates: dict[str, tuple[_Reply, Message]] = {}
        if self._down:
            self._checksum = checksum(self._shared_P)

    def _expire(self, now: float) -> None:
        deadline = self.settings.deadline
        for name, job in list(self._jobs.items()) if deadline else ():
            if job.due <= now and job.late:
                del self._jobs[name]
            elif job.due <= now:
                job.late, job.due = True, now + (_PATIENCE - 1) * deadline
                self._round.left_out[name] = f"missed the deadline of {deadline:g} s"

    def _start(self, now: float) -> dict[str, Message]:
        s, jobs = self.settings, {}
        while self._resend:
            if (name := self._resend.pop()) in self._present:
                jobs[name] = self._job(name, now)
        if s.buffer or not self._begun:
            busy = {*self._jobs, *self._updates, *self._round.left_out}
            idle = sorted(name for name in self._present if name not in busy)
            working = sum(not job.late for job in self._jobs.values())
            count = max(0, s.per_round - working) if s.per_round else len(idle)
            for name in choose(idle, count, s.seed, len(self.rounds)):
                jobs[name] = self._job(name, now)
        return jobs

    def _job(self, name: str, now: float) -> Message:
        number, tensors = self._round.number, numbered("buffers", self._buffers)
        seed = seed_for(self.settings.seed, len(self.rounds) + 1, name)
        info = {"round": number, "seed": seed, "model": self._weights.digest}
        if self.settings.averages > 1:
            info["averages"] = self.settings.averages
        behind = number - self._bases.get(name, -_MAX_PATCHES)
        patched = behind <= len(self._patches)
        if patched:
            info |= {"patches": behind, "checksum": self._checksum}
            for i in range(behind):
                tensors |= numbered(f"patch{i}", self._patches[i - behind])
        else:
            tensors["params"] = self._shared_P
        self._jobs[name], self._begun = _Job(number, now + self.settings.deadline, patched), True
        job = Message(tensors, info)
        self._round.down += job.nbytes
        return job

    def _objection(self, reply: _Reply, message: Message) -> str:
        if reply.layout is not None:
            return f"holds another model: {self._weights.difference(reply.layout)}"
        if reply.error or not reply.samples:
            return reply.error or "has no training samples"
        return "sent NaN or infinite values" if diverged(*self._proposal(reply, message)) else ""

    def _proposal(self, reply: _Reply, message: Message) -> Tensors:
        """The round's parameters and the buffers, if this update were the only one."""
        params = self._params_P[self._layers.uploaded(reply.round)]
        change = group("change", message.tensors)
        if change and self._up:
            change = (self._up.decode(change, len(params)).to(params.dtype),)
        whole = [x for name, x in message.tensors.items() if name == "params"]
        found = (*change, *whole, *group("buffers", message.tensors))
        theirs, ours = (
            [(*x.shape, x.dtype) for x in each] for each in (found, (params, *self._buffers))
        )
        if theirs != ours:
            raise InputError(f"it holds {theirs}, and the model needs {ours}")
        if not change:
            return found
        discount = (1 + self._round.number - reply.round) ** -0.5  # FedBuff's, for stale updates
        return params.add(change[0], alpha=discount), *found[1:]

    def _close(self, now: float) -> None:
        closed, mean, loss = self._round, Mean(), 0.0
        fewest = self.settings.min_sites
        if (count := len(self._present if self.settings.buffer else self._updates)) < fewest:
            name = name_of_average(closed.number, self.settings.averages)
            text = f"{name} needs {fewest} sites (--min-sites), and has {count}"
            raise TooFewSitesError(text, closed.left_out)
        closed.time, closed.clients = now, sorted(self._updates)
        for name in closed.clients:
            reply, message = self._updates.pop(name)
            proposal = self._proposal(reply, message)
            mean.add(proposal, reply.samples)
            if self._last:
                self._last.keep(name, closed.number, reply.samples, proposal[0])
            loss += reply.loss * reply.samples
            closed.seen += reply.seen
            closed.staleness = max(closed.staleness, closed.number - reply.round)
        if closed.clients:
            mean_P, *buffers = mean.result()
            if self._last:
                mean_P = self._last.mean(self._params_P)
            self._params_P = self._optimizer.step(self._params_P, mean_P)
            self._buffers, closed.loss = tuple(buffers), loss / mean.weight
        self._publish()
        self._averages = [*self._unfinished(), closed]
        self.num_averages += 1
        if len(self._averages) == self.settings.averages:
            self.rounds.append(_merged(len(self.rounds) + 1, self._averages))
        self._open()

    def _unfinished(self) -> list[Round]:
        """The closed averages of the open round."""
        return self._averages if len(self._averages) < self.settings.averages else []

    def _publish(self) -> None:
        """Move what clients start from toward the new parameters."""
        if self._down is None:
            self._shared_P = self._params_P
            return
        seed = seed_for(self.settings.seed, "down", self._round.number)
        patch, _ = self._down.encode(self._params_P - self._shared_P, None, seed)
        self._shared_P = self._shared_P + self._down.decode(patch, len(self._shared_P))
        # A client that is further behind gets the whole model, which is then smaller.
        useful = min(_MAX_PATCHES, self._shared_P.nbytes // sum(x.nbytes for x in patch))
        self._patches = [*self._patches, patch][-useful:] if useful else []

    def state_dict(self) -> dict[str, Any]:
        """Tensors and JSON values as of the last average; a restart repeats the open one."""
        return {
            "layout": self._weights.layout,
            "params": self._params_P,
            "buffers": list(self._buffers),
            "optimizer": dict(self._optimizer.state),
            "shared": self._shared_P,
            "patches": [list(patch) for patch in self._patches],
            "bases": dict(self._bases),
            "uploads": [dict(kept) for kept in self._last.state] if self._last else [],
            "rounds": [dict(vars(each)) for each in self.rounds],
            "averages": [dict(vars(each)) for each in self._unfinished()],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume, before the first `assign`. Raises `InputError` for another model's state."""
        if state["layout"] != self._weights.layout:
            difference = self._weights.difference(state["layout"], "in the checkpoint")
            raise InputError(f"the checkpoint holds another model: {difference}")
        self._params_P, self._buffers = state["params"], tuple(state["buffers"])
        self._optimizer.state = dict(state["optimizer"])
        self._shared_P, self._bases = state["shared"], dict(state["bases"])
        self._patches = [tuple(patch) for patch in state["patches"]]
        if self._last:
            self._last.state = [dict(kept) for kept in state["uploads"]]
        self.rounds = [Round(**each) for each in state["rounds"]]
        self._averages = [Round(**each) for each in state.get("averages", ())]
        self.num_averages = len(self.rounds) * self.settings.averages + len(self._averages)
        self._open()
