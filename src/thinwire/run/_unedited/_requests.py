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
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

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

OF_ONE_HOST = re.compile(
    r"(^|[/\\])(__pycache__|site-packages|\.git|\.set-aside|\.thinwire-[^/\\]*|(models|datasets)--"
    r"[^/\\]*|thinwire_\d+(\.\d+)?\.pt|[^/\\]*\.lock)([/\\]|$)|[\0\ud800-\udfff]"
)
"""Paths that never travel during a run. Each host loads a base model from the hub, also into a
`cache_dir` of the project, and thinwire sends a rank's state by itself."""

Use = Literal["probe", "stat", "list", "read", "append", "overwrite", "move"]
"""What a script is about to do with a path. A probe needs no content, as in `os.lstat`."""

UNSENT, UNSHOWN, HELD, INTERVALS = range(4)
"""The places on the `Board`:

* whether some host doesn't know yet of a change here;
* whether a change of another host isn't on this disk yet;
* whether a joiner waits to see if rank 0 uses a file too. Rank 0 resets that when it waits itself;
* for each rank, its *interval*, which is the number of collectives that it has made.
"""

_stat = os.stat  # a rank patches that name


class UnavailableError(ThinwireError):
    """A file's current content can't be had. It is no `OSError`, which scripts take for "not there"
    and go on."""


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
