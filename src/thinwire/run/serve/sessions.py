"""The server's side of one connection, from the handshake to the line in the log."""

from __future__ import annotations

import contextlib
import socket
import ssl

from thinwire.loop.runtime.frozen import listed
from thinwire.run.serve.connection import Connection
from thinwire.run.serve.frozen import FrozenStore
from thinwire.run.serve.handshake import accept
from thinwire.run.serve.log import RunLog
from thinwire.run.serve.protocol import (
    DIVERGED,
    Collect,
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
    printable,
)
from thinwire.run.serve.shard import Session, Shard
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invited import Inviter, Purpose
from thinwire.wire._invitations.listener import Listener, hang_up
from thinwire.wire.keys import Keys


class Sessions:
    """Connects the sockets of a listener to a shard."""

    def __init__(
        self,
        listener: Listener,
        shard: Shard,
        offer: Offer,
        keys: Keys,
        log: RunLog,
        frozen: FrozenStore,
        inviter: Inviter | None = None,
    ):
        self._inviter = inviter
        self._frozen = frozen
        self._listener = listener
        self._shard = shard
        self._offer = offer
        self._keys = keys
        self._tls = keys.server_tls()
        self._log = log

    def handle(self, sock: socket.socket, peer: Address) -> None:
        """Serve a connection until it ends. Whatever the peer sends ends only this one."""
        connection = Connection(sock, self._offer.timeout)
        session: Session | None = None
        reason, refused = "", False
        try:
            session = self._admit(connection)
            if session is not None:
                self._log.say(f"{session.member} joined from {peer.host}")
                self._answer(connection, session)
        except ProtocolError as error:
            reason, refused = str(error), True
            with contextlib.suppress(OSError):
                connection.send(Refusal(reason))
        except (OSError, EOFError, RefusedError) as error:
            reason = str(error)
        finally:
            if reason and session is None:
                self._log.refusal(f"refused {peer}: {reason}")
            elif reason and session is not None:
                self._log.note(f"{session.member} {'refused' if refused else 'left'}: {reason}")
            if session is not None:
                self._shard.leave(session, diverged=reason == DIVERGED)
            connection.socket.close()

    def _admit(self, connection: Connection) -> Session | None:
        if accept(connection, self._keys, self._tls, self._inviter) != Purpose.WORK:
            assert self._inviter is not None
            if self._inviter.hand_out is not None and isinstance(connection.socket, ssl.SSLSocket):
                self._listener.trust()
                self._inviter.hand_out(connection.socket)
            return None
        connection.send(self._offer)
        connection.max_bytes = len(self._frozen.table)
        try:
            request, tensors = connection.receive(Join, Collect, Inspect)
        except EOFError:  # a new worker reads the offer and comes back when its model is built
            return None
        self._listener.trust()
        if isinstance(request, Inspect):
            connection.send(State(), (self._frozen.answer(tensors),))
            if tensors:
                pairs = zip(self._frozen.table, tensors[0].tolist(), strict=True)
                names = listed([name for name, asked in pairs if asked])
                self._log.note(f"sent frozen weights to a worker that had others: {names}")
            return None
        if isinstance(request, Collect):
            if not self._offer.shard:
                raise ProtocolError("only shard 0 may ask other shards for their parameters")
            connection.send(State(), () if request.stop else self._shard.model(request.samples))
            if request.stop:
                self._shard.complete.set()
            return None
        own = self._offer.fingerprint.model
        if request.model != own:
            raise ProtocolError(
                f"wrong model: the server has {own}, the worker {printable(request.model, 100)}; "
                "use the same task on both"
            )
        session, welcome = self._shard.join(request, lambda: hang_up(connection.socket))
        if welcome.warning:
            self._log.note(f"warning for {session.member}: {welcome.warning}")
        with contextlib.suppress(OSError):  # the next receive fails too, and ends the session
            connection.send(welcome)
        return session

    def _answer(self, connection: Connection, session: Session) -> None:
        shard = self._shard
        connection.max_bytes, connection.buffers = shard.max_bytes, shard.buffers
        while True:
            request, tensors = connection.receive(Commit, Fetch, Poll, Draw)
            if isinstance(request, Commit):
                if request.skipped:
                    self._log.note(f"{session.member} dropped a step: {printable(request.skipped)}")
                state, tensors = shard.commit(session, request, tensors)
                if state.dropped:
                    self._log.note(f"dropped an update of {session.member}: {state.dropped}")
            elif tensors:
                raise ProtocolError("only a commit may carry tensors")
            elif isinstance(request, Poll):
                state, tensors = shard.poll(session, request.done)
            elif isinstance(request, Draw):
                state, tensors = shard.draw(session, request)
            else:
                state, tensors = shard.fetch(session)
            connection.send(state, tensors)
            del tensors  # the next commit can have their memory
            if state.dismissed:
                self._log.note(f"{session.member} is sent away for its updates")
            if state.over or state.dismissed:
                return
