"""A worker's link to one shard: it reconnects, and resends what a restarted server lacks."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NoReturn, TypeVar

import torch
from msgspec.structs import replace

from thinwire.errors import DeadlineError, InputError, NonFiniteError, ThinwireError
from thinwire.run.serve.connection import Buffers, Connection
from thinwire.run.serve.facts import differences
from thinwire.run.serve.handshake import dial
from thinwire.run.serve.protocol import (
    Commit,
    Draw,
    Fetch,
    Inspect,
    Join,
    Offer,
    Poll,
    ProtocolError,
    Refusal,
    RefusedError,
    State,
    Welcome,
    printable,
)
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.listener import hang_up
from thinwire.wire.keys import Keys

T = TypeVar("T")
_Tensors = tuple[torch.Tensor, ...]

_DIAL_TIMEOUT = 10.0


class RunOver(Exception):
    """The server has ended the run, or this side has closed the link."""


def check_shard(offer: Offer, first: Offer, shard: int, count: int, run: str | None) -> None:
    """Raise RefusedError unless an offer is the expected shard's.

    Args:
        offer: just received.
        first: shard 0's, as first received.
        shard: the expected index.
        count: the expected number of shards.
        run: this shard's `Offer.run`, if it has been met before.
    """
    if (offer.shard, offer.num_shards) != (shard, count):
        raise RefusedError(
            f"this is shard {offer.shard} of {offer.num_shards}, not {shard} of {count}; "
            "list the addresses of all shards in order, with commas"
        )
    if run not in (None, offer.run):
        raise RefusedError("the server has started a new run; restart it with its earlier --out")
    job = replace(offer.job, task=first.job.task)  # a task's file may lie elsewhere there
    if (job, replace(offer.fingerprint, remarks=first.fingerprint.remarks)) != (
        first.job,
        first.fingerprint,
    ):
        found = differences(_settings_of(first), _settings_of(offer)) or "model or data"
        raise RefusedError(
            f"the server's settings have changed, or differ between shards ({printable(found)}); "
            "give all shards the same settings, and join again"
        )


def _settings_of(offer: Offer) -> dict[str, str]:
    given = {"method": offer.job.method, **offer.job.settings, **offer.job.train}
    return {key: str(value) for key, value in given.items()} | offer.fingerprint.facts


@dataclass(frozen=True)
class Dialer:
    """How a worker reaches one shard.

    Args:
        address: from the user.
        keys: see `Keys`.
        patience: seconds for which it keeps trying.
        say: prints a line.
        closed: ends all requests; shared by the links of one worker.
    """

    address: Address
    keys: Keys | Invitation
    patience: float
    say: Callable[[str], None]
    closed: threading.Event = field(default_factory=threading.Event)

    def offer(self) -> Offer:
        """Wait for the server and ask what it trains. Raises as `retry`."""
        connection, offer = self.retry(self.dial)
        connection.socket.close()
        return offer

    def inspect(self, mask: _Tensors, max_bytes: int) -> _Tensors:
        """The answer to an `Inspect`. Raises as `retry`."""

        def attempt() -> _Tensors:
            connection, _ = self.dial()
            with connection.socket:
                connection.max_bytes = max_bytes
                connection.send(Inspect(), mask)
                return connection.receive(State)[1]

        return self.retry(attempt)

    def refuse(self, reason: str) -> NoReturn:
        """Raise an InputError, and put it into the server's log."""
        with contextlib.suppress(OSError, EOFError, ProtocolError, RefusedError):
            connection, _ = self.dial()
            with connection.socket:
                connection.send(Refusal(reason))
        raise InputError(reason)

    def dial(self) -> tuple[Connection, Offer]:
        """One attempt to connect."""
        return dial(self.address, self.keys, _DIAL_TIMEOUT)

    def retry(self, attempt: Callable[[], T]) -> T:
        """Repeat an attempt while the network fails it.

        Raises:
            InputError: one side refuses the other.
            DeadlineError: the patience is used up.
            RunOver: `closed` is set.
        """
        since = None
        while not self.closed.is_set():
            try:
                return attempt()
            except (ProtocolError, RefusedError) as error:
                raise InputError(f"{self.address}: {error}") from None
            except (OSError, EOFError) as error:
                if since is None:
                    since = time.monotonic()
                    if not self.closed.is_set():
                        self.say(f"{self.address}: {error}; retrying for {self.patience:g} s")
                waited = time.monotonic() - since
                if waited >= self.patience:
                    raise DeadlineError(
                        f"no answer from {self.address} for {self.patience:g} s ({error}); check "
                        "that the server is still running, its --listen, and the firewall"
                    ) from None
                self.closed.wait(min(0.25, 0.02 + waited / 20))
        raise RunOver


