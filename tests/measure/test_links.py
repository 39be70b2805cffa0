"""Links over loopback: what is measured, who may connect, and how failures are named."""

import contextlib
import itertools
import socket
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest

from thinwire.planner.measure import links
from thinwire.planner.measure.links import LinkMeter, WireLimits, rounds
from thinwire.wire.keys import Keys

SHORT = SimpleNamespace(connect=1.0, stream=0.05, pair=0.3)


@pytest.fixture
def meter():
    with contextlib.ExitStack() as stack:

        def make(rank, limits=None):
            made = LinkMeter(rank, "127.0.0.1", limits or WireLimits(stream=0.1))
            return stack.enter_context(contextlib.closing(made))

        yield make


def measured(low, high):
    with ThreadPoolExecutor() as pool:
        answer = pool.submit(low.answer, high.contact.rank)
        return high.measure(low.contact), answer.result()


@pytest.mark.parametrize("size", [2, 3, 8, 9, 16])
def test_rounds_hold_every_pair_once_and_no_rank_twice_at_a_time(size):
    plan = rounds(range(size))
    every = [pair for pairs in plan for pair in pairs]
    assert sorted(every) == list(itertools.combinations(range(size), 2))
    for pairs in plan:
        ranks = [rank for pair in pairs for rank in pair]
        assert len(ranks) == len(dict.fromkeys(ranks))
    assert all(len(pairs) == 1 for pairs in plan) is (size <= 8)


def test_a_pair_is_measured_although_a_stranger_connected_first(meter):
    low = meter(0)
    with socket.create_connection(("127.0.0.1", low.contact.port)) as stranger:
        stranger.sendall(b"GET / HTTP/1.1\r\n" * 10)
        wire, answer = measured(low, meter(1))
    assert wire.problem == answer.problem == ""
    assert min(wire.trip.count, wire.packets.count) > 5
    assert 0 < wire.trip.min <= wire.trip.low <= wire.trip.median <= wire.trip.high
    assert min(wire.up.rate.median, wire.down.rate.median) > 1e6
    assert min(wire.up.seconds, wire.down.seconds) >= 0.1
    assert abs(wire.clock_offset) <= wire.trip.min  # one clock


@pytest.mark.slow
def test_a_slow_direction_and_a_wrong_clock_are_found_where_they_are(meter, monkeypatch):
    def on_high():
        return threading.current_thread() is threading.main_thread()

    def throttled(sock, seconds, until):
        rate, began, sent = 1e6 if on_high() else 8e6, time.monotonic(), 0
        with sock, contextlib.suppress(OSError):
            while True:
                time.sleep(0.001)
                sent += sock.send(bytes(int(rate * (time.monotonic() - began)) - sent))

    monkeypatch.setattr(links, "_send_stream", throttled)
    monkeypatch.setattr(time, "time_ns", lambda now=time.time_ns: now() + 3 * 10**9 * on_high())
    wire, _ = measured(*(meter(rank, WireLimits(stream=0.3)) for rank in (0, 1)))
    assert 0 < wire.up.rate.median < 1.5e6 < 3e6 < wire.down.rate.median
    assert wire.clock_offset == pytest.approx(-3.0, abs=0.01)


def test_a_silent_a_closed_and_a_missing_peer_are_named(meter):
    low, high = meter(0), meter(1, SHORT)
    silent = "rank 1 and rank 0 at 127.0.0.1: connected, but no answer within 0.3 s"
    assert high.measure(low.contact).problem == silent
    low.close()
    closed = high.measure(low.contact).problem
    assert "rank 1 (127.0.0.1) cannot reach rank 0 at 127.0.0.1:" in closed
    missing = meter(0, WireLimits(connect=-0.95)).answer(5).problem
    assert "rank 0 got no connection from rank 5" in missing


@pytest.mark.slow
def test_a_link_that_drops_large_packets_is_told_apart(meter, monkeypatch):
    stalled, limits = [], SimpleNamespace(connect=1.0, stream=0.05, pair=1.5)
    monkeypatch.setattr(links, "_TRIPS_SECONDS", 0.0)
    monkeypatch.setattr(links, "_send_stream", lambda sock, *_: stalled.append(sock))
    wire, _ = measured(meter(0, limits), meter(1, limits))
    stalled[0].close()
    assert wire.trip.count
    assert "(MTU)" in wire.problem


def test_callers_of_another_rank_ticket_or_token_are_turned_away(meter, monkeypatch):
    low, until = meter(0), time.monotonic() + 30
    keys = {True: Keys("a" * 32), False: Keys("b" * 32)}
    monkeypatch.setattr(
        "thinwire.wire.handshake.keys_from_environment",
        lambda: keys[threading.current_thread() is threading.main_thread()],
    )
    with ThreadPoolExecutor() as pool:
        problems = pool.submit(low.connect_all, [meter(1).contact], 30.0)
        assert "cannot reach rank 0" in meter(1).connect_all([low.contact], 30.0)[0]
        keys[True] = keys[False]
        wrong = msgspec.structs.replace(low.contact, ticket=b"wrong")
        assert "cannot reach rank 0" in meter(1).connect_all([wrong], 30.0)[0]
        with meter(7)._open_data(low.contact, until) as sock:
            assert sock.recv(1) == b""
        assert not problems.done()
        assert meter(1).connect_all([low.contact], 30.0) == problems.result() == []


@pytest.mark.parametrize("size", [-1, 4097, 1 << 60])
def test_the_size_of_a_reply_is_checked_before_it_is_read(size):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(struct.pack("<q", size))
        with pytest.raises(ConnectionError, match=f"announced {size} bytes"):
            links._read_flow(ours, time.monotonic() + 30)


def test_with_all_sending_each_rank_receives_from_every_other(meter):
    meters = [meter(rank) for rank in range(3)]
    contacts = [each.contact for each in meters]
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda each: each.connect_all(contacts, 30.0), meters)) == [[]] * 3
        results = list(pool.map(lambda each: each.all_to_all(0.3), meters))
    rates = [result.received[rank] for rank, result in enumerate(results)]
    assert [sorted(each) for each in rates] == [[1, 2], [0, 2], [0, 1]]
    assert all(rate > 0 for each in rates for rate in each.values())
