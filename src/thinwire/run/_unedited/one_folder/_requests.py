"""How ranks and launchers ask each other about files. It imports no torch.

A request is the name of a method and its arguments, and each gets one reply. A rank
(`_one_folder.py`) asks only its own launcher (`hosts/_files/folder.py`). What it must know in each
step, it reads without a request: from the `Board`, and from the marks of outdated paths.
"""

from __future__ import annotations

import contextlib
import hashlib
import mmap
import os
import re
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, get_args

import msgspec

from thinwire.errors import ThinwireError

SETUP = "THINWIRE_FOLDER"
"""The variable that holds a rank's `Setup`."""

SENT = "sent.json"
"""Lies beside the board, with the names of the files of which rank 0 needn't give evidence."""

RECEIVED = ".thinwire-received.json"
"""Marks a folder as a joiner's own, and lists the files that were sent into it."""

SET_ASIDE = ".set-aside"
"""Scripts don't look into a hidden folder, and no host sends or compares this one."""

WEIGHTS = re.compile(r"\.(pt|pth|ckpt|chkpt|checkpoint|state|safetensors|distcp|bin|pkl|tar)$")

CHECKPOINT_NAME = re.compile(
    r"best|last|latest|final|checkpoint|ckpt|snapshot|model|weights|state|optim|epoch|step|iter",
    re.I,
)

FILE_NOTE = "thinwire-lacks-this-file"
FOLDER_NOTE = "thinwire-lacks-files-of-this-folder"
"""A *stand-in* for another host's file is a folder with the first of these files. Nothing can open
it as a file, not even as root. A library that reads all files of a folder would pass over a broken
link or a hidden file, but fails on these. Python's listings leave them out."""

OF_ONE_HOST = re.compile(
    r"(^|[/\\])(__pycache__|site-packages|\.git|\.set-aside|(\.thinwire|thinwire-lacks)-[^/\\]*|"
    r"(models|datasets)--[^/\\]*|thinwire_\d+(\.\d+)?\.pt|[^/\\]*\.lock)([/\\]|$)"
    r"|[\0\ud800-\udfff]"
)
"""Paths that never travel during a run. Each host loads a base model from the hub, also into a
`cache_dir` of the project, and thinwire sends a rank's state by itself."""

Look = Literal["probe", "stat", "list", "read"]
"""A probe needs no content, as in `os.lstat`."""

Write = Literal["make", "overwrite", "append", "edit", "remove", "move", "replace", "command"]
""""make" fails if the path exists, and "replace" is the target of a move. A command is another
program that gets the path, and may do anything with it."""

Use = Look | Write
"""What a script is about to do with a path."""

LOOKS = get_args(Look)
WITHOUT_CONTENT = ("probe", "make", "remove")
OF_LINK_ITSELF = (*WITHOUT_CONTENT, "move", "replace")
"""The uses that don't follow a link."""

UNSENT, UNSHOWN, HELD, INTERVALS = range(4)
"""The places on the `Board`:

* whether some host may not know yet of a change here, apart from the system's unread notifications;
* whether a change of another host isn't on this disk yet;
* whether a joiner waits to see if rank 0 uses a file too. Rank 0 resets that when it waits itself;
* for each rank, its *interval*, which is the number of collectives that it has made.
"""

_stat = os.stat  # a rank patches that name


class UnavailableError(ThinwireError):
    """A file's current content can't be had. It is no `OSError`, which scripts take for "not there"
    and go on."""


class RefusedError(UnavailableError):
    """Its owner keeps the file on purpose, as it keeps a secret."""


class Setup(msgspec.Struct):
    """What a launcher tells its ranks.

    Attributes:
        address: The host and port of the launcher's listener.
        token: Admits a rank there.
        state: The folder with the board and the marks.
        roots: The folders whose content all hosts see, the project's first.
        first_top: On a joiner, the project's folder on the first host; otherwise empty.
    """

    address: tuple[str, int]
    token: str
    state: str
    roots: list[str]
    first_top: str


class Board:
    """Integers in memory that all processes of a host share, as `values`."""

    def __init__(self, state: str):
        with open(os.path.join(state, "board"), "r+b") as file:
            self.values = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def close(self) -> None:
        """Let go of the file, since Windows deletes none that is mapped."""
        # The mapping ends with its last reference. Another thread may still be reading from it.
        self.values = memoryview(bytearray(self.values)).cast("q")


class Rarity:
    """Tells events that are rare, and so may take a round trip each, from those of every step."""

    _REST = 5.0
    _BURST = 20
    """So many may follow each other, each within so many seconds, as before the training."""

    def __init__(self) -> None:
        self._last = 0.0
        self._count = 0

    def is_rare(self) -> bool:
        """Count an event."""
        now = time.monotonic()
        self._count = self._count + 1 if now - self._last < self._REST else 1
        self._last = now
        return self._count <= self._BURST


def form_of(path: object) -> str:
    """Equal for paths that differ only by numbers, such as those of ranks or of steps."""
    return re.sub(r"\d+", "0", str(path))


def marks_in(state: str, folder: str) -> str:
    """The folder with an empty file for each entry of `folder` that another host has changed."""
    return os.path.join(state, hashlib.sha256(os.fsencode(folder)).hexdigest()[:32])


def mark_of(state: str, path: str) -> str:
    """That empty file."""
    folder, name = os.path.split(path)
    return os.path.join(marks_in(state, folder), name)


def signature(path: str | os.PathLike[str]) -> tuple[int, ...]:
    """Changes whenever a file does. It is empty for a missing one."""
    with contextlib.suppress(OSError):
        status = _stat(path)
        return status.st_size, status.st_mtime_ns, status.st_ino
    return ()


def ask(sock: socket.socket, *request: Any) -> Any:
    """Return the reply. Blocks. Raises an `UnavailableError`, or an OSError of the connection."""
    send(sock, request)
    error, reply = receive(sock)
    if error:
        raise UnavailableError(error)
    return reply


def serve(sock: socket.socket, methods: Sequence[Callable[..., Any]]) -> None:
    """Answer requests for these methods until the connection ends. Blocks."""
    by_name = {method.__name__: method for method in methods}
    with contextlib.suppress(OSError):
        while True:
            name, *arguments = receive(sock)
            try:
                send(sock, ["", by_name[name](*arguments)])
            except UnavailableError as error:
                send(sock, [str(error), None])


def send(sock: socket.socket, value: Any) -> None:
    """Send one message."""
    data = msgspec.msgpack.encode(value)
    sock.sendall(len(data).to_bytes(4, "little") + data)


def receive(sock: socket.socket) -> Any:
    """The next message. Blocks."""
    size = int.from_bytes(b"".join(_pieces(sock, 4)), "little")
    return msgspec.msgpack.decode(b"".join(_pieces(sock, size)))


def _pieces(sock: socket.socket, size: int) -> Iterator[bytes]:
    while size:
        if not (piece := sock.recv(min(size, 1 << 18))):
            raise ConnectionResetError("the connection has ended")
        size -= len(piece)
        yield piece
