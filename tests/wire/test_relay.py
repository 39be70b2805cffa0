"""Ranks that can't call each other meet at the first host, which sees only their TLS."""

import contextlib
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from thinwire.wire import _connections, _relay
from thinwire.wire._connections import Contact, connect_all
from thinwire.wire._encrypted import EncryptedSocket, own_fingerprint
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.listener import Listener
from thinwire.wire._relay import Relay, Request, asks_for_relay, call_relay
from thinwire.wire.keys import Keys

TOKEN = "the token of this run's ranks"
SIZE = 10


@pytest.fixture
def first(monkeypatch):
    """A first host's port. `joined` has the pairs of ranks that have met there."""
    joined = set()
    relay = Relay(Keys(TOKEN), SIZE, 60.0, lambda *ranks: joined.add(tuple(sorted(ranks))))
    listener = Listener(Address("127.0.0.1", 0), "")
    listener.start(lambda sock, _: asks_for_relay(sock) and relay.serve(sock, listener.trust))
    monkeypatch.setenv("THINWIRE_TOKEN", TOKEN)
    monkeypatch.setenv("THINWIRE_RELAY", str(listener.address))
    monkeypatch.setattr(_connections, "_blocked", {})
    yield SimpleNamespace(address=listener.address, joined=joined, relay=relay)
    listener.close()


def call(first, *request, seconds=60.0):
    sock = call_relay(
        first.address, Request(*request), time.monotonic() + seconds, threading.Event()
    )
    sock.settimeout(60)
    return sock


@contextlib.contextmanager
def joined_pair(first):
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(call, first, 1, 2, 0, b"a")
        with call(first, 2, 1, 0, b"a") as one, other.result() as two:
            yield one, two


def read_all(sock):
    return b"".join(iter(lambda: sock.recv(1 << 16), b""))


@contextlib.contextmanager
def connected(size, unreachable, mute=False):
    """Each rank's connections. The unreachable ones publish a port that refuses, or that accepts
    and says nothing."""
    with contextlib.ExitStack() as stack:
        listeners = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(size)
        ]
        ports = []
        for rank, listener in enumerate(listeners):
            if rank in unreachable:
                (listener := stack.enter_context(socket.socket())).bind(("127.0.0.1", 0))
                if mute:
                    listener.listen()
            ports.append(listener.getsockname()[1])
        card = {"pid": 1, "born": "", "launcher": 1, "attempt": 0, "chosen": False, "settings": {}}
        card |= {"address": "127.0.0.1", "fingerprint": own_fingerprint()}
        contacts = [
            Contact(rank=rank, host=str(rank), token=os.urandom(16), port=port, **card)
            for rank, port in enumerate(ports)
        ]
        written = {}
        notes = SimpleNamespace(get=written.get, set=written.__setitem__)

        def connect(rank):
            until = time.monotonic() + 120
            return connect_all(contacts, rank, listeners[rank], until, lambda: None, notes, str)

        with ThreadPoolExecutor(size) as pool:
            ranks = list(pool.map(connect, range(size)))
        for sock in [sock for pair in ranks for sockets in pair for sock in sockets.values()]:
            stack.enter_context(sock).settimeout(60)
        yield ranks


def assert_all_pairs_hear_each_other(ranks):
    for rank, both in enumerate(ranks):
        for line, sockets in enumerate(both):
            assert sorted(sockets) == [other for other in range(len(ranks)) if other != rank]
            for other, sock in sockets.items():
                sock.sendall(bytes([rank, other, line]))
                assert ranks[other][line][rank].recv(3) == bytes([rank, other, line])


@pytest.mark.parametrize("tls", ["1", ""])
def test_only_ranks_without_a_direct_call_in_either_direction_are_relayed(first, monkeypatch, tls):
    monkeypatch.setenv("THINWIRE_TLS", tls)
    monkeypatch.setattr(_connections, "_ANSWERING", 60.0)
    with connected(4, unreachable=[0, 2, 3]) as ranks:
        assert_all_pairs_hear_each_other(ranks)
        assert isinstance(ranks[2][0][3], EncryptedSocket) == bool(tls)
    assert first.joined == {(0, 2), (0, 3), (2, 3)}


