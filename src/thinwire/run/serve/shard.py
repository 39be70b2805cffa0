"""What a server does with each request: a method's rule under one lock, each commit at most once.

No socket is touched under the lock, so a slow or dead worker holds up only its own thread.

After a restart workers send their unsaved commits again. Those are applied in their original order
and before any new one: momentum depends on the order, and a gradient taken on a half-restored model
would repeat what the missing commits are about to do.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
import torch

from thinwire.checkpoints._copy import copied
from thinwire.errors import InputError, NonFiniteError
from thinwire.methods.serving import Message, Replies
from thinwire.run.serve.agreement import Agreement
from thinwire.run.serve.center import ShardCenter
from thinwire.run.serve.connection import Buffers
from thinwire.run.serve.facts import short_digest
from thinwire.run.serve.job import NO_BUFFERS, AbstractSetup
from thinwire.run.serve.outliers import Outlier
from thinwire.run.serve.protocol import (
    DIVERGED,
    Commit,
    Draw,
    Join,
    ProtocolError,
    State,
    Welcome,
    pack_numbers,
    unpack_numbers,
)
from thinwire.run.serve.roster import Member, Roster
from thinwire.run.serve.screening import Screening
from thinwire.wire.packet import Packet

MAX_WORKERS = 256
"""Connected at one time."""

RETURN_WITHIN = 0.5
"""Seconds that a restarted server waits, after the first worker, for others with commits."""

Answer: TypeAlias = tuple[State, tuple[torch.Tensor, ...]]


@dataclass(eq=False)
class Session:
    """One connection of a member.

    Args:
        member: whose.
        hang_up: ends the connection.
        join: what it has said of itself.
        done: whether its script's loop has ended.
        waiting: whether the rule owes it a reply.
        reply: a private copy of the rule's, until it is sent.
        outlier: why its last commit was dropped; None if it was applied.
        counted: whether the model has one of its commits.
    """

    member: Member
    hang_up: Callable[[], None]
    join: Join
    done: bool = False
    waiting: bool = False
    reply: Message | None = None
    outlier: Outlier | None = None
    counted: bool = False


class Shard:
    """The shared state of one server. Any thread may call its methods.

    Args:
        setup: the job.
        center: this shard's part of the model.
        journal: see `Roster`.
        saved: what `snapshot` gave before a restart, or None.
        timeout: seconds after which a silent peer is given up; no request waits that long.
        last_sample: commits are taken until the model has learnt from so many samples.
        wait_for: workers that must have joined before a new run starts.

    Attributes:
        lock: guards everything here; notified at each change.
        commits: in the model.
        dropped: commits that were far outside the others.
        screening: says which those are.
        buffers: for commits and replies.
        max_bytes: of a commit's tensors.
        sent: bytes of replies and models.
        began: when training began or resumed, on `time.monotonic`.
        complete: set when no more commits are taken.
        failure: see `fail`.
    """

    def __init__(
        self,
        setup: AbstractSetup,
        center: ShardCenter,
        journal: Path,
        saved: Mapping[str, Any] | None,
        *,
        timeout: float,
        last_sample: float,
        wait_for: int,
    ):
        self.lock = threading.Condition()
        self.center = center
        self.commits = self.dropped = self.sent = self._drawn = 0
        self._setup, self._num_rates = setup, len(setup.rates())
        command = setup.command, setup.fingerprint.facts, setup.plan.steps
        self._agreement = Agreement(
            saved or {}, short_digest(repr(command)), setup.fingerprint.remarks
        )
        self._losses = [0.0, 0]  # summed over samples, and those samples
        self.screening = Screening(setup, center)
        if saved is not None:
            center.load_state_dict(saved["center"])
        self._rule = setup.method.rule(center)
        if saved is not None:
            self._rule.load_state_dict(saved["rule"])
            self.commits, self.sent = saved["commits"], saved["sent"]
            self._drawn, self.dropped = saved.get("drawn", 0), saved.get("dropped", 0)
            self._losses = list(saved.get("losses", self._losses))
            self.screening.load_state_dict(saved.get("sizes", ()))
        self.max_bytes = self._rule.max_bytes() + center.buffers.nbytes
        self.buffers = Buffers(center.params.nbytes)
        self.roster = Roster(journal, None if saved is None else saved["members"])
        self.began: float | None = None
        self.complete = threading.Event()
        self.failure: Exception | None = None
        self._timeout, self._last_sample, self._wait_for = timeout, last_sample, wait_for
        self._over = self._closed = False
        self._sessions: dict[int, Session] = {}
        self._first_join = math.inf
        # Who is to send commits again, each with a lower bound of the next one's position.
        self._resending: dict[int, int] = {}
        for member in self.roster.members.values():
            if member.present and member.reached > member.applied:
                self._resending[member.number] = 0
            member.present = False
        if center.samples >= last_sample:
            self.complete.set()

    @property
    def mean_loss(self) -> float:
        """The training loss over all steps in the model; NaN if workers have not told it."""
        return self._losses[0] / self._losses[1] if self._losses[1] else math.nan

    def join(self, join: Join, hang_up: Callable[[], None]) -> tuple[Session, Welcome]:
        """Admit a worker. Its older connection, if there is one, can commit nothing from now on."""
        with self.lock:
            known = self.roster.members.get(join.session)
            if known is not None and known.present:
                self.leave(self._sessions[known.number])
            if len(self._sessions) >= MAX_WORKERS:
                raise ProtocolError(f"the server is full: {MAX_WORKERS} workers are connected")
            warning = "" if self._setup.job.train else self._admit_script(join)
            member = self.roster.admit(join)
            self._first_join = min(self._first_join, time.monotonic())
            away = time.monotonic() - member.heard
            outdated = away > self._timeout and member.given < self.commits
            session = self._sessions[member.number] = Session(member, hang_up, join)
            self.screening.expect([each.join.gradient for each in self._sessions.values()])
            member.present = True
            self.roster.write(member)
            with self._calling_rule():
                self._rule.joined(member.number)
            if self.began is None and len(self.roster.members) >= self._wait_for:
                self.began = time.monotonic()
            welcome = Welcome(member.number, member.applied, member.reached, outdated, warning)
            return session, welcome

    def _admit_script(self, join: Join) -> str:
        """Take the length of the run from a worker that agrees with it; returns a warning or ""."""
        warning = self._agreement.admit(join, [each.join for each in self._sessions.values()])
        self._setup.plan = replace(self._setup.plan, shares=(join.batch or 1,), steps=join.steps)
        self._last_sample = self._setup.plan.samples
        return warning

    def leave(self, session: Session, *, diverged: bool = False) -> None:
        """Take a worker out of the rule, which releases those who waited for it."""
        with self.lock:
            member = session.member
            if self._closed or self._sessions.get(member.number) is not session:
                return
            del self._sessions[member.number]
            session.hang_up()
            self._resending.pop(member.number, None)
            member.present = False
            self.roster.write(member)
            self.screening.forget(member.number)
            diverged = diverged or (session.outlier is not None and session.outlier.final)
            if diverged and not self._sessions:
                self.fail(NonFiniteError(f"on the last worker {DIVERGED}"))
            with self._calling_rule():
                if not self.complete.is_set() and not session.done:
                    self._deliver(self._rule.left(member.number))

    def fetch(self, session: Session) -> Answer:
        """The model, if the run has begun. May wait."""
        with self.lock:
            self._wait_for_turn(session, 0)
            self._wait(session, lambda: self.began is not None)
            if self.began is None or session.done:
                return self._answer(session, ())
            session.member.given = self.commits
            return self._answer(session, self.model(), self._rule.fetched(session.member.number))

    def draw(self, session: Session, draw: Draw) -> Answer:
        """Reserve batches."""
        with self.lock:
            self._drawn = max(self._drawn, draw.least) + draw.count
            return self._answer(session, ())

    def model(self, samples: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
        """Copies of the buffers and the parameters; waits a little for so many samples."""
        with self.lock:
            self.lock.wait_for(lambda: self.center.samples >= samples, self._timeout / 4)
            return self.center.buffers.clone(), self.center.params.clone()

    def commit(self, session: Session, commit: Commit, tensors: tuple[torch.Tensor, ...]) -> Answer:
        """Check and apply a commit, whose memory is reused; then as `poll`.

        A commit that is far outside the others is dropped, and the answer says so.

        Raises:
            ProtocolError: it is malformed or a repetition; nothing has changed.
        """
        message, member = self._checked(commit, tensors), session.member
        measured = self.screening.measure(commit, tensors)
        with self.lock:
            if commit.sequence <= member.applied:
                raise ProtocolError(f"commit {commit.sequence} was replayed")
            if session.waiting or session.done or session.reply is not None:
                raise ProtocolError("a commit came before the reply to the previous one")
            self._wait_for_turn(session, commit.resent)
            if not (commit.resent or self.complete.is_set()):
                working = [number for number, each in self._sessions.items() if not each.done]
                session.outlier = self.screening.check(member.number, measured, working)
                if session.outlier is not None:
                    return self._drop(session, session.outlier)
            session.waiting = not commit.resent
            if not self.complete.is_set():
                with self._calling_rule():
                    self.center.rates = commit.rates
                    replies = self._rule.commit(member.number, message)
                    self._count(member, commit, tensors)
                    self.screening.record(member.number, measured)
                    if not session.counted:
                        self._agreement.fix(session.join)
                        session.counted = True
                    self._deliver(replies)
            if member.applied == member.reached:
                self._resending.pop(member.number, None)
            return self._reply(session)

    def _drop(self, session: Session, outlier: Outlier) -> Answer:
        self.dropped += 1
        # To the rule the worker leaves and comes back, so that nobody waits for this commit.
        with self._calling_rule():
            self._deliver(self._rule.left(session.member.number))
            self._tick()
            self._rule.joined(session.member.number)
        state, tensors = self._answer(session, ())
        verdict = {"dropped": outlier.reason, "dismissed": outlier.final}
        return msgspec.structs.replace(state, **verdict), tensors

    def poll(self, session: Session, done: bool = False) -> Answer:
        """The rule's reply, if one is owed and comes soon. May wait.

        The run is complete when the loops of all connected scripts are `done`.
        """
        with self.lock:
            self._resending.pop(session.member.number, None)  # it would have resent first
            if done and not session.done:
                session.done = True
                with self._calling_rule():
                    self._deliver(self._rule.left(session.member.number))
            if done:
                if all(each.done for each in self._sessions.values()):
                    self._end_loops()
                self._wait(session, lambda: False)
            return self._reply(session)

    def _end_loops(self) -> None:
        """A model that stopped taking updates while it grew has diverged, and is no result."""
        refused = all(each.outlier is not None for each in self._sessions.values())
        if refused and (self.screening.growing or not self.commits) and not self.complete.is_set():
            self.fail(NonFiniteError(f"at the end of the run {DIVERGED}"))
        self.complete.set()

    def finish(self) -> None:
        """After the last commit: have the rule put all into the model."""
        with self.lock, self._calling_rule():
            self._rule.finish()

    def remark(self) -> str:
        """See `Rule.remark`."""
        with self.lock:
            return self._rule.remark()

    def snapshot(self) -> dict[str, Any]:
        """A consistent copy of all that a restart needs."""
        with self.lock:
            if self.failure is not None:  # the model may be half updated
                raise self.failure
            state: dict[str, Any] = {
                "center": self.center.state_dict(),
                "rule": self._rule.state_dict(),
            }
            counts = {"commits": self.commits, "sent": self.sent, "drawn": self._drawn}
            counts |= {"dropped": self.dropped, "growing": self.screening.growing}
            sizes, agreement = self.screening.state_dict(), self._agreement.state_dict()
            state |= {"sizes": sizes, "agreement": agreement, "losses": self._losses}
            return {**copied(state, "state", {}), **counts, "members": self.roster.state_dict()}

    def mark_saved(self, snapshot: Mapping[str, Any]) -> None:
        """A snapshot is on the disk, so workers may forget the commits in it."""
        with self.lock:
            for values in snapshot["members"]:
                self.roster.members[values["session"]].saved = values["applied"]

    def dismiss(self) -> None:
        """Tell the workers that the run is over; wait until scripts have the model."""
        with self.lock:
            self._over = True
            self.lock.notify_all()
            limit = self._timeout if self._setup.job.train else None
            self.lock.wait_for(lambda: not self._sessions, limit)

    def fail(self, error: Exception) -> None:
        """End the run with an error, which the next `snapshot` raises."""
        self.failure = error
        self.complete.set()

    def close(self) -> None:
        """Fail all requests from now on, as if the process had died."""
        with self.lock:
            self._closed = True
            self.lock.notify_all()

    def _checked(self, commit: Commit, tensors: tuple[torch.Tensor, ...]) -> Message:
        own = self.center.buffers
        if not tensors or (tensors[0].shape, tensors[0].dtype) != (own.shape, own.dtype):
            raise ProtocolError(f"a commit must begin with {len(own)} buffer values of {own.dtype}")
        if len(commit.rates) != self._num_rates:
            raise ProtocolError(
                "the worker's and the server's optimizers differ in parameter groups"
            )
        message = Message(tensors[1:], unpack_numbers(commit.numbers), commit.samples)
        try:
            self._rule.check(message)
        except InputError as error:
            raise ProtocolError(str(error)) from None
        return message

    def _count(self, member: Member, commit: Commit, tensors: tuple[torch.Tensor, ...]) -> None:
        self.commits += 1
        member.count(commit, self.commits, Packet(tensors).nbytes)
        self.roster.write(member)
        if tensors[0].numel():  # a running mean over about one commit of each worker
            self.center.buffers.lerp_(tensors[0], 1 / len(self._sessions))
        if commit.mean_loss is not None:
            total, samples = self._losses
            self._losses = [total + commit.mean_loss * commit.samples, samples + commit.samples]
        self.center.samples += commit.samples
        if self.center.samples >= self._last_sample:
            self.complete.set()

    def _deliver(self, replies: Replies) -> None:
        for worker, reply in replies.items():
            session = self._sessions.get(worker)
            if session is None or not session.waiting or self.complete.is_set():
                continue
            if not self.center.fused:
                reply = replace(reply, tensors=tuple(map(self.buffers.copy, reply.tensors)))
            session.waiting, session.reply = False, reply
            session.member.given = self.commits

    def _tick(self) -> bool:
        """Serve the rule's deadline if it has come. The threads of waiting workers watch it."""
        if self._resending or self.complete.is_set() or self._rule.due() > self.center.now():
            return False
        with self._calling_rule():
            self._deliver(self._rule.tick())
        return True

    def _reply(self, session: Session) -> Answer:
        self._tick()
        due = math.inf if self._resending or self.complete.is_set() else self._rule.due()
        self._wait(session, lambda: not session.waiting or self._tick(), due - self.center.now())
        reply, session.reply = session.reply, None
        if reply is None:
            return self._answer(session, ())
        return self._answer(session, (NO_BUFFERS, *reply.tensors), reply.numbers)

    def _answer(
        self, session: Session, tensors: tuple[torch.Tensor, ...], numbers: Mapping[str, float] = {}
    ) -> Answer:
        member = session.member
        member.heard = time.monotonic()
        if self._over and session.join.batch:
            tensors, numbers = (self.center.buffers, self.center.params), {}
        self.sent += Packet(tensors).nbytes if tensors else 0
        samples = max(0, self.center.samples - self._rule.pending())
        counts = member.applied, member.saved, member.position, samples
        return State(*counts, self._over, pack_numbers(numbers), self._drawn), tensors

    def _wait(self, session: Session, ready: Callable[[], bool], limit: float = 1.0) -> None:
        limit = min(limit, 1.0, self._timeout / 4)
        self.lock.wait_for(lambda: self._over or self._closed or ready(), limit)
        self._require_open(session)

    def _wait_for_turn(self, session: Session, resent: int) -> None:
        """Wait until nobody is about to resend a commit from before this one; 0 is a new one."""
        self._require_open(session)
        if not self._resending:
            return
        if self._resending.pop(session.member.number, None) is not None and resent:
            self._resending[session.member.number] = resent
        self.lock.notify_all()
        while min(self._resending.values(), default=math.inf) < (resent or math.inf):
            self.lock.wait(0.05)
            self._require_open(session)
            elapsed = time.monotonic() - self._first_join
            for worker in list(self._resending):
                absent = elapsed > RETURN_WITHIN and worker not in self._sessions
                if absent or elapsed > self._timeout / 2:
                    del self._resending[worker]

    def _require_open(self, session: Session) -> None:
        if self._closed:
            raise ConnectionError("the server is stopping")
        if self._sessions.get(session.member.number) is not session:
            raise ConnectionError("the worker has reconnected")

    @contextlib.contextmanager
    def _calling_rule(self) -> Iterator[None]:
        """An exception in the rule ends the run, not just the thread that met it."""
        try:
            yield
        except Exception as error:
            self.fail(error)
        self.lock.notify_all()
