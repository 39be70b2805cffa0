"""The workers as the master sees them: who holds which part, who is behind, who is gone."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

import torch

from thinwire.coded._messages import ANSWERS, REQUESTS, Reply, Request, pack, unpack
from thinwire.coded.code import Code, NotEnoughAnswersError
from thinwire.errors import DeadlineError, PeerFinishedError
from thinwire.wire.base import ANY, Comm

Status: TypeAlias = Literal["ready", "behind", "returned", "gone"]
"""Ready: it has been sent every request. Behind: too far, and is sent no more work. Returned: it
answers again, and needs new blocks. Gone: dead, left, or found to be wrong."""

_Answers: TypeAlias = dict[int, list[torch.Tensor]]

_MISSING: dict[Status, str] = {
    "gone": "have died or left",
    "behind": "have fallen too far behind",
    "returned": "have missed requests and need new blocks",
    "ready": "have not answered",
}


@dataclass
class _Peer:
    """One worker.

    Args:
        status: see `Status`.
        serial: messages that it has been sent.
        sent: their bytes.
        unanswered: number of each request that it owes an answer, with `sent` at that time.
        since: answers to requests up to this number are from before its repair.
    """

    status: Status = "ready"
    serial: int = 0
    sent: int = 0
    unanswered: deque[tuple[int, int]] = field(default_factory=deque)
    since: int = 0

    @property
    def backlog(self) -> int:
        """Bytes sent after the oldest request that it has not answered."""
        return self.sent - self.unanswered[0][1] if self.unanswered else 0


class Pool:
    """Requests to the workers, and their first answers.

    Args:
        comm: of rank 0.
        timeout: see `Master`.
        max_backlog: likewise.

    Attributes:
        ranks: the worker that is each machine of the codes; the rest are spare.
        peers: by rank.
        late: by rank, products that were decoded without its answer.
        codes: of all layers.
    """

    def __init__(self, comm: Comm, timeout: float, max_backlog: float):
        self.comm = comm
        self.timeout = timeout
        self.ranks = list(range(1, comm.size))
        self.peers = {rank: _Peer() for rank in self.ranks}
        self.late = dict.fromkeys(self.ranks, 0)
        self.codes: list[Code] = []
        self._max_backlog = max_backlog
        # Beyond the numbers of an earlier master on this comm, whose answers may still come.
        self._number = sum(m.messages_sent for m in (comm.meter.local, *comm.meter.peers.values()))

    def admit(self, rank: int) -> None:
        """Take on a worker that has come since the start, as a spare one."""
        self.ranks.append(rank)
        self.peers[rank] = _Peer()
        self.late[rank] = 0

    def machines(self, status: Status, count: int | None = None) -> list[int]:
        """Those with this status among the first so many; by default among all."""
        return [i for i, rank in enumerate(self.ranks[:count]) if self.peers[rank].status == status]

    def has_enough(self) -> bool:
        """Whether the workers that are ready suffice for every layer."""
        return all(code.enough(self.machines("ready", code.n)) for code in self.codes)

    def post(
        self,
        machines: Iterable[int],
        request: Sequence[int],
        tensors: Sequence[torch.Tensor] = (),
        layer: int = -1,
    ) -> None:
        """Send machines the same `Request` with its arguments; the tensors are not copied."""
        self._number += request[0] != Request.HOLD
        tensors = [tensor.contiguous() for tensor in tensors]
        for machine in machines:
            peer = self.peers[self.ranks[machine]]
            peer.serial += 1
            packet = pack([peer.serial, *request], tensors, layer, self._number)
            peer.sent += packet.nbytes
            self.comm.post(self.ranks[machine], packet, REQUESTS)

    def wait_answers(self, code: Code, what: str, *, from_all: bool = False) -> _Answers:
        """The first answers to the last request that suffice, by machine.

        Args:
            code: says when they suffice.
            what: was asked for, for the error.
            from_all: wait for all that are ready, until the timeout.

        Raises:
            NotEnoughAnswersError: too many workers are lost, or silent for the timeout.
        """
        for machine in self.machines("ready", code.n):
            peer = self.peers[self.ranks[machine]]
            peer.unanswered.append((self._number, peer.sent))
        found: _Answers = {}
        end = self.comm.now() + self.timeout
        while from_all or not code.enough(found):
            awaited = [i for i in self.machines("ready", code.n) if i not in found]
            if not code.enough([*found, *awaited]):
                raise self._too_few(code, found, what, "too few workers are left")
            if not awaited:
                break
            try:
                found |= self._receive(max(0.0, end - self.comm.now()))
            except DeadlineError:
                if code.enough(found):
                    break
                why = f"none came for {self.timeout:g} s"
                raise self._too_few(code, found, what, why) from None
        for machine in range(code.n):
            if machine not in found:
                self._note_late(machine)
        return found

    def _receive(self, deadline: float) -> _Answers:
        """Note the next arrival; returns it if it is a result for the last request."""
        arrival = self.comm.wait(ANY, ANSWERS, deadline)
        peer, packet = self.peers[arrival.src], arrival.packet
        if packet is None:
            peer.status = "gone"
        if packet is None or peer.status == "gone" or packet.step <= peer.since:
            return {}
        while peer.unanswered and peer.unanswered[0][0] <= packet.step:
            peer.unanswered.popleft()
        (reply,), tensors = unpack(packet)
        if reply == Reply.EMPTY:
            peer.status = "returned"
        wanted = reply == Reply.RESULT and packet.step == self._number
        return {self.ranks.index(arrival.src): tensors} if wanted else {}

    def _note_late(self, machine: int) -> None:
        """Count it, and stop sending to it if it is far behind and all layers can do without it."""
        peer = self.peers[self.ranks[machine]]
        self.late[self.ranks[machine]] += 1
        if peer.status == "ready" and peer.backlog > self._max_backlog:
            peer.status = "behind"
            if not self.has_enough():
                peer.status = "ready"

    def _too_few(self, code: Code, found: _Answers, what: str, why: str) -> NotEnoughAnswersError:
        ranks = [self.ranks[i] for i in sorted(found)]
        missing = [self.ranks[i] for i in range(code.n) if i not in found]
        parts = [
            f"workers {some} {text}"
            for status, text in _MISSING.items()
            if (some := [rank for rank in missing if self.peers[rank].status == status])
        ]
        return NotEnoughAnswersError(
            f"{what}: need {code.k} results, have {len(found)} (workers {ranks}), and {why}: "
            f"{'; '.join(parts)}",
            tuple(ranks),
            tuple(missing),
        )

    def replacements(self) -> dict[int, int]:
        """By machine that has lost its blocks, who can take them: its own worker if that has
        returned, else a spare one. Those that are behind are asked to say when they are back."""
        if behind := self.machines("behind"):
            self.post(behind, [Request.RESET])
            with contextlib.suppress(DeadlineError, PeerFinishedError):
                while True:
                    self._receive(0.0)
        size = max((code.n for code in self.codes), default=0)
        spare = [i for i in self.machines("ready") + self.machines("returned") if i >= size]
        lost = self.machines("gone", size) + self.machines("behind", size)
        return {i: i for i in self.machines("returned", size)} | dict(
            zip(lost, spare, strict=False)
        )

    def replace(self, machine: int, by: int) -> int:
        """Carry out one of the `replacements`; returns the rank, which must be sent its blocks."""
        ranks = self.ranks
        ranks[machine], ranks[by] = ranks[by], ranks[machine]
        peer = self.peers[ranks[machine]]
        peer.status, peer.since = "ready", self._number
        peer.unanswered.clear()
        return ranks[machine]