def test_ranks_that_could_call_each_other_are_relayed_on_request(first, monkeypatch):
    monkeypatch.setenv("THINWIRE_RELAY_ONLY", "1")
    with connected(2, unreachable=[]) as ranks:
        assert_all_pairs_hear_each_other(ranks)
    assert first.joined == {(0, 1)}


@pytest.mark.parametrize("tls", ["1", ""])
def test_a_port_that_accepts_and_says_nothing_leads_to_the_relay(first, monkeypatch, tls):
    monkeypatch.setenv("THINWIRE_TLS", tls)
    monkeypatch.setattr(_connections, "_ANSWERING", 0.1)
    with connected(2, unreachable=[0, 1], mute=True) as ranks:
        assert_all_pairs_hear_each_other(ranks)
    assert first.joined == {(0, 1)}


@pytest.mark.slow
def test_more_ranks_call_at_once_than_the_port_admits_unproved(first, monkeypatch):
    monkeypatch.setattr("thinwire.wire._invitations.listener.MAX_UNTRUSTED", 8)
    with connected(SIZE, unreachable=range(SIZE)) as ranks:
        assert_all_pairs_hear_each_other(ranks)


def test_the_first_host_sees_nothing_of_what_the_ranks_say(first, monkeypatch):
    seen = []

    class Tapped(_relay._Call):
        def __init__(self, sock):
            def recv(size):
                seen.append(sock.recv(size))
                return seen[-1]

            calls = {"sendall": sock.sendall, "shutdown": sock.shutdown}
            super().__init__(SimpleNamespace(recv=recv, **calls))

    monkeypatch.setattr(_relay, "_Call", Tapped)
    monkeypatch.setenv("THINWIRE_TLS", "1")
    with connected(2, unreachable=[0, 1]) as ranks:
        ranks[0][0][1].sendall(b"the weights")
        assert ranks[1][0][0].recv(11) == b"the weights"
    assert seen
    assert b"the weights" not in b"".join(seen)


def test_both_ranks_may_send_much_at_once_and_the_last_bytes_arrive(first):
    data = [os.urandom(8 << 20), os.urandom(8 << 20)]

    def send(sock, piece):
        sock.sendall(piece)
        sock.shutdown(socket.SHUT_WR)

    with joined_pair(first) as pair, ThreadPoolExecutor(4) as pool:
        sent = [pool.submit(send, *both) for both in zip(pair, data, strict=True)]
        assert list(pool.map(read_all, pair)) == data[::-1]
        for outcome in sent:
            outcome.result()


def test_a_rank_that_dies_with_unread_bytes_still_has_its_last_words(first):
    with joined_pair(first) as (one, two):
        two.sendall(b"unread")
        one.recv(1, socket.MSG_PEEK)
        one.sendall(b"last words")
        one.close()
        two.sendall(bytes(1 << 20))
        assert read_all(two) == b"last words"


@pytest.mark.parametrize(
    ("token", "ranks"), [("the token of another run", (1, 2)), (TOKEN, (1, SIZE)), (TOKEN, (1, 1))]
)
def test_a_wrong_token_or_rank_is_refused(first, monkeypatch, token, ranks):
    monkeypatch.setenv("THINWIRE_TOKEN", token)
    request = _relay._REQUEST.pack(*ranks, 0, b"a")
    with pytest.raises(ConnectionError, match="closed"):
        _relay._call_once(first.address, request, time.monotonic() + 60, threading.Event())
    assert not first.relay._waiting


def test_calls_of_two_meetings_or_lines_are_not_joined(first):
    with ThreadPoolExecutor(3) as pool:
        requests = (1, 2, 0, b"a"), (2, 1, 0, b"b"), (2, 1, 1, b"a")
        for attempt in [pool.submit(call, first, *request, seconds=0.5) for request in requests]:
            assert isinstance(attempt.exception(), TimeoutError)
    assert not first.joined
