"""The start of a connection: TLS, then the proofs of `thinwire.wire.handshake`.

Only a connection within one machine may be plain. A server that has just a token answers other
machines with a certificate that it has made itself. Both sides then prove the token together with
that certificate's fingerprint, so whoever ends the TLS between them can't pass the proofs on.
"""

from __future__ import annotations

import math
import socket
import ssl
import time

from thinwire.run.serve.connection import Connection
from thinwire.run.serve.protocol import Challenge, Offer, Proof, ProtocolError, RefusedError
from thinwire.wire._address import is_loopback, numeric_address
from thinwire.wire._encrypted import own_identity
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation, fingerprint_of
from thinwire.wire._invitations.invited import GREETING, Inviter, Purpose, WrongHostError, find_host
from thinwire.wire.handshake import answer_proof, exchange_proofs, new_nonce
from thinwire.wire.keys import Keys, pinning_tls

_TLS_HELLO = b"\x16"
"""The first byte that a caller with TLS sends."""


def accept(
    connection: Connection, keys: Keys, tls: ssl.SSLContext | None, inviter: Inviter | None = None
) -> int:
    """The server's side, which must end within a few timeouts. Returns the caller's `Purpose`.

    Raises as `Connection.receive`.
    """
    connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.deadline = time.monotonic() + connection.timeout
    nonce = new_nonce()
    is_local = _is_local(connection.socket)
    connection.send(Challenge(nonce=nonce, tls=tls is not None, is_local=is_local))
    if not (first := connection.socket.recv(1, socket.MSG_PEEK)):
        raise EOFError("the connection was closed")
    if inviter is not None and first == GREETING[:1]:
        if (accepted := inviter.accept(connection.socket, connection.timeout)) is None:
            raise RefusedError("its invitation is not this server's")
        connection.socket, connection.deadline = accepted[0], math.inf
        return accepted[1]
    if tls is not None:
        connection.socket = tls.wrap_socket(connection.socket, server_side=True)
    elif first == _TLS_HELLO:
        tls, fingerprint = own_identity()
        connection.socket = tls.wrap_socket(connection.socket, server_side=True)
        keys = _bound(keys, fingerprint)
    elif not is_local:
        raise ProtocolError("a connection from another machine must have TLS")
    proof, _ = connection.receive(Proof)
    if not (answer := answer_proof(keys, nonce, proof.nonce, proof.signature)):
        raise ProtocolError("wrong token; give --keys the file that the server prints at startup")
    connection.send(Proof(nonce=nonce, signature=answer))
    connection.deadline = math.inf
    return Purpose.WORK


def dial(address: Address, keys: Keys | Invitation, timeout: float) -> tuple[Connection, Offer]:
    """Connect to a server and learn what it trains. Raises as `Connection.receive`."""
    if isinstance(keys, Invitation):
        return _dial_invited(keys, timeout)
    tls = keys.client_tls()
    connection = Connection(socket.create_connection(address, timeout), timeout)

    def ask(nonce: str, signature: str) -> str:
        connection.send(Proof(nonce=nonce, signature=signature))
        return connection.receive(Proof)[0].signature

    try:
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        challenge, _ = connection.receive(Challenge)
        if challenge.tls and tls is None:
            raise RefusedError("the server has key files; join with --keys worker.key")
        if tls is not None:
            if not challenge.tls:
                raise RefusedError("the server has no key files; start it with --keys server.key")
            connection.socket = _encrypted(connection.socket, tls)
        # Behind a forwarded port, only one of the two sides sees the other machine.
        elif not (challenge.is_local and _is_local(connection.socket)):
            connection.socket = encrypted = pinning_tls().wrap_socket(connection.socket)
            keys = _bound(keys, fingerprint_of(encrypted.getpeercert(binary_form=True) or b""))
        if not exchange_proofs(keys, challenge.nonce, ask):
            raise RefusedError("the server does not have the token; check the address")
        offer, _ = connection.receive(Offer)
    except BaseException:
        connection.socket.close()
        raise
    connection.timeout = offer.timeout
    return connection, offer


def _is_local(sock: socket.socket) -> bool:
    return is_loopback(numeric_address(sock.getpeername()[0]))


def _bound(keys: Keys, fingerprint: bytes) -> Keys:
    """Keys that are equal only for two sides that have the token and see this certificate."""
    return Keys(keys.sign("certificate", fingerprint.hex()))


def _dial_invited(invitation: Invitation, timeout: float) -> tuple[Connection, Offer]:
    try:
        connection = Connection(find_host(invitation, Purpose.WORK, timeout)[0], timeout)
    except WrongHostError as error:
        raise RefusedError(str(error)) from None
    try:
        offer, _ = connection.receive(Offer)
    except BaseException:
        connection.socket.close()
        raise
    connection.timeout = offer.timeout
    return connection, offer


def _encrypted(sock: socket.socket, tls: ssl.SSLContext) -> socket.socket:
    try:
        return tls.wrap_socket(sock)
    except ssl.SSLCertVerificationError:
        raise RefusedError(
            "the server's certificate is not the one in --keys; copy its worker.key again"
        ) from None
