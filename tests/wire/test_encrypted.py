"""TLS between ranks: what a channel relies on, and whom a rank admits."""

import contextlib
import os
import random
import select
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from thinwire.errors import RendezvousError
from thinwire.wire import _connections, _encrypted, handshake
from thinwire.wire._generation import own_card
from thinwire.wire._place import Place
from thinwire.wire.keys import Keys


@pytest.fixture
def rank(monkeypatch):
    """A listening rank's contact, and what accepts its next caller in another thread."""
    monkeypatch.setenv("THINWIRE_TLS", "1")
    monkeypatch.setenv("THINWIRE_TOKEN", "the secret of this run")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        contact = contact_at(listener.getsockname()[1], _encrypted.own_fingerprint())

        def accept():
            return _connections._admitted(listener.accept()[0], contact.token)

        yield contact, lambda: pool.submit(accept)


def contact_at(port, fingerprint=b""):
    card = own_card(Place(rank=0, size=2, master="", port=0))
    return _connections.Contact(
        **card, address="127.0.0.1", port=port, chosen=False, settings={}, fingerprint=fingerprint
    )


def call(contact):
    return _connections.call(contact, contact_at(1), 1, time.monotonic() + 60)


@pytest.fixture
def ends(rank):
    contact, accept = rank
    accepted = accept()
    with call(contact) as caller, accepted.result()[1] as listener:
        yield caller, listener


def test_all_bytes_arrive_and_a_poll_reports_each_although_the_buffers_fill_up(ends):
    sender, receiver = ends
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50_000)
    rng = random.Random(0)
    pieces = [os.urandom(rng.choice([1, 12, 16_384, 100_001, 700_000])) for _ in range(40)]
    expected, received, refusals = b"".join(pieces), bytearray(), 0
    while len(received) < len(expected):
        try:
            while pieces:
                sent = sender.send_some(pieces)
                while pieces and sent >= len(pieces[0]):
                    sent -= len(pieces.pop(0))
                pieces[:1] = [piece[sent:] for piece in pieces[:1]]
        except BlockingIOError:
            refusals += 1
        # A channel asks to be woken once all that it still expects has come.
        receiver.wake_at(1 if pieces else min(len(expected) - len(received), 65_536))
        readable, writable, _ = select.select([receiver], [sender] if pieces else [], [], 30)
        assert readable or writable
        buffers = [bytearray(rng.choice([1, 5000])), bytearray(rng.choice([20_000, 300_000]))]
        with contextlib.suppress(BlockingIOError):
            size = receiver.receive_some(list(map(memoryview, buffers)))
            received += b"".join(buffers)[:size]
    assert received == expected
    assert refusals


def test_bytes_that_were_not_encrypted_end_the_connection_for_every_reader(ends):
    sender, receiver = ends
    socket.socket.send(sender, b"\x17\x03\x03\x00\x20" + bytes(32))
    for _ in range(2):
        assert select.select([receiver], [], [], 30)[0]
        with pytest.raises(ssl.SSLError):
            receiver.recv_into(bytearray(1 << 17))


def test_a_rank_admits_nobody_without_tls_or_the_secret_and_calls_no_other_certificate(rank):
    contact, accept = rank
    accepted = accept()
    with socket.create_connection((contact.address, contact.port)) as plain:
        plain.sendall(b"GET / HTTP/1.1\r\n\r\n")
        plain.shutdown(socket.SHUT_WR)
        assert accepted.result() is None

    accepted = accept()
    plain = socket.create_connection((contact.address, contact.port))
    with _encrypted.EncryptedSocket(plain) as caller:
        caller.call(contact.fingerprint, 60)
        with pytest.raises(ConnectionError):
            handshake.prove(caller, contact.token, 1, 60, Keys("the secret of another run"))
    assert accepted.result() is None

    accepted = accept()
    contact.fingerprint = bytes(16)
    with pytest.raises(RendezvousError, match="has another certificate"):
        call(contact)
    assert accepted.result() is None


@pytest.mark.parametrize(("seconds", "lines"), [(0.05, 0), (0.3, 1)])
def test_the_flag_is_named_once_if_the_link_waits_for_tls(monkeypatch, capsys, seconds, lines):
    now = 0.0
    monkeypatch.setattr(_encrypted.time, "perf_counter", lambda: now)
    cost = _encrypted._Cost()
    for now in range(1, 100):
        cost.add(now - seconds)
    assert capsys.readouterr().err.count("start the run with --no-tls") == lines
