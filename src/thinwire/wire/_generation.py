"""Which start of a run is the newest, and who takes part in it.

A store may outlive the processes that meet there: a launcher that restarts them keeps it. The
launchers' own counts of restarts differ between hosts, so rank 0 draws a number whenever it starts,
and the others join the newest. Nobody goes on before rank 0 has admitted it. A start whose rank 0
is gone therefore admits nobody, and whoever waits there moves on when the next number is drawn.
"""

from __future__ import annotations

import contextlib
import hmac
import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any

import msgspec

from thinwire._base.system.processes import birth_of
from thinwire.errors import RendezvousError
from thinwire.wire._address import host_id
from thinwire.wire._place import Place, is_invited
from thinwire.wire.keys import NO_SECRET, TOKEN, keys_from_environment

_OWNER, _REFUSED = "thinwire/job", "thinwire/refused"
_SIGNATURE = 64
_ABSENT = b"thinwire: no such note"


class Notes:
    """The run's key-value store: asked, never waited on, because torch logs every wait that times
    out.

    Anybody can write to torch's store. So a job with an id or a token has a prefix of its own, and
    with a token it signs its notes and ignores those without the signature.

    Args:
        store: of torch.
        place: of this process.
        guard: entered for each call.
    """

    def __init__(
        self,
        store: Any,
        place: Place,
        guard: Callable[[], AbstractContextManager[None]] = contextlib.nullcontext,
    ):
        self.store = store
        self._place = place
        self._guard = guard
        self._keys = keys = keys_from_environment()
        mark = (keys or NO_SECRET).sign("job", place.job)[:16]
        self.prefix = f"{mark}/" if keys or place.job else ""
        self._belongs = False

    def check_job(self) -> None:
        """Claim the store as rank 0, or compare with that claim once it is there.

        Raises:
            RendezvousError: the store belongs to a job with another id or token.
        """
        if self._belongs:
            return
        place, own = self._place, f"{self.prefix} {self._place.job}".encode()
        if place.rank == 0:
            self._asked(lambda: self.store.compare_set(_OWNER, b"", own))
        owner = self._read(_OWNER)
        self._belongs = owner == own
        if owner is None or self._belongs:
            return
        self._asked(lambda: self.store.add(_REFUSED, 1))
        job = owner.decode(errors="replace").partition(" ")[2]
        if job != place.job:
            cause = (
                f"its id (TORCHELASTIC_RUN_ID, or the scheduler's) is {job!r}, not {place.job!r}"
            )
        elif self._keys:
            cause = f"it does not have this process's {TOKEN}"
        else:
            cause = f"it has a token, and {TOKEN} is not set here"
        raise RendezvousError(
            f"rank {place.rank} is refused by the job at {place.master}:{place.port}: {cause}. "
            "Give all ranks the same one, or give a separate job its own MASTER_PORT"
        )

    def refusals(self) -> str:
        """A clause for messages about missing ranks; empty if nobody was refused."""
        return f"; a process with another {TOKEN} or job id was refused" * bool(
            self._read(_REFUSED)
        )

    def get(self, key: str) -> bytes | None:
        """The note, or None."""
        return self._verified(key, self._read(self.prefix + key))

    def set(self, key: str, note: bytes) -> None:
        """Leave a note."""
        self._asked(lambda: self.store.set(self.prefix + key, self._signed(key, note)))

    def add(self, key: str, number: int) -> int:
        """Add to a counter that begins at 0; returns what it is then."""
        return self._asked(lambda: self.store.add(self.prefix + key, number))

    def replace(self, key: str, old: bytes, new: bytes) -> bytes:
        """Leave a note in place of `old`, or, where that is empty, of none; returns what is there
        then."""
        before, after = old and self._signed(key, old), self._signed(key, new)
        held = self._asked(lambda: self.store.compare_set(self.prefix + key, before, after))
        if (note := self._verified(key, held)) is not None:
            return note
        self.set(key, new)
        return new

    def _read(self, key: str) -> bytes | None:
        """In one round trip, where `check` and `get` take three. For a key that doesn't exist,
        `compare_set` writes nothing and returns the value that was expected."""
        held = self._asked(lambda: self.store.compare_set(key, _ABSENT, _ABSENT))
        return None if held == _ABSENT else held

    def _signed(self, key: str, note: bytes) -> bytes:
        if self._keys is None:
            return note
        return self._keys.sign("note", self.prefix + key, note.hex()).encode() + note

    def _verified(self, key: str, held: bytes | None) -> bytes | None:
        if self._keys is None or held is None:
            return held
        note = held[_SIGNATURE:]
        return note if hmac.compare_digest(held, self._signed(key, note)) else None

    def _asked(self, do: Callable[[], Any]) -> Any:
        try:
            with self._guard():
                return do()
        except RuntimeError as error:
            place = self._place
            raise RendezvousError(
                f"rank {place.rank} lost the rendezvous store at {place.master}:{place.port}: did "
                f"{'the launcher' if place.agent_store else 'rank 0'} end?"
            ) from error


