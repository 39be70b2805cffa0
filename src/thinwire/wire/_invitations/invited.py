"""The start of a connection that an invitation opens.

Both sides send a greeting, by which a server tells an invited caller from a worker with a key file.
TLS follows, and the caller compares the certificate with the invitation's fingerprint before it
sends anything else. Then both prove the secret by `thinwire.wire.handshake`.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import cast

from thinwire._base import log
from thinwire._base.system.signals import interruptible
from thinwire.errors import RendezvousError
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation, Kind, fingerprint_of
from thinwire.wire.handshake import admit, prove
from thinwire.wire.keys import Keys, pinning_tls

GREETING = b"\x01thinwire invitation\n"

_MAX_SKIPPED = 512
"""Bytes before the greeting. A server speaks first, before it knows who calls."""

_STAGGER = 0.3
"""Seconds by which each address of an invitation is tried before the next."""

_HUNG_UP = (ConnectionResetError, ConnectionAbortedError, BrokenPipeError, ssl.SSLEOFError)
"""What a caller gets when the process that has accepted it ends."""


class Purpose(IntEnum):
    """Why a caller has come."""

    FILES = 0
    STORE = 1
    WORK = 2
    SIGN_OF_LIFE = 3
    """The caller adds the number of its host."""
    SPEED = 1000
    """To measure a route."""
    PAIR = 1001
    """To get a lasting secret."""
    NEXT_RUN = 1002
    """To get the present run's invitation. A lasting secret admits to this, and to nothing else."""
    FAREWELL = 1003
    """To say why a joiner leaves, after its first connection was lost."""
    FOLDER = 1004
    """To see the files that the ranks of other hosts write."""


class WrongHostError(RendezvousError):
    """What answers at an address isn't the invitation's host, or refuses the secret."""


class WrongSecretError(WrongHostError):
    """The invitation's host answers, and refuses the secret."""


class Inviter:
    """The listening side.

    Args:
        keys: the secret, the certificate and its private key.
        hand_out: for a server, serves a caller who has come for the files.
        paired: returns the lasting secrets that hold at this moment.
    """

    def __init__(
        self,
        keys: Keys,
        hand_out: Callable[[ssl.SSLSocket], None] | None = None,
        paired: Callable[[], Sequence[Keys]] = tuple,
    ):
        self.hand_out = hand_out
        self._paired = paired
        tls = keys.server_tls()
        assert tls is not None
        self._keys, self._tls = keys, tls

    def accept(self, sock: socket.socket, timeout: float) -> tuple[ssl.SSLSocket, int] | None:
        """The encrypted connection and its `Purpose`; None for a caller without the invitation."""
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not _await_greeting(sock, timeout, skipped=0):
                return None
            sock.sendall(GREETING)
            encrypted = self._tls.wrap_socket(sock, server_side=True)
            ring = _KeyRing([self._keys, *self._paired()])
            purpose = admit(encrypted, GREETING, timeout, cast(Keys, ring))
            is_lasting = ring.proved is not self._keys
            if purpose is not None and is_lasting == (purpose == Purpose.NEXT_RUN):
                return encrypted, purpose
            encrypted.close()
        except OSError as error:
            log.tolerated("admitting a caller", error)
        return None


class _KeyRing:
    """Stands for `Keys` in one handshake, and answers with the secret that the caller has."""

    def __init__(self, candidates: Sequence[Keys]):
        self._candidates = candidates
        self.proved: Keys | None = None

    def verify(self, signature: str, *words: str) -> bool:
        matching = (keys for keys in self._candidates if keys.verify(signature, *words))
        self.proved = next(matching, None)
        return self.proved is not None

    def sign(self, *words: str) -> str:
        assert self.proved is not None
        return self.proved.sign(*words)


def call(invitation: Invitation, address: str, purpose: int, timeout: float) -> ssl.SSLSocket:
    """Connect to the invitation's host at one of its addresses. Blocks.

    Raises:
        OSError: nothing answers there.
        WrongHostError: what answers is another host, or doesn't accept the secret.
    """
    sock = _open(invitation, address, timeout)
    _prove(sock, invitation, purpose, timeout)
    return sock


