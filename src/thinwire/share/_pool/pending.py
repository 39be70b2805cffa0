"""A joiner's part that the first host will need: waiting, verifying and taking over."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar, cast

from thinwire._base import log
from thinwire._base.printing import printable
from thinwire.share import _time
from thinwire.share._dealing.speeds import Speeds
from thinwire.share._errors import MalformedError, NotFiniteError, SurpriseError
from thinwire.share._pool.replicas import Replica, Replicas
from thinwire.share._transport.messages import Done, Failed
from thinwire.share._transport.peer import Request

Reply = TypeVar("Reply", bound=Done)

STALL = 10.0
"""Seconds that fixed parts wait at least for a joiner that shows signs of life."""


@dataclass(frozen=True, eq=False)
class Pending:
    """A request, with what is needed to judge its answer.

    Attributes:
        work: The part's work.
        rows: The rows of its largest piece.
    """

    replicas: Replicas
    speeds: Speeds
    replica: Replica
    request: Request
    work: float
    rows: int

    @property
    def patience(self) -> float:
        """The seconds for which the first host waits."""
        if not self.replicas.pool.fixed:
            # Waiting as long as taking over would take loses at most that time.
            return max(0.05, self.speeds.pace * self.work)
        last = self.speeds.last(self.replica)
        return max(STALL, 10 * last.seconds(self.work)) if last else 12 * STALL

    def result(self, verify: Callable[[Reply], object]) -> Reply | None:
        """Wait for the answer. None means that the first host must compute the part. Blocks.

        Args:
            verify: Gets the reply, which has the request's `reply_type`. Raises a MalformedError or
                a NotFiniteError if its values may not count.
        """
        self.replica.peer.wait(self.request, _time.now() + self.patience)
        if not isinstance(self.request.reply, Done):
            return self.give_up()
        reply = cast(Reply, self.request.reply)
        try:
            verify(reply)
        except (MalformedError, NotFiniteError) as error:
            return self.give_up(error)
        self.tell_printed()
        return reply

    def tell_printed(self) -> None:
        """Say that the first host's terminal lacks what the joiner has printed."""
        if getattr(self.request.reply, "has_printed", False):
            self.replicas.pool.say_once(
                f"what a pass of {self.replicas.name} prints on a joiner appears only there"
            )

    def note_time(self, seconds: float, elapsed: float) -> None:
        """Note the joiner's time of computing, and the time from the first host's start."""
        self.replica.failures = 0
        self.speeds.note_part(self.replica, self.work, seconds, elapsed)

    def withdraw(self) -> None:
        """The answer isn't needed, through no fault of the joiner's."""
        if not self.request.abandoned:
            self.replica.peer.abandon(self.request)

    def give_up(self, error: Exception | None = None, in_lockstep: bool = False) -> None:
        """The part is late or has failed. `error` is what its values have raised.

        Raises:
            SurpriseError: The joiner has met what speaks against dividing this pass at all.
        """
        pool = self.replicas.pool
        peer = self.replica.peer
        peer.abandon(self.request)
        reply = self.request.reply
        if isinstance(error, NotFiniteError):
            reply = Failed(cause="overflow")
        elif error:
            log.survived(f"reading an answer of {peer.name}", error)
            reply = Failed(cause="error", text=f"it has sent {error}")
        if isinstance(reply, Failed) and reply.cause == "undividable":
            reason = printable(reply.text, lines=False)
            if reply.advice:  # the check that follows may take a micro-batch that doesn't show it
                pool.say_once(f"{pool.name} repeats a step of {self.replicas.name} alone: {reason}")
            raise SurpriseError(reason)
        if reply is not None:
            self.replicas.note_failure(self.replica, reply, self.rows)
            return
        self.request.on_late = self._note_held_up if in_lockstep else self._note_late
        if not peer.gone and (pool.fixed or peer.is_silent):
            pool.say_once(f"{peer.name} doesn't answer, so others compute its share")

    def _note_late(self, request: Request) -> None:
        elapsed = request.ended - request.began
        self.note_time(getattr(request.reply, "seconds", elapsed), elapsed)

    def _note_held_up(self, _: Request) -> None:
        """The joiner stops at its next batch norm, so the time of its answer says nothing."""
        seconds = self.speeds.expected(self.replica, self.work)
        self.note_time(seconds, seconds + 2 * self.patience)
