"""Gives rank 0's script the files that a joiner's script has written during the training.

Many scripts gather their results through a folder: each rank writes its part, all meet in a
collective, and rank 0 reads the parts. So a joiner names its new files before each collective, and
rank 0 learns of them after it. A file travels only if rank 0's script opens it or looks for it.
`_fetching.py` has the other direction.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from thinwire._base import clock, log
from thinwire._base.observing import explain, tell
from thinwire._base.patching import patch
from thinwire._base.secrets import is_key_file
from thinwire._base.system.files import replace
from thinwire.loop.interface import Collective, Listener, observer
from thinwire.run._unedited._fetching import FirstHostsFiles, script_calls
from thinwire.run._unedited._folder_order import patch_os
from thinwire.run._unedited._questions import answer, ask, end
from thinwire.run._unedited._requests import TOPIC
from thinwire.wire._waiting import waits_for_ranks

_WRITTEN = f"{TOPIC}/written"
"""The key of the number of notices. Each is a list of a joiner's topic and its files' names."""

_ENDED = f"{_WRITTEN}/ended"
"""Is set when rank 0's script has ended."""

_LINGER = 10.0
"""Seconds after its last notice or answer for which a joiner whose script has ended stays."""

_MAX_PAUSE = 0.5
"""Seconds between a joiner's looks for questions, each of which crosses the slow link."""

_WITHHELD = b"-"
"""The answer for a file that holds a secret."""

_PIECE = 1 << 20
_PATIENCE = 120.0
"""Seconds for one piece. The run may have gone on without the joiner."""


class WrittenFiles:
    """A joiner's side, in one process.

    Args:
        connect: Opens a connection to the launcher's store.
        files: Sees the script's writes.
    """

    def __init__(self, connect: Callable[[], Any], files: FirstHostsFiles):
        self._files = files
        self._connect = connect
        self._store: Any = None
        self._topic = f"{_WRITTEN}/{uuid.uuid4().hex}"
        self._pid = os.getpid()
        self._new: dict[str, Path] = {}
        self._named: dict[str, Path] = {}
        self._stays_until = 0.0
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="thinwire files", daemon=True)

    def install(self) -> None:
        """The training begins."""
        self._files.on_training(self._on_written)
        observer.write.listen(Listener.ONE_DISK, self._files.on_write)
        observer.collective.listen(Listener.ONE_DISK, self._on_collective)

    def _on_written(self, name: str, file: Path) -> None:
        self._new[name] = file

    def _on_collective(self, plain: Callable[[Collective], Any], call: Collective) -> Any:
        """Name the new files first. Blocks if there are any."""
        if not self._new:
            return plain(call)
        with contextlib.suppress(RuntimeError):  # the launcher has gone
            self._announce()
        result = plain(call)
        self._stays_until = time.monotonic() + _LINGER
        return result

    def close(self) -> None:
        """Stop answering. Rank 0 may be about to read the last files, so this blocks."""
        if os.getpid() != self._pid or self._store is None:
            return
        with contextlib.suppress(RuntimeError, KeyboardInterrupt):
            while time.monotonic() < self._stays_until and not self._store.check([_ENDED]):
                time.sleep(0.05)
            end(self._store, self._topic)
        self._ending.set()
        self._thread.join(5.0)

    @waits_for_ranks
    def _announce(self) -> None:
        new, self._new = self._new, {}
        self._named |= new
        if self._store is None:
            self._store = self._connect()
            self._thread.start()
        with clock.setting_up():
            key = f"{_WRITTEN}/{self._store.add(_WRITTEN, 1)}"
            self._store.set(key, json.dumps([self._topic, *new]))
            self._store.check([key])  # `set` doesn't wait, so the collective could overtake it

    def _serve(self) -> None:
        with contextlib.suppress(RuntimeError):  # the launcher has gone
            answer(self._connect(), self._topic, self._piece, self._ending, _MAX_PAUSE)

    def _piece(self, question: list[Any]) -> bytes:
        """A piece behind a "+", nothing if the script has removed the file, or `_WITHHELD`."""
        name, offset = question
        self._stays_until = time.monotonic() + _LINGER
        with contextlib.suppress(OSError, KeyError):
            file = self._named[name]
            if is_key_file(file, file.stat().st_size):
                tell(f"not sent to the first host (a key or token): {name}")
                return _WITHHELD
            with open(file, "rb") as stream:
                stream.seek(offset)
                return b"+" + stream.read(_PIECE)
        return b""


