"""Servers and workers on loopback, forked from a process that has imported torch."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import socket
import tempfile
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch

from thinwire._base.allocator import keep_freed_memory
from thinwire.run.serve.client import Client, ClientSettings
from thinwire.run.serve.job import Setup
from thinwire.run.serve.server import ElasticServer, ServerSettings
from thinwire.wire._invitations.address import Address
from thinwire.wire.keys import Keys

FORK = multiprocessing.get_context("fork")
KEYS = Keys(os.urandom(16).hex())


class Lab(contextlib.ExitStack):
    """A folder, ports and processes that end with it."""

    def __init__(self) -> None:
        super().__init__()
        torch.set_num_threads(1)
        keep_freed_memory()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.address = self.reserve()
        self.processes: list[BaseProcess] = []

    def reserve(self) -> Address:
        """A port that stays ours while nobody listens on it."""
        sock = self.enter_context(socket.socket())
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("127.0.0.1", 0))
        return Address(*sock.getsockname())

    def fork(self, call: Callable[..., Any], *args: Any, core: int | None = None) -> BaseProcess:
        """Start a process, pinned to one of this process's cores if asked."""

        def run() -> None:
            if core is not None:
                os.sched_setaffinity(0, {sorted(os.sched_getaffinity(0))[core]})
            call(*args)

        process = FORK.Process(target=run)
        process.start()
        self.processes.append(process)
        self.callback(process.join)
        self.callback(process.kill)
        return process

    def serve(self, setup: Setup, timeout: float = 30.0) -> None:
        """Be the server."""
        settings = ServerSettings(listen=self.address, timeout=timeout)
        with contextlib.closing(
            ElasticServer(setup, self.folder, KEYS, settings, silent)
        ) as server:
            server.run()


def work(address: Address, task: str) -> None:
    """Be a worker."""
    Client(ClientSettings(addresses=(address,), name="w", task=task), KEYS, silent).run()


def silent(line: str) -> None:
    """Drops a line of the log."""
