"""The first host's launcher gives joiners the checkpoints that their scripts open.

A script for one machine assumes one disk. It lists its output folder to find the newest checkpoint,
or all ranks read the best model that rank 0 has saved. No list that is made before the start can
know which file that will be. `run/_unedited/_fetching.py` has the joiner's side.

Only checkpoints and the files that were written during the run go this way, and only if
`Selection.why_not` lets them. Of any other path that a script misses, the error gets the name.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base import log
from thinwire._base.observing import explain
from thinwire._base.printing import printable
from thinwire._base.system.shell import command_line
from thinwire.hosts._files.bundle import Bundle
from thinwire.hosts._files.checkpoints import holds
from thinwire.hosts._files.leftovers import ESCAPES, digest_of
from thinwire.hosts._files.listing import some
from thinwire.hosts._files.remarks import place_to_send
from thinwire.hosts._files.selection import MAX_BYTES, Selection, is_data, is_output_folder, is_text
from thinwire.hosts._files.sending import tell_of_transfer
from thinwire.run._unedited._questions import answer
from thinwire.run._unedited._requests import (
    ADVICE,
    LAYOUT,
    PIECE,
    TOPIC,
    WEIGHTS,
    Entry,
    Layout,
    Reply,
)
from thinwire.units import format_size

_MAX_NAMES = 6

_OF_SYSTEM = re.compile(r"/(etc|proc|sys|dev|usr)\b")
_HUB_CACHE = re.compile(r"(^|/)(models|datasets)--")

_AT_REST = 0.3
"""Seconds without a change, after which a file is taken to be written to its end."""

_MAX_UNREST = 30.0
"""Seconds after which a file that never rests, such as a log, goes as it is."""


@contextlib.contextmanager
def answering(store: Any, bundle: Bundle, say: Callable[[str], None]) -> Iterator[None]:
    """Within, a thread answers the ranks that meet in this store."""
    files = OnDemand(store, bundle, say)
    ending = threading.Event()

    def serve() -> None:
        with log.surviving("sending checkpoints"):
            answer(store, TOPIC, files.reply, ending)

    thread = threading.Thread(target=serve, name="thinwire files", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ending.set()
        thread.join(5.0)


class OnDemand:
    """Answers the questions of `_requests.py`, and keeps the advice in the store up to date.

    Args:
        store: The launcher's store.
        bundle: What the joiners have got before the start. With --no-send it has no command.
        say: Prints a line.
    """

    def __init__(self, store: Any, bundle: Bundle, say: Callable[[str], None]):
        self._store = store
        self._say = say
        self._sends = bool(bundle.command)
        self._selection = selection = Selection(Path.cwd(), bundle.working_folder)
        selection.asked.update(bundle.places)
        self._began = time.time_ns()
        self._missed: dict[str, None] = {}
        self._unsent = bundle.unsent
        self._outside = [name for name in bundle.outside if not _OF_SYSTEM.match(name)]
        self._allowed: set[Path] = set()
        depth = len(selection.root.parts) - len(selection.top.parts)
        store.set(ADVICE, self._advice())
        store.set(LAYOUT, msgspec.json.encode(Layout(str(selection.top), depth)))
        # Last, since it may take a second, and the ranks are starting.
        self._sent = {selection.path_of(file.name) for file in bundle.files}

    def reply(self, question: list[Any]) -> bytes:
        """Answer one question. Blocks."""
        kind, name, *details = question
        path = self._path_of(name)
        if kind == "list":
            return msgspec.json.encode(self._list(path) if path else {})
        if kind == "stat":
            return msgspec.json.encode(self._stat(path) if path else None)
        if kind == "file":
            return msgspec.json.encode(self._offer(path, *details) if path else Reply())
        if kind == "piece":
            return self._piece(path, *details)
        if path is not None:
            self._note_missed(path)
        return self._advice().encode()

    def _path_of(self, name: str) -> Path | None:
        """None outside the project and the places that the command names."""
        # Each host loads a base model from the hub, also into a `cache_dir` of the project.
        if ESCAPES.search(name) or _HUB_CACHE.search(name):
            return None
        selection = self._selection
        path = selection.path_of(name)
        return path if any(map(path.is_relative_to, [selection.top, *selection.asked])) else None

    def _list(self, folder: Path) -> dict[str, Entry]:
        entries: dict[str, Entry] = {}
        with contextlib.suppress(OSError):
            names = sorted(filter(is_text, os.listdir(folder)))
            is_all = self._is_of_checkpoints(folder)
            for path in (folder / x for x in names if x[0] != "." and not _HUB_CACHE.match(x)):
                with contextlib.suppress(OSError):  # the script may just have removed it
                    if entry := self._describe(path, is_all):
                        entries[path.name] = entry
        return entries

    def _describe(self, path: Path, is_any_file: bool) -> Entry | None:
        if not self._sends:
            is_saved = WEIGHTS.search(path.name) and self._is_new(path)
            return Entry("withheld", 0, 0, 0, is_new=True) if is_saved else None
        if not os.path.isdir(path):
            is_shown = (is_any_file or WEIGHTS.search(path.name)) and self._may_go(path)
            return self._entry(path) if is_shown else None
        has_weights = holds(path, self._is_unsent)
        if has_weights is False or self._selection.why_not(path):
            return None
        entry = self._entry(path)
        entry.kind = "folder" if has_weights else "large"
        entry.is_new = holds(path, lambda file: not self._is_new(file)) is False
        return entry

    def _is_of_checkpoints(self, folder: Path) -> bool:
        """Whether all its files belong to checkpoints, as does one that names the newest."""
        selection = self._selection
        if selection.root.is_relative_to(folder):
            return False
        return bool(holds(folder, lambda x: folder in x.parents[:2] and self._is_unsent(x)))

    def _is_unsent(self, file: Path) -> bool:
        return file not in self._sent or self._is_new(file)

    def _is_new(self, path: Path) -> bool:
        status = path.stat()
        # An archive may have given a file a date in the future.
        times = (status.st_mtime_ns, status.st_ctime_ns)
        return any(self._began <= moment <= time.time_ns() + 10**10 for moment in times)

    def _may_go(self, file: Path) -> bool:
        if not os.path.isfile(file) or not self._is_unsent(file):
            return False
        return file.stat().st_size <= MAX_BYTES and not self._selection.why_not(file)

    def _entry(self, path: Path) -> Entry:
        status = path.stat()
        times = (status.st_mtime_ns, status.st_ctime_ns)
        return Entry("file", status.st_size, *times, self._is_new(path))

    def _stat(self, file: Path) -> Entry | None:
        with contextlib.suppress(OSError):
            if self._may_go(file):
                return self._describe(
                    file, self._is_new(file) or self._is_of_checkpoints(file.parent)
                )
        return None

    def _offer(self, file: Path, digest: str) -> Reply:
        entry = self._stat(file)
        if entry is None or entry.kind == "withheld":
            return Reply(entry)
        with contextlib.suppress(OSError):
            entry = self._at_rest(file)
            if digest and digest == digest_of(file):
                return Reply(entry, is_same=True)
            self._allowed.add(file)
            name = printable(self._selection.shown(file), lines=False)
            text = f"sending {name}, {format_size(entry.size)}, which a joiner's script opens"
            tell_of_transfer(text, entry.size, self._say)
            return Reply(entry)
        return Reply()

    def _at_rest(self, file: Path) -> Entry:
        until = time.monotonic() + _MAX_UNREST
        entry = self._entry(file)
        while abs(time.time() - entry.modified_ns * 1e-9) < _AT_REST and time.monotonic() < until:
            time.sleep(_AT_REST / 3)
            entry = self._entry(file)
        return entry

    def _piece(self, file: Path | None, offset: int) -> bytes:
        if file in self._allowed:
            with contextlib.suppress(OSError), open(file, "rb") as stream:
                stream.seek(offset)
                return stream.read(PIECE)
        return b""

    def _note_missed(self, path: Path) -> None:
        selection = self._selection
        with contextlib.suppress(OSError):
            if not is_data(path) or not selection.send_adds(path):
                return
            # Each script makes its output folder, and looks whether it is there.
            is_output = os.path.isdir(path) and (is_output_folder(path) or self._is_fresh(path))
            if is_output and (self._sends or not holds(path, self._is_unsent)):
                return
            if (name := selection.shown(place_to_send(path, selection))) not in self._missed:
                self._missed[name] = None
                explain(f"a joiner's script has looked for {some([name])}, which isn't sent")
                self._store.set(ADVICE, self._advice())

    def _is_fresh(self, folder: Path) -> bool:
        """Whether it is empty, or was filled during this run."""
        return all(map(self._is_new, folder.iterdir()))

    def _advice(self) -> str:
        sentences = [self._advice_on_unsent()]
        if self._outside:
            sentences.append(
                f"The code names {some(self._outside, _MAX_NAMES)} outside the working folder, "
                "where --send can't put it. If the script needs that, make the path an argument"
            )
        return ". ".join(filter(None, sentences))

    def _advice_on_unsent(self) -> str:
        # What a script has been seen to miss comes first.
        names = list(dict.fromkeys([*self._missed, *self._unsent]))
        if not names:
            return ""
        listed = some(names, _MAX_NAMES)
        if not self._sends:
            return (
                f"With --no-send, joiners don't get {listed}. If the script needs that, copy it to "
                "each joiner, or give --send in place of --no-send"
            )
        words = [word for name in names[:_MAX_NAMES] for word in ("--send", name)]
        return (
            f"Joiners didn't get {listed}. If the script needs that, start the run with "
            f"{printable(command_line(words), lines=False)}"
        )
