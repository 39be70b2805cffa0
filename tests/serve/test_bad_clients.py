"""A bad client gets a line in the log and changes nothing; a bad server runs no code."""

from __future__ import annotations

import contextlib
import http.client
import io
import math
import socket
import ssl
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace
from rich.console import Console

from thinwire.errors import InputError
from thinwire.run.serve import connection, handshake, log, shard
from thinwire.run.serve.connection import Connection, encode
from thinwire.run.serve.handshake import dial
from thinwire.run.serve.job import describe, trusted
from thinwire.run.serve.page import LivePage
from thinwire.run.serve.protocol import Challenge, Commit, Proof, RefusedError, State
from thinwire.run.serve.status import terminal_view
from thinwire.wire._invitations import listener
from thinwire.wire._invitations.address import Address
from thinwire.wire.keys import Keys, new_keys, read_keys

NONE = torch.empty(0)


@pytest.fixture
def guarded(lab):
    """A server with a good worker, who must find the model untouched afterwards."""
    server = lab.server()
    good = lab.link()
    before = good.fetch()[1][1]
    yield server
    assert torch.equal(lab.push(good)[1][1], before - 1)
    assert not any("retrying" in line for line in lab.lines)


def stranger(lab) -> tuple[Connection, Challenge]:
    end = Connection(lab.stack.enter_context(socket.create_connection(lab.address)), 120)
    return end, end.receive(Challenge)[0]


def test_wrong_token(lab, guarded):
    with pytest.raises(RefusedError, match="wrong token"):
        dial(lab.address, Keys("another token, just as long"), 120)
    lab.wait_for_line("wrong token")


def test_wrong_model(lab, guarded):
    with pytest.raises(RefusedError, match=r"the server has 354 parameters.*the worker 12"):
        lab.raw(model="12 parameters")
    lab.wait_for_line("wrong model")


@pytest.mark.parametrize(
    ("tensors", "numbers", "words"),
    [
        ((NONE, torch.ones(354, dtype=torch.int32)), {}, "354 torch.float32"),
        ((NONE, torch.ones(353)), {}, "354 torch.float32"),
        ((NONE, torch.ones(355)), {}, "the limit is 1416"),
        ((NONE, torch.full((354,), math.nan)), {}, "NaN"),
        ((torch.ones(354),), {}, "buffer values"),
        ((), {}, "buffer values"),
        ((NONE, torch.ones(354)), {"x": "1"}, "exactly the numbers"),
        ((NONE, torch.ones(354)), {"x": "one"}, "malformed number"),
    ],
)
def test_wrong_dtype_length_or_values(lab, guarded, tensors, numbers, words):
    lab.raw().send(Commit(1, 1, numbers=numbers), tensors)
    lab.wait_for_line("worker 1 (raw) refused")
    lab.wait_for_line(words)


def test_half_a_message_holds_up_nobody(lab, guarded):
    bad = lab.raw()
    bad.socket.sendall(b"".join(encode(Commit(1, 1), lab.tensors()))[:700])
    assert lab.push(lab.link(), 0.0)
    bad.socket.shutdown(socket.SHUT_WR)
    lab.wait_for_line("in the middle of a message")


def test_a_message_that_trickles_in(lab, guarded, monkeypatch):
    bad, read = lab.raw(), Connection._read_into

    def a_second_for_each_byte(self, view):
        if len(view) != 1400:
            return read(self, view)
        for i in range(len(view)):
            self._due -= 1
            read(self, view[i : i + 1])

    monkeypatch.setattr(Connection, "_read_into", a_second_for_each_byte)
    bad.send(Commit(1, 1), (NONE, torch.ones(350)))
    lab.wait_for_line(f"fell below {connection.MIN_RATE} bytes/s")


def test_a_silent_connection_is_closed(lab):
    lab.server(timeout=0.1)
    with socket.create_connection(lab.address):
        lab.wait_for_line("refused 127.0.0.1")


@pytest.mark.parametrize("reconnect", [False, True])
def test_a_replayed_commit(lab, guarded, reconnect):
    bad = lab.raw("a" * 32)
    bad.send(Commit(1, 1), lab.tensors(0.0))
    bad.receive(State)
    (lab.raw("a" * 32) if reconnect else bad).send(Commit(1, 1), lab.tensors())
    lab.wait_for_line("commit 1 was replayed")


@pytest.mark.slow
def test_a_commit_out_of_turn(lab):
    server = lab.server("ssp:bound=0")
    _, bad = lab.raw(), lab.raw()
    for sequence in (1, 2):
        bad.send(Commit(sequence, 1), lab.tensors())
    lab.wait_for_line("before the reply")
    assert server.status().commits == 1


def test_a_replayed_handshake(lab, guarded):
    (first, challenge), (second, _) = stranger(lab), stranger(lab)
    proof = Proof("0" * 32, lab.keys.sign("worker", challenge.nonce, "0" * 32))
    first.send(proof)
    first.receive(Proof)
    second.send(proof)
    lab.wait_for_line("wrong token")


def test_no_tensor_is_read_before_the_token(lab, guarded):
    stranger(lab)[0].send(Proof("0" * 32, ""), lab.tensors())
    lab.wait_for_line("the limit is 0")


def test_idle_strangers_neither_lock_workers_out_nor_flood_the_log(lab, guarded):
    idle = [stranger(lab)[0] for _ in range(listener.MAX_UNTRUSTED + 1)]
    with pytest.raises(EOFError):
        idle[0].receive(Proof)
    assert lab.push(lab.link(), 0.0)
    for _ in range(3 * log.MAX_REFUSALS):
        guarded.log.refusal("flood")
    assert sum("flood" in line for line in lab.lines) <= log.MAX_REFUSALS


