"""TLS on the connections between the ranks of `run --hosts` and `launch --ssh`.

The invitation's private key never leaves the first host. So each rank makes a certificate of its
own, and leaves the fingerprint in torch's store, which it reaches under the invitation's TLS. A
caller accepts no other certificate, and then both ends prove the token. Under `launch --ssh` the
store is plain, and the token's signature on each note vouches for the fingerprints.

An `SSLSocket` doesn't suit a `Channel`: it hides decrypted bytes from a poll, and a send that it
has refused must be repeated. So TLS works in memory here, on top of an ordinary socket.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import ssl
import time
from collections.abc import Sequence
from typing import Any

from thinwire._base.observing import explain, tell
from thinwire._base.system import sockets
from thinwire.wire._invitations.invitation import fingerprint_of
from thinwire.wire.keys import make_keys, pinning_tls

_HEADER = 5
_RECORD = _HEADER + (1 << 14) + 256
"""The most bytes of a record of TLS 1.3. A record can only be decrypted whole."""

_CHUNK = 256 * 1024
"""Bytes that are encrypted or decrypted in one call. So many stay in the processor's cache."""

_WINDOW = 20.0
_LIMITING = 0.1
"""The user is told if the link has waited for TLS during this share of `_WINDOW` seconds."""


@functools.cache
def own_identity() -> tuple[ssl.SSLContext, bytes]:
    """The context that answers with this process's certificate, and its fingerprint."""
    keys = make_keys()
    context = keys.server_tls()
    assert context is not None
    context.num_tickets = 0
    return context, fingerprint_of(ssl.PEM_cert_to_DER_cert(keys.certificate))


def own_fingerprint() -> bytes:
    """The fingerprint of this process's certificate."""
    return own_identity()[1]


class _Cost:
    """Adds up the time that TLS takes while the link could carry more, and says once if it's much.

    On a slow link TLS works while earlier bytes travel, and delays nothing.
    """

    def __init__(self) -> None:
        self._since = time.perf_counter()
        self._seconds = 0.0
        self._has_told = False

    def add(self, began: float) -> None:
        now = time.perf_counter()
        self._seconds += now - began
        if now - self._since < _WINDOW:
            return
        share = self._seconds / (now - self._since)
        if share > _LIMITING and not self._has_told:
            self._has_told = True
            # The ranks of a host share its processor and its link, so one speaks for all.
            say = tell if os.environ.get("LOCAL_RANK", "0") == "0" else explain
            say(
                f"encryption limits the speed: the network has waited for it {share:.0%} of the "
                "time. If you trust the network, start the run with --no-tls"
            )
        self._since = now
        self._seconds = 0.0


_cost = _Cost()


