"""Machines for the tests of `run --hosts` and `join`: each a folder, a home and a terminal."""

import contextlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import psutil

WITHOUT_TORCH = """
import socket, sys, threading, types
from thinwire.hosts._share import helping
from thinwire.hosts._ranks import ranks
from thinwire.hosts._ranks import watch
from thinwire.hosts import first
from thinwire.hosts._ranks.tunnel import loopback_address
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.listener import Listener

def echoing_store():
    store = Listener(Address(loopback_address(), 0), "")
    store.start(lambda sock, _: [sock.sendall(x) for x in iter(lambda: sock.recv(99), b"")])
    nothing = lambda *_: None
    return types.SimpleNamespace(port=store.address.port, set=nothing, check=nothing)

ranks.RANK = [sys.executable, "-s"]  # so not warm, which would be slower for these
first._open_store, watch.NOTICE = echoing_store, {notice}
exec({engine!r})
helping.HELPER = [sys.executable, "-s", "-c", {engine!r} + helping.HELPER[-1]]
from thinwire.cli import main
main()
"""
"""The real launchers, with ranks that are plain scripts and a store that echoes."""

ENGINE = f"""
import sys
sys.path.append({str(Path(__file__).parent)!r})
import telling_engine
sys.path.pop()
telling_engine.install()
"""


class Pc:
    """One command at a time runs in `folder`, and all that it prints goes to a file."""

    def __init__(self, root: Path, name: str, *, torch: bool, prefix=(), notice=10.0, prelude=""):
        self.name, self.folder, self.home = name, root / name / "work", root / name / "home"
        self.folder.mkdir(parents=True)
        self.home.mkdir()
        self._log, self._prefix = root / name / "log", list(prefix)
        light = prelude + WITHOUT_TORCH.format(notice=notice, engine=ENGINE)
        self._program = ["-m", "thinwire"] if torch else ["-c", light]
        self.process = None
        self._terminal = None
        self.is_job = False  # whether it gets a process group of its own, as from a shell

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def open_terminal(self) -> None:
        """Later commands read from a terminal, at which `type` answers."""
        self._terminal = os.openpty()

    def close_terminal(self) -> None:
        for descriptor in self._terminal or ():
            os.close(descriptor)

    def type(self, line: str) -> None:
        os.write(self._terminal[0], f"{line}\n".encode())

    def start(self, *words, answer: str = "", env=None) -> "Pc":
        self.stop()
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [*self._prefix, sys.executable, *self._program, *map(str, words)],
                cwd=self.folder,
                env=os.environ | {"HOME": str(self.home)} | (env or {}),
                stdin=self._terminal[1] if self._terminal else subprocess.PIPE,
                stdout=log,
                stderr=log,
                process_group=0 if self.is_job else None,
            )
        if not self._terminal:
            self.process.stdin.write(answer.encode())
            self.process.stdin.close()
        return self

    def host(self, *words, hosts=2, listen="127.0.0.1:0", env=None) -> str:
        """Start a run, and return its invitation."""
        self.start(
            "run", "--hosts", hosts, *(["--listen", listen] if listen else []), *words, env=env
        )
        return self.wait_for(r"thinwire join (tw1\w+)")[1]

    def share(self, *words, listen="127.0.0.1:0", env=None) -> str:
        """Start a shared training, and return its invitation."""
        self.start("share", "--listen", listen, *words, env=env)
        return self.wait_for(r"thinwire join (tw1\w+)")[1]

    def join(self, invitation: str, *words, env=None) -> "Pc":
        return self.start("join", "--yes", "--name", self.name, invitation, *words, env=env)

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for(self, pattern: str, timeout: float = 300.0) -> re.Match:
        until = time.monotonic() + timeout
        while True:
            ended = self.process.poll() is not None
            if match := re.search(pattern, self.output):
                return match
            assert not ended, f"{self.name} ended without {pattern!r}:\n{self.output}"
            assert time.monotonic() < until, f"{self.name} never said {pattern!r}:\n{self.output}"
            time.sleep(0.05)

    def ends_with(self, code: int, text: str = "") -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(600)
        assert (self.process.returncode, text in self.output) == (code, True), self.output

    @property
    def received(self) -> Path:
        """The folder that `join` has made."""
        (folder,) = self.folder.glob("thinwire-*")
        return folder

    def descendants(self) -> list[psutil.Process]:
        return psutil.Process(self.process.pid).children(recursive=True)

    def stop(self) -> None:
        if self.process is not None and self.process.poll() is None:
            for process in [self.process, *self.descendants()]:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            self.process.wait()


def with_word(processes: list[psutil.Process], word: str) -> list[psutil.Process]:
    """Those whose command line has this word. Any of them may have ended since it was listed."""
    found = []
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if word in " ".join(process.cmdline()):
                found.append(process)
    return found


def survivors(processes: list[psutil.Process]) -> list[psutil.Process]:
    """Those that still run after a generous while."""
    from thinwire._base.system.processes import is_running

    until = time.monotonic() + 30
    while (alive := [p for p in processes if is_running(p.pid)]) and time.monotonic() < until:
        time.sleep(0.05)
    return alive
