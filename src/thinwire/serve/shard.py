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

import torch

from thinwire._base.flat import is_finite
from thinwire.checkpoints._copy import copied
from thinwire.errors import InputError, NonFiniteError
from thinwire.methods.serving import Message, Replies
from thinwire.serve.center import ShardCenter
from thinwire.serve.job import Setup
from thinwire.serve.protocol import (
    DIVERGED,
    Commit,
    Join,
    ProtocolError,
    State,
    Welcome,
    pack_numbers,
    unpack_numbers,
)
from thinwire.serve.roster import Member, Roster
from thinwire.wire.packet import Packet

__all__ = ["MAX_WORKERS", "RETURN_WITHIN", "Answer", "Session", "Shard"]

MAX_WORKERS = 256
"""Connected at one time."""

RETURN_WITHIN = 0.5
"""Seconds that a restarted server waits, after the first worker, for others with commits."""

_NO_BUFFERS = torch.empty(0)

Answer: TypeAlias = tuple[State, tuple[torch.Tensor, ...]]


@dataclass(eq=False)
class Session:
    """One connection of a member.

    Args:
        member: whose.
        hang_up: ends the connection.
        waiting: whether the rule owes it a reply.
        reply: a private copy of the rule's, until it is sent.
        spare: the memory of its last commit, which the reply is copied into.
    """

    member: Member
    hang_up: Callable[[], None]
    waiting: bool = False
    reply: Message | None = None
    spare: torch.Tensor | None = None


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
        sent: bytes of replies and models.
        began: when training began or resumed, on `time.monotonic`.
        complete: set when no more commits are taken.
        failure: see `fail`.
    """

    def __init__(
        self,
        setup: Setup,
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
        self.commits = self.sent = 0
        if saved is not None:
            center.load_state_dict(saved["center"])
        self._rule = setup.method.rule(center)
        if saved is not None:
            self._rule.load_state_dict(saved["rule"])
            self.commits, self.sent = saved["commits"], saved["sent"]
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

    def join(self, join: Join, hang_up: Callable[[], None]) -> tuple[Session, Welcome]:
        """Admit a worker. Its older connection, if there is one, can commit nothing from now on."""
        with self.lock:
            known = self.roster.members.get(join.session)
            if known is not None and known.present:
                self.leave(self._sessions[known.number])
            if len(self._sessions) >= MAX_WORKERS:
                raise ProtocolError(f"{MAX_WORKERS} workers are connected, which is the limit")
            member = self.roster.admit(join)
            self._first_join = min(self._first_join, time.monotonic())
            away = time.monotonic() - member.heard
            outdated = away > self._timeout and member.given < self.commits
            session = self._sessions[member.number] = Session(member, hang_up)
            member.present = True
            self.roster.write(member)
            with self._calling_rule():
                self._rule.joined(member.number)
            if self.began is None and len(self.roster.members) >= self._wait_for:
                self.began = time.monotonic()
            return session, Welcome(member.number, member.applied, member.reached, outdated)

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
            if diverged and not self._sessions:
                self.fail(NonFiniteError(f"on the last worker {DIVERGED}"))
            with self._calling_rule():
                if not self.complete.is_set():
                    self._deliver(self._rule.left(member.number))

    def fetch(self, session: Session) -> Answer:
        """The model, if the run has begun. May wait."""
        with self.lock:
            self._wait_for_turn(session, 0)
            self._wait(session, lambda: self.began is not None)
            if self.began is None:
                return self._answer(session, ())
            session.member.given = self.commits
            return self._answer(session, self.model())

    def model(self, samples: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
        """Copies of the buffers and the parameters; waits a little for so many samples."""
        with self.lock:
            self.lock.wait_for(lambda: self.center.samples >= samples, self._timeout / 4)
            return self.center.buffers.clone(), self.center.params.clone()

    def commit(self, session: Session, commit: Commit, tensors: tuple[torch.Tensor, ...]) -> Answer:
        """Check and apply a commit, whose memory is reused; then as `poll`.

        Raises:
            ProtocolError: it is malformed or a repetition; nothing has changed.
        """
        message, member = self._checked(commit, tensors), session.member
        with self.lock:
            if commit.sequence <= member.applied:
                raise ProtocolError(f"commit {commit.sequence} was replayed")
            if session.waiting or session.reply is not None:
                raise ProtocolError("a commit came before the reply to the previous one")
            self._wait_for_turn(session, commit.resent)
            session.waiting, session.spare = not commit.resent, tensors[-1]
            if not self.complete.is_set():
                with self._calling_rule():
                    replies = self._rule.commit(member.number, message)
                    self._count(member, commit, tensors)
                    self._deliver(replies)
            if member.applied == member.reached:
                self._resending.pop(member.number, None)
            return self._reply(session)

    def poll(self, session: Session) -> Answer:
        """The rule's reply, if one is owed and comes soon. May wait."""
        with self.lock:
            self._resending.pop(session.member.number, None)  # it would have resent first
            return self._reply(session)

    def snapshot(self) -> dict[str, Any]:
        """A consistent copy of all that a restart needs."""
        with self.lock:
            if self.failure is not None:  # the model may be half updated
                raise self.failure
            state = {"center": self.center.state_dict(), "rule": self._rule.state_dict()}
            counts = {"commits": self.commits, "sent": self.sent}
            return {**copied(state, "state", {}), **counts, "members": self.roster.state_dict()}

    def mark_saved(self, snapshot: Mapping[str, Any]) -> None:
        """A snapshot is on the disk, so workers may forget the commits in it."""
        with self.lock:
            for values in snapshot["members"]:
                self.roster.members[values["session"]].saved = values["applied"]

    def dismiss(self) -> None:
        """Tell the workers that the run is over; wait at most one timeout for them to leave."""
        with self.lock:
            self._over = True
            self.lock.notify_all()
            self.lock.wait_for(lambda: not self._sessions, self._timeout)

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
        message = Message(tensors[1:], unpack_numbers(commit.numbers), commit.samples)
        try:
            self._rule.check(message)
        except InputError as error:
            raise ProtocolError(str(error)) from None
        if not all(is_finite(x) for x in tensors if x.numel()):
            raise ProtocolError("a commit holds NaN or infinity; try a smaller train.lr")
        return message

    def _count(self, member: Member, commit: Commit, tensors: tuple[torch.Tensor, ...]) -> None:
        self.commits += 1
        member.count(commit, self.commits, Packet(tensors).nbytes)
        self.roster.write(member)
        if tensors[0].numel():  # a running mean over about one commit of each worker
            self.center.buffers.lerp_(tensors[0], 1 / len(self._sessions))
        self.center.samples += commit.samples
        if self.center.samples >= self._last_sample:
            self.complete.set()

    def _deliver(self, replies: Replies) -> None:
        for worker, reply in replies.items():
            session = self._sessions.get(worker)
            if session is None or not session.waiting or self.complete.is_set():
                continue
            (x,), spare = reply.tensors, session.spare
            if spare is None or (spare.shape, spare.dtype) != (x.shape, x.dtype):
                spare = torch.empty_like(x)
            session.waiting, session.reply = False, replace(reply, tensors=(spare.copy_(x),))
            session.member.given = self.commits

    def _reply(self, session: Session) -> Answer:
        self._wait(session, lambda: not session.waiting)
        reply, session.reply = session.reply, None
        if reply is None:
            return self._answer(session, ())
        return self._answer(session, (_NO_BUFFERS, *reply.tensors), reply.numbers)

    def _answer(
        self, session: Session, tensors: tuple[torch.Tensor, ...], numbers: Mapping[str, float] = {}
    ) -> Answer:
        member = session.member
        member.heard = time.monotonic()
        self.sent += Packet(tensors).nbytes if tensors else 0
        counts = member.applied, member.saved, member.position, self.center.samples
        return State(*counts, over=self._over, numbers=pack_numbers(numbers)), tensors

    def _wait(self, session: Session, ready: Callable[[], bool]) -> None:
        self.lock.wait_for(lambda: self._over or self._closed or ready(), min(1, self._timeout / 4))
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
            raise ConnectionError("it has opened a new connection")

    @contextlib.contextmanager
    def _calling_rule(self) -> Iterator[None]:
        """An exception in the rule ends the run, not just the thread that met it."""
        try:
            yield
        except Exception as error:
            self.fail(error)
        self.lock.notify_all()
