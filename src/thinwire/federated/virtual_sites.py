"""Requests and replies between a server and its sites, on the virtual cluster."""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from thinwire.errors import DeadlineError
from thinwire.federated.flower import trees
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.sums import Event
from thinwire.wire.base import Comm
from thinwire.wire.packet import Packet


class VirtualSites:
    """The server's side.

    Args:
        comm: the server's.
        sent: bytes uploaded by each site, in the order of their ranks; it is added to.
        presence: when each site joins (False) and leaves (True), in order; it is used up.

    Attributes:
        up: bytes received.
        down: bytes sent.
    """

    def __init__(self, comm: Comm, sent: dict[str, int], presence: deque[tuple[float, bool, str]]):
        self._comm, self._sent, self._presence = comm, sent, presence
        self._names, self._here = list(sent), dict[str, None]()
        self._serial = self.up = self.down = 0

    @property
    def names(self) -> Sequence[str]:
        """The sites that are there now."""
        while self._presence and self._presence[0][0] <= self._comm.now():
            _, leaves, name = self._presence.popleft()
            if leaves:
                self._here.pop(name, None)
            else:
                self._here[name] = None
        return list(self._here)

    def gather(self, requests: Mapping[str, Any], deadline: float = math.inf) -> Iterator[Event]:
        """See `Reachable`."""
        comm, waiting = self._comm, dict.fromkeys(requests)
        self._serial, end = self._serial + 1, comm.now() + deadline
        for name, request in requests.items():
            self.down += (packet := _packet([self._serial, request])).nbytes
            comm.post(self._names.index(name), packet)
        while waiting:
            here, late = set(self.names), comm.now() >= end
            for name in [name for name in waiting if late or name not in here]:
                del waiting[name]
                why = f"missed the deadline of {deadline:g} s" if name in here else "has left"
                yield Event(name, problem=why)
            if not waiting:
                return
            wake = min(end, self._presence[0][0] if self._presence else math.inf)
            with contextlib.suppress(DeadlineError):
                came = comm.wait(deadline=max(1e-9, wake - comm.now()) if wake < math.inf else None)
                assert came.packet is not None
                name, (serial, reply, problem) = self._names[came.src], _tree(came.packet)
                self.up += came.packet.nbytes
                self._sent[name] += came.packet.nbytes
                if serial == self._serial and name in waiting:
                    del waiting[name]
                    yield Event(name, reply, problem)


def answer_once(comm: Comm, answer: Callable[[Any], Any]) -> None:
    """A site's side: wait for a request, and reply."""
    packet = comm.wait(comm.size).packet
    assert packet is not None
    serial, request = _tree(packet)
    try:
        reply = [serial, answer(request), ""]
    except RefusalError as error:
        # Whoever simulates has all the data, and needs the text of an exception.
        why = f"raised {str(error).splitlines()[-1]}" if error.kind is Kind.TRAINING else error.kind
        reply = [serial, None, why]
    comm.post(comm.size, _packet(reply))


def _packet(tree: Any) -> Packet:
    return Packet((torch.frombuffer(bytearray(trees.to_bytes(tree)), dtype=torch.uint8),))


def _tree(packet: Packet) -> Any:
    return trees.from_bytes(packet.buffers[0].numpy().tobytes())
