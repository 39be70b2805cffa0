"""What the launchers tell each other about the common folder (`folder.py`), and by which way."""

from __future__ import annotations

import hashlib
import os
import posixpath
import socket
import threading
from typing import Any, Literal

import msgspec

from thinwire._base.system.sockets import hang_up
from thinwire.hosts._files.leftovers import ESCAPES
from thinwire.run._unedited.one_folder import _requests as requests

Facts = tuple[int, int, int]
"""A file's size, and its times of modification and change in nanoseconds."""

How = Literal["same", "whole", "append", "edit"]
"""What a host has done to a file since it has last had it in common with another."""

Author = Literal["script", "command", "unknown", "thinwire"]
"""Who has changed a path. A command is a program to which the script has given that path."""

NOT_OFFERED = "nothing shows that the first host's script uses that file too"


class Change(msgspec.Struct, array_like=True):
    """What a path has become.

    Attributes:
        name: The path relative to a joiner's folder, with "/".
        host: The owner.
        interval: The number of collectives before the change; -1 for a path from before the run.
        trains: Whether the training had begun.
        author: The first host sends a file of an unknown one only if its own script uses it.
        target: Where a link leads.
        refusal: Why the owner doesn't send the file. The other hosts leave their copies in place.
        facts: Those of the owner's file, once they are known.
        size: That of the file at the time of the change.
        how: See `Stake`.
        base: See `Stake`.
        is_anew: Whether this very change has written all of the file.
        in_place: Whether a process that holds the file would see the change.
        knew: Whether the owner had the current version before.
        contests: Whether it goes on from a version that another host has changed too.
        is_partial: Whether a folder has entries that aren't announced.
    """

    name: str
    kind: Literal["file", "folder", "link", "gone"]
    host: int
    interval: int
    trains: bool = False
    author: Author = "script"
    target: str = ""
    refusal: str = ""
    facts: Facts | None = None
    size: int = 0
    how: How = "whole"
    base: int = 0
    is_anew: bool = True
    in_place: bool = False
    knew: bool = False
    contests: bool = False
    is_partial: bool = False


class Stake(msgspec.Struct, array_like=True):
    """How a host's version of a file has come about. It ends when another host's replaces it.

    Attributes:
        base: The size that the file had before. What is appended begins there.
        digest: That of the base, if it has travelled.
        precedence: When the hosts' appended bytes are joined, the highest one's base comes first.
    """

    how: How
    base: int = 0
    digest: str = ""
    precedence: int = 0


GIVEN, COMMON, OWN = -1, 0, 1
"""The precedence of a base that the first host has merged, that has travelled, or that hasn't."""


class Version(msgspec.Struct, array_like=True):
    """The owner's answer about a file. Without facts, it is gone.

    Attributes:
        digest: The SHA-256 of as many bytes as the facts say; empty if it wasn't asked for.
        start: The first piece, unless the one who asks has that content.
        stake: Only in the answer about a contested file.
    """

    facts: Facts | None = None
    digest: str = ""
    start: bytes = b""
    refusal: str = ""
    stake: Stake | None = None

    @property
    def size(self) -> int:
        """The file's."""
        return self.facts[0] if self.facts else 0


class Peer:
    """A connection on which this launcher asks another. Each direction has its own."""

    def __init__(self) -> None:
        self._sock: socket.socket | None = None
        self._lock = threading.Lock()
        self._is_settled = threading.Event()
        self.closed = threading.Event()

    def connect(self, sock: socket.socket) -> None:
        """Let the requests go that have waited."""
        self._sock = sock
        self._is_settled.set()

    def ask(self, *request: Any) -> Any:
        """See `requests.ask`."""
        self._is_settled.wait()
        with self._lock:
            if self._sock is None or self.closed.is_set():
                raise ConnectionResetError("the connection has ended")
            return requests.ask(self._sock, *request)

    def close(self) -> None:
        """End all requests, also the present one."""
        self.closed.set()
        self._is_settled.set()
        if self._sock is not None:
            hang_up(self._sock)


def is_plain_name(name: str) -> bool:
    """Whether another host's name is that of a path which may travel, in its only spelling."""
    is_normal = posixpath.normpath(name) == name != "."
    return is_normal and not ESCAPES.search(name) and not requests.OF_ONE_HOST.search(name)


def parents_of(name: str) -> list[str]:
    """From the innermost to the project's folder, which is "."."""
    parents = []
    while name != ".":
        parents.append(name := posixpath.dirname(name) or ".")
    return parents


def key_of(name: str) -> bytes:
    """Stands for a name, so that a joiner learns none that isn't offered."""
    return hashlib.sha256(os.fsencode(name)).digest()[:8]