class EncryptedSocket(socket.socket):
    """Takes a connected socket over. `call` or `answer` comes first.

    `recv` and `sendall` block, and are for the proof of the token. The other calls are for a
    `Channel`, on a socket that doesn't block.
    """

    def __init__(self, plain: socket.socket):
        super().__init__(plain.family, plain.type, plain.proto, plain.detach())
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject
        self._arrived = memoryview(bytearray(_CHUNK))
        self._unsent = memoryview(b"")
        self._unreported = 0
        self._refusal: ssl.SSLError | None = None

    def call(self, fingerprint: bytes, timeout: float) -> None:
        """The caller's side of TLS's handshake. Blocks, and raises an OSError if it fails."""
        self._tls = pinning_tls().wrap_bio(self._incoming, self._outgoing)
        self._shake_hands(timeout)
        if fingerprint_of(self._tls.getpeercert(binary_form=True) or b"") != fingerprint:
            raise ConnectionError("what answers there has another certificate")

    def answer(self, timeout: float) -> None:
        """The listener's side of `call`."""
        self._tls = own_identity()[0].wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._shake_hands(timeout)

    def without_tls(self) -> socket.socket:
        """Give the connection up to an ordinary socket. Both ends must, right after the proof."""
        plain = socket.socket(self.family, self.type, self.proto, self.detach())
        plain.setblocking(False)
        return plain

    # Before the connection is a channel's.

    def _shake_hands(self, timeout: float) -> None:
        until = time.monotonic() + timeout
        self.settimeout(timeout)
        # Or the second of two small writes would wait for the first one's acknowledgement.
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while True:
            try:
                self._tls.do_handshake()
                return super().sendall(self._outgoing.read())
            except ssl.SSLWantReadError:
                if self._outgoing.pending:
                    super().sendall(self._outgoing.read())
                self._await_record(until)

    def sendall(self, data: Any, flags: int = 0) -> None:
        """Send a short message. Blocks."""
        self._tls.write(data)
        super().sendall(self._outgoing.read())

    def recv(self, size: int, flags: int = 0) -> bytes:
        """Up to so many bytes. Blocks until the socket's timeout."""
        until = time.monotonic() + (self.gettimeout() or 0.0)
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return self._tls.read(size)
            self._await_record(until)

    def _await_record(self, until: float) -> None:
        """Read one record and no more, since a poll must report whatever follows the proof."""
        header = self._await_bytes(_HEADER, until)
        self._incoming.write(header + self._await_bytes(int.from_bytes(header[3:]), until))

    def _await_bytes(self, size: int, until: float) -> bytes:
        data = b""
        while len(data) < size:
            if (left := until - time.monotonic()) <= 0:
                raise TimeoutError("timed out")
            self.settimeout(left)
            if not (piece := super().recv(size - len(data))):
                raise ConnectionError("the connection was closed during the handshake")
            data += piece
        return data

    # For a channel. The last three stand for the functions of `sockets`.

    def send(self, data: Any, flags: int = 0) -> int:
        """`send_some` of one piece."""
        return self.send_some([data])

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        """`receive_some` into one buffer."""
        return self.receive_some([memoryview(buffer)])

    def send_some(self, pieces: Sequence[bytes | memoryview]) -> int:
        """Send the beginning of the pieces, and return its size.

        What is encrypted can't be taken back, so it counts as sent, but for its last byte. That one
        counts once the system has it all, so the caller keeps coming back until then.
        """
        began = time.perf_counter()
        if not self._unsent:
            for piece in pieces:
                if room := _CHUNK - self._unreported:
                    self._unreported += self._tls.write(memoryview(piece)[:room])
            self._unsent = memoryview(self._outgoing.read())
        with contextlib.suppress(BlockingIOError):
            self._unsent = self._unsent[super().send(self._unsent) :]
        sent = self._unreported - 1 if self._unsent else self._unreported
        self._unreported -= sent
        if not sent:
            raise BlockingIOError
        if sent == _CHUNK:
            _cost.add(began)
        return sent

    def receive_some(self, buffers: Sequence[memoryview]) -> int:
        """Receive into the beginning of the buffers, and return its size.

        The buffers must hold more than a record. All whole records that are read then fit in, so
        nothing waits here that a poll wouldn't report.
        """
        if self._refusal is not None:
            raise self._refusal
        began = time.perf_counter()
        room = sum(map(len, buffers)) - _RECORD
        assert room > 0
        arrived = super().recv_into(self._arrived, min(room, _CHUNK))
        if not arrived:
            return 0
        self._incoming.write(self._arrived[:arrived])
        size = self._decrypt(buffers)
        if not size:
            raise BlockingIOError
        if arrived == _CHUNK:
            _cost.add(began)
        return size

    def _decrypt(self, buffers: Sequence[memoryview]) -> int:
        size = 0
        read: Any = self._tls.read  # with a buffer it returns a number
        try:
            for buffer in buffers:
                while buffer:
                    if not (count := read(min(len(buffer), _RECORD), buffer)):
                        raise ssl.SSLZeroReturnError("TLS was ended")
                    size += count
                    buffer = buffer[count:]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._refusal = error
            sockets.hang_up(self)  # so the poll reports it, also if this caller ignores errors
            raise
        return size

    def wake_at(self, size: int) -> None:
        """Most of a record may have been read already, and the system no longer counts that."""
        sockets.wake_at(self, max(1, size - _RECORD))
