"""Processes that come late get their connections: what a program does with the `LateJoin`."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Collection

import msgspec

from thinwire._base import clock
from thinwire.errors import RendezvousError
from thinwire.wire._connections import Contact
from thinwire.wire._late_join import LateJoin
from thinwire.wire._transport import Transport


class Entrance:
    """Of one process in a run that was connected with a `capacity`.

    Attributes:
        late: whether this process has joined a run that had begun.
        founders: the ranks that it began with, where it hasn't.
    """

    def __init__(self, transport: Transport, late_join: LateJoin | None):
        self._transport, self._late_join = transport, late_join
        self.late = late_join is not None and late_join.requested
        self.founders = sorted([transport.rank, *transport.channels])

    def admit(self, free: Collection[int]) -> Contact | None:
        """Rank 0: connect to a process that waits for one of these ranks, if there is one."""
        found = None if self._late_join is None else self._late_join.answer(free)
        if found is None:
            return None
        newcomer, sock = found
        self._attach(newcomer.rank, sock)
        hosts = list(self._transport.host_ids)
        hosts[newcomer.rank] = newcomer.host
        self._transport.set_hosts(hosts)
        return msgspec.structs.replace(newcomer, hosts=tuple(hosts))

    def meet(self, newcomer: Contact, living: Collection[int], now: float) -> None:
        """All ranks but 0, the newcomer too: connect it with the others. Blocks.

        Args:
            newcomer: whom rank 0 has admitted.
            living: all ranks that have a process.
            now: rank 0's clock, which the newcomer takes.
        """
        assert self._late_join is not None
        self._transport.set_hosts(newcomer.hosts)
        if newcomer.rank != self._transport.rank:
            with contextlib.suppress(RendezvousError):  # it misses the call, says so and ends
                self._attach(newcomer.rank, self._late_join.call(newcomer))
            return
        self._transport.began = clock.now() - now
        for rank, sock in self._late_join.callers(set(living) - {0, newcomer.rank}):
            self._attach(rank, sock)

    def _attach(self, rank: int, sock: socket.socket) -> None:
        with self._transport.loop.lock:
            self._transport.attach(rank, sock)