class Link:
    """Requests to one shard. They block, and raise as `Dialer.retry`.

    While the worker computes, a thread sends heartbeats and repairs the connection.

    Args:
        dialer: reaches the shard.
        offer: shard 0's.
        join: who this worker is.
        shard: the index, and the number of shards.
        like: tensors of the sizes and dtypes of the shard's buffers and parameters.
        hold: bytes of unsaved commits that are kept; beyond that the oldest are dropped.

    Attributes:
        worker: this worker's number at the shard.
        applied: the sequence number of its last commit that the shard has ever applied.
        dropped: how many of its commits the shard has dropped as far outside the others.
        dismissed: whether the shard has sent it away for such commits.
        final: a script's buffers and parameters, once the run is over.
    """

    def __init__(
        self,
        dialer: Dialer,
        offer: Offer,
        join: Join,
        shard: tuple[int, int],
        like: Sequence[torch.Tensor],
        hold: int,
    ):
        self.worker = self.applied = self.dropped = 0
        self.dismissed = False
        self.final: _Tensors = ()
        self._dialer, self._offer, self._join, self._shard = dialer, offer, join, shard
        self._forms = [(x.shape, x.dtype) for x in like]
        self._max_bytes = sum(x.nbytes for x in like)
        self._room, self._buffers = hold, Buffers(like[-1].nbytes)
        self._held: deque[tuple[Commit, _Tensors]] = deque()
        self._run: str | None = None
        self._connection: Connection | None = None
        self._in_model = 0
        self._outdated = self._warned = self._busy = False
        self._failure: ThinwireError | None = None
        self._lock = threading.Lock()
        self._closed = dialer.closed
        self._request(lambda: None)
        self._heartbeat = threading.Thread(target=self._beat, daemon=True)
        self._heartbeat.start()

    def fetch(self) -> tuple[State, _Tensors]:
        """The shard's buffers and parameters."""
        while True:
            state, tensors = self._request(lambda: self._ask(Fetch()))
            if tensors:
                self._outdated = False
                return state, tensors

    def ask(self, request: Draw | Poll) -> State:
        """A request whose answer has no tensors."""
        return self._request(lambda: self._ask(request))[0]

    def commit(
        self, commit: Commit, tensors: _Tensors, give: bool = False
    ) -> tuple[State, _Tensors] | None:
        """Number a commit, have it applied at most once, and wait for the rule's reply.

        With `give` the caller never writes the tensors again, so they are held without a copy.

        Returns:
            The reply. None if it was lost with a connection, or the commit was outdated or dropped;
            the worker then starts again from `fetch`.
        """
        commit = replace(commit, sequence=self.applied + 1)
        if not tensors[-1].is_cpu:  # one transfer, for sending and for holding
            tensors, give = tuple(map(self._buffers.copy, tensors)), True

        def attempt() -> tuple[State, _Tensors] | None:
            if self._outdated:
                return None
            if self._in_model >= commit.sequence:
                self._keep(commit, tensors, self._ask(Poll())[0], give)
                return None
            state, reply = self._ask(commit, tensors)
            if state.dropped:
                self.dropped, self.dismissed = self.dropped + 1, state.dismissed
                self._dialer.say(f"the server dropped an update: {printable(state.dropped)}")
                if state.dismissed:
                    raise NonFiniteError(
                        "the server has sent this worker away, because its updates are far outside "
                        "the others: check its data, loss and hardware, or lower the learning rate"
                    )
                return None
            self._keep(commit, tensors, state, give)
            while not reply:
                state, reply = self._ask(Poll())
            return state, reply

        return self._request(attempt)

    def close(self, reason: str = "") -> None:
        """Leave. The reason goes into the server's log unless a request is under way."""
        idle = self._lock.acquire(timeout=self._offer.timeout / 4 if reason else 0)
        self._closed.set()
        connection = self._connection
        if connection is not None and idle:
            with contextlib.suppress(OSError):
                connection.send(Refusal(reason[:400] or "stopped"))
            self._disconnect()
        elif connection is not None:
            hang_up(connection.socket)
        if idle:
            self._lock.release()
        self._heartbeat.join()

    def _request(self, action: Callable[[], T]) -> T:
        def attempt() -> T:
            try:
                if self._connection is None:
                    self._connect()
                return action()
            except BaseException:
                self._disconnect()
                raise

        with self._lock:
            if self._failure is not None:
                raise self._failure
            try:
                return self._dialer.retry(attempt)
            except ThinwireError as error:
                self._failure = error
                raise

    def _beat(self) -> None:
        with contextlib.suppress(RunOver, ThinwireError):  # the next request raises them again
            while not self._closed.wait(min(0.5, self._offer.timeout / 8)):
                if not self._busy:
                    self._request(lambda: self._ask(Poll()))
                self._busy = False

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.socket.close()

    def _connect(self) -> None:
        self._connection, offer = self._dialer.dial()
        check_shard(offer, self._offer, *self._shard, self._run)
        again, self._run, self._offer = self._run is not None, offer.run, offer
        self._connection.max_bytes, self._connection.buffers = self._max_bytes, self._buffers
        self._connection.send(self._join)
        welcome, _ = self._connection.receive(Welcome)
        self.worker, self._in_model = welcome.worker, welcome.applied
        self.applied = max(self.applied, welcome.reached)
        if welcome.warning and not again:
            self._dialer.say(f"warning: {printable(welcome.warning)}")
        if welcome.outdated:
            self._outdated = True
            self._dialer.say("disconnected for longer than --timeout; discarding stale updates")
            while self._held and self._held[-1][0].sequence > welcome.applied:
                self._room += _size(self._held.pop()[1])
        resent = self._resend()
        if again:
            self._dialer.say(f"{self._dialer.address}: reconnected, {resent} commits resent")

    def _resend(self) -> int:
        lacking = [each for each in self._held if each[0].sequence > self._in_model]
        positions = {each[0].sequence: self._ask(*each)[0].position for each in lacking}
        self._held = deque(
            (replace(commit, resent=positions.get(commit.sequence) or commit.resent), tensors)
            for commit, tensors in self._held
        )
        return len(lacking)

    def _ask(
        self, request: Fetch | Poll | Draw | Commit, tensors: _Tensors = ()
    ) -> tuple[State, _Tensors]:
        assert self._connection is not None
        if self._closed.is_set():
            raise RunOver
        self._busy = True
        self._connection.send(request, tensors)
        state, reply = self._connection.receive(State)
        self._in_model, self.applied = state.applied, max(self.applied, state.applied)
        first = 0 if isinstance(request, Fetch) or (state.over and self._join.batch) else 1
        dense = reply and not (first and "compressed" in state.numbers)
        if dense and [(x.shape, x.dtype) for x in reply[first:]] != self._forms[first:]:
            raise ProtocolError("the server sent tensors of the wrong size or dtype")
        if state.over:
            self.final = reply
            self._closed.set()
            raise RunOver
        while self._held and self._held[0][0].sequence <= state.saved:
            self._room += _size(self._held.popleft()[1])
        return state, reply

    def _keep(self, commit: Commit, tensors: _Tensors, state: State, give: bool) -> None:
        """Hold a commit that is applied and not saved."""
        newest = self._held[-1][0].sequence if self._held else state.saved
        if not newest < commit.sequence <= state.applied:
            return
        size = _size(tensors)
        if size > self._room and not self._warned:
            self._warned = True
            self._dialer.say(
                "unsaved commits exceed --hold, so a server crash would lose some; "
                "raise it, or lower the server's --save-every"
            )
        while self._held and size > self._room:
            self._room += _size(self._held.popleft()[1])
        if size <= self._room:
            self._room -= size
            copies = tensors if give else tuple(map(self._buffers.copy, tensors))
            self._held.append((replace(commit, resent=state.position), copies))


def _size(tensors: _Tensors) -> int:
    return sum(x.nbytes for x in tensors)
