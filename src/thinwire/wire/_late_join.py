"""How a process gets into a run that has begun.

It leaves its contact in the run's store and listens. Rank 0 looks there between steps, checks the
settings and calls it; then it tells the others, who call it too.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Collection, Iterator

import msgspec

from thinwire.errors import RendezvousError
from thinwire.wire._address import is_loopback, source_address
from thinwire.wire._connections import FIREWALL, Contact, accept, call
from thinwire.wire._generation import Generation, Notes

_CALLING, _ACCEPTING = 5.0, 20.0
"""Seconds that one call may take, and all of them."""

_BUILDING = 60.0
"""Seconds that a newcomer may spend building its model before it accepts the ranks after 0."""


class LateJoin:
    """One process's side of joining late: the newcomer's, or that of a rank in the run.

    Args:
        notes: the run's store.
        generation: the start of the run.
        own: this process's contact.
        listener: where this process is called.
    """

    def __init__(self, notes: Notes, generation: Generation, own: Contact, listener: socket.socket):
        self._notes, self._generation = notes, generation
        self._own, self._listener = own, listener
        self._requested = (-1, 0)  # in which start, as which number
        self._heard = 0

    # The newcomer.

    @property
    def requested(self) -> bool:
        """Whether this process has asked to join the present start."""
        return self._requested[0] == self._generation.number

    def request(self) -> socket.socket | None:
        """Ask to join, once; the connection to rank 0 when it has called.

        Raises:
            RendezvousError: rank 0 refuses.
        """
        notes, key = self._notes, self._generation.key
        if not self.requested:
            card, number = msgspec.json.encode(self._own), 1
            while notes.replace(key(f"knock/{number}"), b"", card) != card:
                number += 1
            self._requested = self._generation.number, number
        refusal = notes.get(key(f"refusal/{self._requested[1]}"))
        if refusal is not None:
            raise RendezvousError(f"rank {self._own.rank} can't join: {refusal.decode()}")
        found = accept(self._listener, self._own.token)
        return None if found is None else found[1]

    def callers(self, ranks: Collection[int]) -> Iterator[tuple[int, socket.socket]]:
        """A connection from each of these ranks; then nobody can call any more. Blocks.

        Raises:
            RendezvousError: one hasn't called.
        """
        missing, until = set(ranks), time.monotonic() + _ACCEPTING
        with self._listener:
            while missing:
                if found := accept(self._listener, self._own.token):
                    missing.discard(found[0])
                    yield found
                elif time.monotonic() > until:
                    raise RendezvousError(
                        f"rank {self._own.rank}: rank {min(missing)} hasn't connected; {FIREWALL}"
                    )

    # Those inside.

    def answer(self, free: Collection[int]) -> tuple[Contact, socket.socket] | None:
        """Rank 0: the next process that wants one of these ranks and may have it."""
        notes, key = self._notes, self._generation.key
        while note := notes.get(key(f"knock/{self._heard + 1}")):
            self._heard += 1
            contact = msgspec.json.decode(note, type=Contact)
            try:
                self._check(contact, free)
                return msgspec.structs.replace(contact, settings={}), self.call(contact)
            except RendezvousError as error:
                notes.set(key(f"refusal/{self._heard}"), str(error).encode())
        return None

    def _check(self, contact: Contact, free: Collection[int]) -> None:
        for key, ours in self._own.settings.items():
            theirs = contact.settings.get(key)
            if theirs != ours and key != "world size":
                raise RendezvousError(f"its {key} is {theirs!r}, the run's is {ours!r}")
        if contact.rank not in free:
            listed = ", ".join(map(str, sorted(free))) or "none"
            raise RendezvousError(f"another process has that rank; free ranks: {listed}")

    def call(self, contact: Contact) -> socket.socket:
        """A connection to a newcomer.

        Raises:
            RendezvousError: it can't be reached.
        """
        own = self._own
        if is_loopback(own.address) and not is_loopback(contact.address):
            try:
                own = msgspec.structs.replace(own, address=source_address(contact.address))
            except OSError as error:
                raise RendezvousError(f"no route to {contact.address} ({error})") from error
        return call(contact, own, 0, time.monotonic() + _CALLING, _BUILDING if own.rank else 0.0)
