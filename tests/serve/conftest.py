"""Real servers and workers on loopback, as threads of the test's process."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import torch

from thinwire.run.serve import link, shard
from thinwire.run.serve.client import Client, ClientSettings
from thinwire.run.serve.connection import Connection
from thinwire.run.serve.handshake import dial
from thinwire.run.serve.job import Setup, describe
from thinwire.run.serve.protocol import Commit, Join, Welcome
from thinwire.run.serve.server import ElasticServer, ServerSettings
from thinwire.testing.toys import Moons
from thinwire.wire._invitations.address import Address
from thinwire.wire.keys import Keys

LONG = 120.0
"""Seconds that only a broken test waits."""


class Lab:
    """Starts servers and workers, and closes them after the test."""

    task = "thinwire.testing.toys:Moons"
    numel = 354

    def __init__(self, folder: Path, stack: contextlib.ExitStack):
        self.folder, self.stack = folder, stack
        self.keys = Keys("a token for the tests")
        self.address = self.reserve()
        self.lines: list[str] = []
        self._said = threading.Condition()

    def reserve(self) -> Address:
        """A port that no other process gets, not even between a server and its successor."""
        sock = self.stack.enter_context(socket.socket())
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("127.0.0.1", 0))
        return Address(*sock.getsockname())

    def say(self, line: str) -> None:
        with self._said:
            self.lines.append(line)
            self._said.notify_all()

    def wait_for_line(self, words: str, count: int = 1) -> None:
        """Counts the words, not the lines: processes that share a pipe may write into one line."""
        with self._said:
            found = self._said.wait_for(lambda: "\n".join(self.lines).count(words) >= count, LONG)
            assert found, "\n".join(self.lines)

    def server(
        self, method: str = "asgd", train: dict[str, Any] | None = None, out: str = "run", **more
    ) -> ElasticServer:
        """By default a commit of ones subtracts exactly 1 from each parameter."""
        given = {"lr": 1.0, "momentum": 0.0, "evals": 1, **(train or {})}
        job = describe(self.task, method, {f"train.{key}": x for key, x in given.items()})
        setup = Setup(job, more.pop("data", None))
        settings = ServerSettings(
            **{"listen": self.address, "timeout": LONG, "save_every": LONG, **more}
        )
        server = ElasticServer(setup, self.folder / out, self.keys, settings, self.say)
        self.stack.callback(server.close)
        return server

    def client(self, **more) -> Client:
        given = {"addresses": (self.address,), "name": "w", "task": self.task, **more}
        return Client(ClientSettings(patience=LONG, **given), self.keys, self.say)

    def train(self, *parties: ElasticServer | Client) -> list[Any]:
        return [each.result(LONG) for each in [self.start(party.run) for party in parties]]

    def start(self, call: Callable[[], Any]) -> Future:
        future = Future()

        def run() -> None:
            try:
                future.set_result(call())
            except BaseException as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future

    def process(self, *words: str, **variables: str) -> subprocess.Popen:
        """`python -m` with these words; its error stream goes to `lines`."""
        env = {key: value for key, value in os.environ.items() if key != "THINWIRE_TOKEN"}
        process = subprocess.Popen(
            [sys.executable, "-m", *words], stderr=subprocess.PIPE, text=True, env=env | variables
        )
        self.stack.callback(process.terminate)
        self.start(lambda: [self.say(line) for line in process.stderr])
        return process

    def link(self, name: str = "w", hold: int = 10**9) -> link.Link:
        """A worker whose commits the test makes."""
        dialer = link.Dialer(self.address, self.keys, LONG, self.say)
        offer = dialer.offer()
        join = Join(secrets.token_hex(16), name, offer.fingerprint.model)
        found = link.Link(dialer, offer, join, (0, 1), self.tensors(), hold)
        self.stack.callback(found.close)
        return found

    def tensors(self, value: float = 1.0) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.empty(0), torch.full((self.numel,), value)

    def push(self, worker: link.Link, value: float = 1.0) -> Any:
        return worker.commit(Commit(0, 1, loss=0.5, computed=0.1), self.tensors(value))

    def raw(self, session: str = "", model: str = "") -> Connection:
        """A joined connection on which the test sends what it likes."""
        connection, offer = dial(self.address, self.keys, LONG)
        self.stack.enter_context(connection.socket)
        connection.max_bytes = 10**6
        session = session or secrets.token_hex(16)
        connection.send(Join(session, "raw", model or offer.fingerprint.model))
        connection.receive(Welcome)
        return connection


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    monkeypatch.setattr(shard, "RETURN_WITHIN", LONG)
    monkeypatch.setattr(link, "_DIAL_TIMEOUT", LONG)
    monkeypatch.setattr(Moons, "flops_per_sample", 640.0)  # counting hooks all threads' modules
    with contextlib.ExitStack() as stack:
        yield Lab(tmp_path, stack)
