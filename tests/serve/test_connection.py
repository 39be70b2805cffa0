"""The parser and its limits, on a scripted socket with a clock of its own."""

from __future__ import annotations

import random
import struct
from collections import Counter
from types import SimpleNamespace

import pytest
import torch

from thinwire.run.serve import connection
from thinwire.run.serve.connection import Connection, encode
from thinwire.run.serve.protocol import Commit, Join, Proof, ProtocolError, Refusal, RefusedError


class Scripted:
    """A socket that delivers `rate` bytes each second."""

    def __init__(self, data: bytes, rate: int = 10**9):
        self.data, self.rate, self.now, self.sent = data, rate, 0.0, b""

    def recv(self, size: int) -> bytes:
        size = min(size, self.rate)
        piece, self.data = self.data[:size], self.data[size:]
        self.now += len(piece) / self.rate
        return piece

    def recv_into(self, view: memoryview) -> int:
        piece = self.recv(len(view))
        view[: len(piece)] = piece
        return len(piece)

    def send(self, data: bytes) -> int:
        self.sent += data
        return len(data)

    def gettimeout(self) -> None: ...

    def settimeout(self, seconds: float) -> None: ...


@pytest.fixture
def parse(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(connection, "time", clock := SimpleNamespace())

    def receive(sock: Scripted, max_bytes: int = 10**6):
        clock.monotonic = lambda: sock.now
        end = Connection(sock, 30.0)
        end.max_bytes = max_bytes
        return end.receive(Commit, Join, Proof)

    return receive


def frame(message, *tensors: torch.Tensor) -> bytes:
    return b"".join(encode(message, tensors))


def test_the_layout_of_a_frame():
    assert frame(Refusal("x"), torch.ones(1)) == (
        b'TWS\x04\x1f\x00\x01{"type":"Refusal","reason":"x"}'
        + bytes.fromhex(
            "0400000000000000 7477010500000000ffffffff01000000 0000010000000000 0000803f"
        )
    )


@pytest.mark.parametrize("data", [frame(Commit(1, 1), torch.ones(100)), bytes(500)], ids=["x", "0"])
def test_one_byte_a_second_is_given_up_after_one_timeout(parse, data: bytes):
    sock = Scripted(data, rate=1)
    with pytest.raises(TimeoutError):
        parse(sock)
    assert 30 <= sock.now <= 32


def test_a_slow_link_may_take_many_timeouts_and_its_sender_is_kept_waiting(parse):
    x = torch.arange(100_000.0)
    sock = Scripted(frame(Commit(1, 1), x), rate=2000)
    assert torch.equal(parse(sock)[1][0], x)
    assert len(sock.sent) >= sock.now / 10 > 20
    assert parse(Scripted(sock.sent + frame(Commit(2, 1))))[0].sequence == 2


def test_deep_nesting_is_refused(parse):
    text = b'{"a":' + b"[" * 60000
    with pytest.raises(ProtocolError, match="malformed"):
        parse(Scripted(struct.pack("<3sBHB", b"TWS", 4, len(text), 0) + text))


def test_fuzzed_frames_are_parsed_within_the_limit_or_refused(parse):
    rng, outcomes = random.Random(0), Counter()
    seeds = [
        frame(Commit(7, 16, 0.5, numbers={"loss": "nan"}), torch.empty(0), torch.ones(9)),
        frame(Commit(1, 1), torch.arange(3), torch.ones(3, dtype=torch.bfloat16)),
        frame(Join("a" * 32, "näme", "model")),
        frame(Proof("0" * 32, "f" * 64)),
        frame(Refusal("no")),
    ]
    for _ in range(20_000):
        data = bytearray(rng.choice(seeds))
        for _ in range(rng.randint(1, 3)):
            at, size = rng.randrange(len(data) + 1), rng.choice((1, 1, 2, 8))
            new = rng.choice((rng.randbytes(size), b"\xff" * size, bytes(size), b"\\ud800", b"9"))
            data[at : at + rng.choice((len(new), len(new), len(new), 0, 999))] = new
        try:
            _, tensors = parse(Scripted(bytes(data)), max_bytes=64)
        except (ProtocolError, RefusedError, ConnectionError, EOFError) as error:
            outcomes[type(error), str(error).isprintable()] += 1
        else:
            assert sum(x.nbytes for x in tensors) <= 64
            outcomes[None, True] += 1
    assert all(printable for _, printable in outcomes)
    assert min(outcomes[kind, True] for kind in (None, ProtocolError, ConnectionError)) > 100