def test_one_worker_too_many(lab, guarded, monkeypatch):
    monkeypatch.setattr(shard, "MAX_WORKERS", 1)
    with pytest.raises(InputError, match="the server is full"):
        lab.link()


def test_names_stay_text_in_log_terminal_and_page(lab):
    server = lab.server()
    lab.push(lab.link("<i>[/b]\x1b[2J\n"))
    for _ in range(2):
        server.log.step(server.status(), {})
    lab.wait_for_line("(<i>[/b]?[2J?) joined")
    Console(file=(shown := io.StringIO()), width=120).print(terminal_view(server.status()))
    assert "<i>[/b]?[2J?" in shown.getvalue()
    page = LivePage(Address("127.0.0.1", 0), lab.keys, server.status)
    lab.stack.callback(page.close)

    def get(path: str) -> str:
        with contextlib.closing(http.client.HTTPConnection(*page.address)) as browser:
            browser.request("GET", path)
            return browser.getresponse().read().decode()

    assert "404" in get("/")
    html = get(page.path)
    assert "&lt;i&gt;[/b]" in html
    assert "<i>" not in html
    assert "loss over time" in html


def test_tls_accepts_only_its_own_certificate_and_no_downgrade(lab):
    server_file, worker_file = new_keys(lab.folder / "keys")
    assert server_file.stat().st_mode & 0o077 == 0
    assert "PRIVATE" not in worker_file.read_text()
    worker_file.write_bytes(b"\xef\xbb\xbf" + worker_file.read_bytes().replace(b"\n", b"\r\n"))
    lab.keys, keys = read_keys(server_file), read_keys(worker_file)
    server = lab.server()
    assert lab.raw().socket.version() == "TLSv1.3"
    lab.keys = keys
    assert lab.push(lab.link())
    other = read_keys(new_keys(lab.folder / "other")[1])
    for pem, words in (("", "has key files"), (other.pem, "certificate is not")):
        with pytest.raises(RefusedError, match=words):
            dial(lab.address, Keys(keys.token, pem), 120)
    server.close()
    with pytest.raises(InputError, match=r"needs server\.key"):
        lab.server()
    lab.keys = Keys(keys.token)
    lab.server()
    with pytest.raises(RefusedError, match="has no key files"):
        dial(lab.address, keys, 120)
    with pytest.raises(InputError, match="already holds keys"):
        new_keys(lab.folder / "keys")


def seem_remote(monkeypatch, lab, *sides):
    """These sides take the other one for another machine."""

    def is_local(sock):
        return ("server" if sock.getsockname() == lab.address else "worker") not in sides

    monkeypatch.setattr(handshake, "_is_local", is_local)


@pytest.mark.parametrize("sides", ["", "server", "worker", "server worker"])
def test_a_token_gives_tls_if_either_side_sees_another_machine(lab, monkeypatch, sides):
    seem_remote(monkeypatch, lab, *sides.split())
    lab.server()
    assert isinstance(lab.raw().socket, ssl.SSLSocket) == bool(sides)
    worker = lab.link()
    before = worker.fetch()[1][1]
    assert torch.equal(lab.push(worker)[1][1], before - 1)
    with pytest.raises(RefusedError, match="wrong token"):
        dial(lab.address, Keys("another token, just as long"), 120)


@pytest.mark.parametrize(
    ("address", "is_local"),
    [("127.0.1.1", True), ("::ffff:127.0.0.1", True), ("10.0.0.2", False), ("fe80::2%lo", False)],
)
def test_only_loopback_counts_as_this_machine(address, is_local):
    assert handshake._is_local(SimpleNamespace(getpeername=lambda: (address, 1))) == is_local


def test_a_plain_connection_from_another_machine_is_refused(lab, monkeypatch):
    seem_remote(monkeypatch, lab, "server")
    lab.server()
    end, challenge = stranger(lab)
    end.send(Proof("0" * 32, lab.keys.sign("worker", challenge.nonce, "0" * 32)))
    lab.wait_for_line("another machine must have TLS")
    with pytest.raises((RefusedError, ConnectionError)):
        end.receive(Proof)


def test_the_token_counts_only_with_the_certificate_that_the_server_has_shown(lab, monkeypatch):
    seem_remote(monkeypatch, lab, "server")
    lab.server()
    monkeypatch.setattr(handshake, "fingerprint_of", lambda _: b"another certificate")
    with pytest.raises(RefusedError, match="wrong token"):
        dial(lab.address, lab.keys, 120)


def test_a_worker_refuses_a_server_without_the_token(lab):
    class Credulous(Keys):
        def verify(self, signature: str, *words: str) -> bool:
            return True

    keys, lab.keys = lab.keys, Credulous("an impostor's token")
    lab.server()
    with pytest.raises(RefusedError, match="does not have the token"):
        dial(lab.address, keys, 120)


@pytest.mark.parametrize(
    "change",
    [
        {"task": "mine.py:Task"},
        {"method": "mine:Method"},
        {"settings": {"codec": "mine:Codec"}},
        {"train": {"parts": "parts.json"}},
    ],
)
def test_a_server_cannot_name_code_or_paths(change):
    job = describe("digits", "asgd", {})
    assert trusted(job, None, None) == job
    with pytest.raises(InputError, match="a worker"):
        trusted(replace(job, **change), None, None)