def find_host(invitation: Invitation, purpose: int, timeout: float) -> tuple[ssl.SSLSocket, str]:
    """Try all addresses of an invitation. Returns the connection, and the address that led there.

    Raises:
        OSError: nothing answers; the message has the reason for each address.
        WrongHostError: as for `call`.
    """
    # A process that ends in mid-handshake causes either error. Another may have taken its port
    # over, as when a script replaces itself by exec.
    with contextlib.suppress(WrongHostError, ConnectionResetError):
        return _find_host(invitation, purpose, timeout, is_last=False)
    time.sleep(_STAGGER)
    return _find_host(invitation, purpose, timeout, is_last=True)


def _find_host(
    invitation: Invitation, purpose: int, timeout: float, is_last: bool
) -> tuple[ssl.SSLSocket, str]:
    outcomes: queue.Queue[tuple[str, ssl.SSLSocket | Exception]] = queue.Queue()
    chosen = threading.Lock()

    def attempt(address: str, delay: float) -> None:
        time.sleep(delay)
        try:
            if not chosen.locked():
                sock = _open(invitation, address, timeout)
                if chosen.acquire(blocking=False):
                    outcomes.put((address, sock))
                else:
                    sock.close()
        except (OSError, WrongHostError) as error:
            outcomes.put((address, error))

    for index, address in enumerate(invitation.addresses):
        threading.Thread(target=attempt, args=(address, index * _STAGGER), daemon=True).start()
    errors: list[tuple[str, Exception]] = []
    while len(errors) < len(invitation.addresses):
        with contextlib.suppress(queue.Empty):
            address, outcome = outcomes.get(timeout=interruptible(None))
            if isinstance(outcome, ssl.SSLSocket):
                _prove(outcome, invitation, purpose, timeout)
                return outcome, address
            errors.append((address, outcome))
    reasons = "; ".join(
        f"{Address(address, invitation.port)}: {_reason(error)}" for address, error in errors
    )
    # The later addresses may be those of virtual networks, which lead elsewhere from here.
    main = dict(errors)[invitation.addresses[0]]
    if isinstance(main, WrongHostError):
        advice = "Each run prints a new invitation: use the latest one"
        if invitation.kind not in (Kind.RUN, Kind.SHARE):
            advice = "An invitation belongs to one --out folder of `thinwire serve`"
        raise WrongHostError(f"the invitation's host was not found ({reasons}). {advice}")
    if not is_last and any(isinstance(error, _HUNG_UP) for _, error in errors):
        raise ConnectionResetError(reasons)
    raise (ConnectionRefusedError if isinstance(main, ConnectionRefusedError) else OSError)(reasons)


def _open(invitation: Invitation, address: str, timeout: float) -> ssl.SSLSocket:
    with socket.create_connection((address, invitation.port), timeout) as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.sendall(GREETING)
        if invitation.kind is Kind.SHARE:
            timeout *= 4  # the script's process answers, but not while it loads torch's libraries
        if not _await_greeting(plain, timeout, _MAX_SKIPPED):
            raise WrongHostError("another program listens there")
        sock = pinning_tls().wrap_socket(plain)
    if fingerprint_of(sock.getpeercert(binary_form=True) or b"") != invitation.fingerprint:
        sock.close()
        raise WrongHostError("the host there has another certificate")
    return sock


def _prove(sock: ssl.SSLSocket, invitation: Invitation, purpose: int, timeout: float) -> None:
    try:
        prove(sock, GREETING, purpose, timeout, invitation.keys)
    except OSError as error:
        sock.close()
        if isinstance(error, TimeoutError):
            raise
        raise WrongSecretError(
            "the host does not accept the invitation's secret; copy its latest invitation"
        ) from None


def _await_greeting(sock: socket.socket, timeout: float, skipped: int) -> bool:
    """Read up to the end of the greeting, and no further. False if other bytes come."""
    until, received = time.monotonic() + timeout, b""
    while not received.endswith(GREETING):
        if len(received) >= skipped + len(GREETING):
            return False
        sock.settimeout(max(0.001, until - time.monotonic()))
        if not (byte := sock.recv(1)):
            if received:
                return False
            raise ConnectionResetError("the connection was closed")
        received += byte
    sock.settimeout(timeout)
    return True


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no answer"
    return getattr(error, "strerror", None) or str(error)