class Card(msgspec.Struct, kw_only=True):
    """What a process says of itself when it comes.

    Attributes:
        rank: that it is started as.
        host: equal for processes that share loopback.
        pid: on that host.
        born: tells the process from a later one with this number.
        launcher: the process that started it.
        attempt: restarts that the launcher has counted.
        token: random bytes that identify this card; no secret, and unrelated to THINWIRE_TOKEN.
    """

    rank: int
    host: str
    pid: int
    born: str
    launcher: int
    attempt: int
    token: bytes


def own_card(place: Place) -> dict[str, Any]:
    """The fields of this process's `Card`."""
    return {
        "rank": place.rank,
        "host": host_id(),
        "pid": os.getpid(),
        "born": birth_of(os.getpid()),
        "launcher": os.getppid(),
        "attempt": place.attempt,
        "token": os.urandom(16),
    }


class Generation:
    """A start of the run, the newest that this process knows of, and its place there.

    Args:
        notes: of the run.
        place: of this process.
        name: all keys begin with it.
        meeting: which of the meetings that each process has.
        number: of the start to which this process belongs for good, having met the others there; 0
            before.
        repeats: whether the same processes may come again, for which rank 0 draws the next number.

    Attributes:
        number: of the start; 0 where rank 0 hasn't come yet.
    """

    def __init__(
        self,
        notes: Notes,
        place: Place,
        name: str,
        meeting: int = 1,
        number: int = 0,
        *,
        repeats: bool = False,
    ):
        self._repeats = repeats
        self._notes = notes
        self._place = place
        self._name = name
        self._meeting = meeting
        self._fixed = bool(number) or place.rank == 0
        # Invited launchers restart nobody. If a script starts anew by itself, `moved` shows it.
        self._assumed = is_invited() and not self._fixed
        if place.rank == 0:
            notes.check_job()
        self.number = number or (1 if self._assumed else self._newest(draw=place.rank == 0))

    def _newest(self, draw: bool = False) -> int:
        number = self._notes.add(f"{self._name}/starts", int(draw))
        if not number:  # a number under this job's prefix shows that its rank 0 has the store
            self._notes.check_job()
        return number

    def key(self, name: str) -> str:
        """Of a note that is this start's own."""
        return self._key(self.number, name)

    def keys(self, name: str) -> list[str]:
        """Of a note that concerns this start; those who came before the first rank 0 left it under
        number 0."""
        return [self.key(name), *([self._key(0, name)] if self.number == 1 else [])]

    def _key(self, number: int, name: str) -> str:
        return f"{self._name}/{number}/{self._meeting}/{name}"

    def come(self, key: str, card: bytes) -> str:
        """Take a place, which one process can have.

        It is taken over from a process of this host that runs no more, or that the same launcher
        has restarted since. Whether one of another host still runs can't be seen: if it does not,
        the launcher is starting all anew, and rank 0 will draw the next number.

        Args:
            key: of the place.
            card: a `Card`, as JSON; it may say more.

        Returns:
            Who has the place; empty where this process has it, or may get it in the next start.
        """
        holder = self._take(self.key(key), card)
        return self.come(key, card) if holder and self._assumed and self.moved() else holder

    def _take(self, key: str, card: bytes) -> str:
        own = msgspec.json.decode(card, type=Card)
        held = self._notes.replace(key, b"", card)
        while held != card:
            other = msgspec.json.decode(held, type=Card)
            if other.host != own.host or (self._repeats and other.pid == own.pid):
                return ""
            if not _is_over(other, own):
                return f"process {other.pid} of this host"
            held = self._notes.replace(key, held, card)
        return ""

    def moved(self) -> bool:
        """Whether rank 0 has started anew. This process then belongs to the new start, and has to
        take its place there and say again what it has said.

        Raises:
            RendezvousError: it has no place there.
        """
        newest = self._newest()
        if newest <= self.number:
            return False
        if self._fixed:
            place = self._place
            raise RendezvousError(
                f"rank {place.rank}: a newer process has joined as rank 0. Either the run was "
                f"restarted without this process, or another run uses MASTER_PORT = {place.port}"
            )
        self.number = newest
        return True

    def admit(self, cards: Iterable[bytes]) -> None:
        """Rank 0: let those go on whose cards these are, and nobody else."""
        self._notes.set(self.key("admitted"), b"[" + b",".join(cards) + b"]")

    def begun(self) -> bool:
        """Whether rank 0 has admitted those that it begins with."""
        return self._notes.get(self.key("admitted")) is not None

    def admitted(self, card: bytes) -> bytes | None:
        """All cards, as JSON, once rank 0 has admitted the process whose card this is."""
        found = self._notes.get(self.key("admitted"))
        own = msgspec.json.decode(card, type=Card)
        if found is None:
            return None
        tokens = [other.token for other in msgspec.json.decode(found, type=list[Card])]
        return found if own.token in tokens else None


def _is_over(other: Card, own: Card) -> bool:
    """Whether a process of this host has ended, or is about to: its launcher has started others."""
    ended = bool(other.born) and birth_of(other.pid) != other.born
    return ended or (other.launcher == own.launcher and other.attempt < own.attempt)
