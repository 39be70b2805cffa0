"""The first host's record of one joiner in one evaluation."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

import torch

from thinwire.share import _time
from thinwire.share._evaluation.costs import Pace
from thinwire.share._evaluation.task import Batch, Predicted
from thinwire.share._evaluation.timetable import Lane
from thinwire.share._script.trees import dump
from thinwire.share._transport.peer import Peer, Request


@dataclass
class Past:
    """What earlier evaluations have shown of a joiner.

    Attributes:
        slowness: Its time for a batch over the first host's.
        failures: The evaluations in a row in which it was invited, and of no use.
        rest: The evaluations that it leaves out, since each try costs the sending of the weights.
    """

    slowness: float = 1.0
    failures: int = 0
    rest: int = 0

    def note_invited(self, was_of_use: bool) -> None:
        """Note an evaluation in which it has got the weights."""
        self.failures = 0 if was_of_use else self.failures + 1
        self.rest = 2**self.failures // 2 - 1 if self.failures else 0

    def note_absent(self) -> None:
        """Note any other. Its slowness fades, since it may have had a busy moment."""
        self.rest = max(0, self.rest - 1)
        self.slowness = min(self.slowness, max(1.0, self.slowness / 2))


class Evaluator:
    """A joiner that has got the weights and the check, and then gets batches in a queue.

    Args:
        check: The request that has begun its task.
        ready_at: When its weights are expected to have arrived.

    Attributes:
        is_checked: Whether its output for the checked batch has been the first host's.
        num_used: The batches whose results the loop has taken.
    """

    def __init__(self, peer: Peer, past: Past, check: Request, ready_at: float):
        self.peer = peer
        self.past = past
        self.check = check
        self.is_checked = False
        self.is_out = False
        self.num_used = 0
        self.pace = Pace()
        self._queue = deque([check])
        self._head_began = ready_at
        self._taken_over: Request | None = None

    @property
    def is_late(self) -> bool:
        """Whether it still owes a batch that the first host has computed meanwhile."""
        return self._taken_over is not None and self._taken_over.reply is None

    @property
    def wants_batch(self) -> bool:
        """Before its check has shown its speed, it gets one batch only."""
        is_away = self.is_out or self.is_late or self.peer.is_silent
        return not is_away and (self.is_checked or len(self._queue) < 2)

    def send(self, batch: Batch, device: torch.device) -> Request:
        """Queue a batch."""
        request = self.peer.resume(self.check.number, dump(batch, device), batch.room, Predicted)
        if not self._queue:
            self._head_began = request.began
        self._queue.append(request)
        return request

    def answered(self) -> list[Request]:
        """The requests whose replies have come since the last call."""
        requests = []
        while self._queue and (reply := self._queue[0].reply) is not None:
            requests.append(self._queue.popleft())
            self._head_began = requests[-1].ended
            if isinstance(reply, Predicted):
                self.pace.note(reply.seconds)
        return requests

    def lane(self, pace: float, until: Request | None = None) -> Lane:
        """When it will have ended its queue, or one request in it, with so long for each batch."""
        count = len(self._queue) if until is None else self._queue.index(until) + 1
        if not count:
            return Lane(0.0, pace)
        head = max(0.0, self._head_began + pace - _time.now())
        return Lane(head + (count - 1) * pace, pace)

    def take_over(self, request: Request) -> None:
        """The first host computes this batch. Cancelling it would end the joiner's whole task."""
        self._taken_over = request

    def close(self) -> None:
        """Have it drop the task."""
        if self.is_out:
            return
        self.is_out = True
        for request in self._queue:
            self.peer.abandon(request)
        self._queue.clear()
        self.peer.released.append(self.check.number)
