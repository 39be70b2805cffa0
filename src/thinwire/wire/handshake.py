"""Both ends of a connection prove that they have the token.

The listener sends a challenge, the caller a nonce with its proof, the listener its own proof. Each
proof is an HMAC over the role and both nonces. The token is never sent, and a recorded handshake is
useless on another connection. `serve` carries the three messages in its frames; the ranks of a run
send them bare, with `prove` and `admit`.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import time
from collections.abc import Callable

from thinwire.wire.keys import NO_SECRET, Keys, keys_from_environment

_NUMBER, _NONCE, _PROOF = 8, 32, 64
"""Lengths in hexadecimal digits."""


def new_nonce() -> str:
    """A challenge, or the caller's addition to it."""
    return secrets.token_hex(_NONCE // 2)


def exchange_proofs(keys: Keys, challenge: str, ask: Callable[[str, str], str]) -> bool:
    """Whether the listener has the token. `ask(nonce, proof)` sends ours and returns its proof."""
    nonce = new_nonce()
    theirs = ask(nonce, keys.sign("worker", challenge, nonce))
    return keys.verify(theirs, "server", challenge, nonce)


def answer_proof(keys: Keys, challenge: str, nonce: str, proof: str) -> str | None:
    """The listener's proof; None if the caller's is wrong."""
    right = keys.verify(proof, "worker", challenge, nonce)
    return keys.sign("server", challenge, nonce) if right else None


def prove(
    sock: socket.socket, ticket: bytes, number: int, timeout: float, keys: Keys | None = None
) -> None:
    """The side of the rank that dialled. Blocks until the other has called `admit`.

    Args:
        sock: connected.
        ticket: random bytes that the listener has published, so that the proof is for it alone.
        number: who calls, 0..2^32-1.
        timeout: seconds for the whole handshake.
        keys: the token to prove; by default the environment's.

    Raises:
        OSError: no answer in time, or one side lacks the token.
    """
    until, caller = time.monotonic() + timeout, f"{number:0{_NUMBER}x}"

    def ask(nonce: str, proof: str) -> str:
        sock.sendall((caller + nonce + proof).encode())
        return _read(sock, _PROOF, until)

    challenge = _read(sock, _NONCE, until) + ticket.hex() + caller
    if not exchange_proofs(keys or keys_from_environment() or NO_SECRET, challenge, ask):
        raise ConnectionError("what answers there does not have this job's token")


def admit(
    sock: socket.socket, ticket: bytes, timeout: float, keys: Keys | None = None
) -> int | None:
    """The listener's side of `prove`: the caller's number, or None after closing the socket."""
    until, challenge = time.monotonic() + timeout, new_nonce()
    keys = keys or keys_from_environment() or NO_SECRET
    with contextlib.suppress(OSError, ValueError):
        sock.sendall(challenge.encode())
        caller, nonce, proof = (_read(sock, n, until) for n in (_NUMBER, _NONCE, _PROOF))
        if answer := answer_proof(keys, challenge + ticket.hex() + caller, nonce, proof):
            sock.sendall(answer.encode())
            return int(caller, 16)
    sock.close()
    return None


def _read(sock: socket.socket, length: int, until: float) -> str:
    return read_exactly(sock, length, until).decode("latin-1")


def read_exactly(sock: socket.socket, length: int, until: float) -> bytes:
    """So many bytes of a handshake. Raises an OSError if they haven't come by `until`."""
    came = b""
    while len(came) < length:
        sock.settimeout(max(0.001, until - time.monotonic()))
        if not (piece := sock.recv(length - len(came))):
            raise ConnectionError("the connection was closed during the handshake")
        came += piece
    return came