class JoinersFiles:
    """Rank 0's side. Nothing is patched for reading until a joiner has named a file.

    Args:
        store: The launcher's store.
        top: This host's folder that a joiner's folder stands for.
    """

    def __init__(self, store: Any, top: str):
        self._store = store
        self._top = top
        self._pid = os.getpid()
        self._began = time.time_ns()
        self._undo = contextlib.ExitStack()
        self._num_notices = 0
        self._offers: dict[str, tuple[str, str]] = {}
        self._copies: dict[str, int] = {}
        self._gone: set[str] = set()

    def install(self) -> None:
        """The training begins."""
        observer.collective.listen(Listener.ONE_DISK, self._on_collective)

    def _on_collective(self, plain: Callable[[Collective], Any], call: Collective) -> Any:
        """Afterwards, read the notices that have come."""
        result = plain(call)
        with contextlib.suppress(RuntimeError):  # the launcher has gone
            while self._store.check([key := f"{_WRITTEN}/{self._num_notices + 1}"]):
                if not self._num_notices:
                    self._patch()
                self._num_notices += 1
                topic, *names = json.loads(self._store.get(key))
                for name in names:
                    self._offers[os.path.abspath(os.path.join(self._top, name))] = (topic, name)
        return result

    def close(self) -> None:
        """Let the joiners end."""
        self._undo.close()
        if os.getpid() == self._pid:
            with contextlib.suppress(RuntimeError):
                self._store.set(_ENDED, "")

    def _patch(self) -> None:
        self._undo.callback(patch_os("stat", self._stat))
        for module in ("builtins", "io"):
            self._undo.callback(patch(f"{module}.open", self._open))
            sys.modules[module].open.__module__ = module  # so that a pool can pickle it

    def _stat(self, plain: Any, path: Any, **options: Any) -> os.stat_result:
        if not options.get("dir_fd"):
            self._before_reading(path)
        return plain(path, **options)

    def _open(self, plain: Any, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(mode, str) and "r" in mode:
            self._before_reading(file)
        return plain(file, mode, *args, **kwargs)

    def _before_reading(self, path: Any) -> None:
        if not isinstance(path, str | os.PathLike) or os.getpid() != self._pid:
            return
        file = os.path.abspath(path)
        if file not in self._offers or not script_calls():
            return
        topic, name = self._offers.pop(file)
        with contextlib.suppress(OSError):
            modified = os.stat(file).st_mtime_ns
            if modified >= self._began and modified != self._copies.get(file):
                return  # this host has written its own
        if topic in self._gone or not os.path.isdir(os.path.dirname(file)):
            return
        try:
            self._receive(file, topic, name)
        except (TimeoutError, RuntimeError) as error:
            self._gone.add(topic)
            log.tolerated("asking for a joiner's file", error)
            tell(f"the script reads {name}, but the joiner that has written it is gone")

    @waits_for_ranks
    def _receive(self, file: str, topic: str, name: str) -> None:
        part = Path(file).with_name(f".partial-{self._pid}")
        try:
            with clock.setting_up(), part.open("wb") as stream:
                while True:
                    reply = ask(self._store, topic, [name, stream.tell()], _PATIENCE)
                    if reply is None:
                        raise RuntimeError("its script has ended")
                    if reply == _WITHHELD:
                        self._offers[file] = (topic, name)  # or the next read gets an old copy
                        raise PermissionError(
                            f"a joiner has written {name}, and keeps it, since it seems to hold a "
                            "token or password"
                        )
                    if not reply:
                        return
                    if stream.write(reply[1:]) < _PIECE:
                        break
            replace(part, Path(file))
        finally:
            part.unlink(missing_ok=True)
        self._copies[file] = os.stat(file).st_mtime_ns
        explain(f"received {name}, which a joiner's script has written")
