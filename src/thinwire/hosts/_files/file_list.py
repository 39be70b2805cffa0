"""The files of a shared training, for joiners that may come hours after its start.

They are listed in a process of their own, so that the script's working folder, its share of the
interpreter and its life don't depend on that. A joiner that comes before the training gets an early
list, of what the command leads to. The same process makes both lists, and so reads a file once.
"""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from thinwire._base import log
from thinwire._base.observing import one_line
from thinwire._base.printing import say
from thinwire._base.system.signals import describe_exit
from thinwire.errors import InputError
from thinwire.hosts._files.bundle import Bundle, make_bundle
from thinwire.hosts._files.contents import described, digest_of, is_settled
from thinwire.hosts._files.databases import DATABASE, LOGS
from thinwire.hosts._files.reads import Reads
from thinwire.hosts._files.selection import Selection
from thinwire.hosts._files.sending import announcement
from thinwire.hosts._messages import File

_EDITED = (".py", ".ipynb", ".yaml", ".yml", ".toml", ".json", ".cfg", ".ini")
"""What users edit for their next run while this one trains. It is kept in memory."""

_MAX_KEPT = 32 << 20

_ANSWER = "bundle: "
"""Begins a line of the listing process. Python's start may print others."""


class FileList:
    """Lists the files. The arguments are those of `make_bundle`; `send` is None for no files.

    With `is_quiet`, the user hears of the files only from `speak` on.

    Attributes:
        root: The folder in which the run has started.
        reads: What the script reads there.
        listed: Set when `current` can be called.
    """

    def __init__(
        self,
        command: Sequence[str],
        send: Sequence[str] | None,
        out: Path | None,
        is_quiet: bool = False,
    ):
        self.root = Path.cwd()
        self.reads = Reads(self.root)
        self.listed = threading.Event()
        self._request = (list(command), send, out)
        self._environment = dict(os.environ)
        self._bundle = Bundle(command=[])
        self._failure = ""
        self._as_of = 0.0
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._closed = False
        self._announced = Bundle(command=[])
        self._held_back: list[str] | None = [] if is_quiet else None
        self._telling = threading.Lock()

    def speak(self) -> None:
        """Print what `is_quiet` has held back. Call it before any file leaves this PC."""
        with self._telling:
            for text in self._held_back or ():
                say(text)
            self._held_back = None

    def early(self, is_any_program: bool) -> Bundle | None:
        """The files known before the training. Blocks.

        None if they can't be listed yet. Without `is_any_program`, also None for a program that may
        only start the training, as a GUI does.
        """
        with self._lock, contextlib.suppress(Exception):  # `fill` tells what is wrong
            if not self.listed.is_set() and not self._closed:
                bundle = self._as_at_start(self._list([], [], [], is_early=True))
                if is_any_program or bundle.trains_itself:
                    self._announce(bundle)
                    return bundle
        return None

    def fill(self) -> None:
        """List the files, and tell the user. Blocks, and never raises."""
        self._as_of = time.time()
        try:
            opened = self.reads.opened_by_anybody()
            read = self.reads.paths()
            with self._lock:
                self._bundle = self._as_at_start(self._list(opened, read, self.reads.outputs()))
                self._announce(self._bundle)
                self.listed.set()
        except Exception as error:
            if not isinstance(error, InputError):
                log.survived("listing the files", error)
            reason = str(error) if isinstance(error, InputError) else one_line(error)
            self._failure = f"the files can't be sent: {reason}"
            self._tell(
                f"{self._failure}\nThe training goes on. A PC with its own copy can still join"
            )
            if not self._closed:  # or a waiting joiner would take the run's end for a failure
                self.listed.set()
        if self._process is not None:
            with contextlib.suppress(OSError), self._process:
                self._process.kill()  # a fork of the script may hold its input open

    def close(self) -> None:
        """End a listing that is still under way."""
        self._closed = True
        if self._process is not None:
            self._process.kill()

    def current(self, needs_files: bool) -> Bundle:
        """The bundle, with changed files as they are now, and without those that are gone.

        Raises:
            InputError: the files are needed, and could not be listed.
        """
        if self._failure and needs_files:
            raise InputError(self._failure)
        with self._lock:
            since = self._as_of
            self._as_of = time.time()
            files: dict[File, Path | bytes] = {}
            for file, source in zip(self._bundle.files, self._bundle.sources, strict=True):
                with contextlib.suppress(OSError):
                    if isinstance(source, Path):
                        status = source.stat()
                        if not is_settled(status, since) or status.st_size != file.size:
                            if self._has_become_secret(source):
                                continue
                            file = File(file.name, status.st_size, digest_of(source))
                    files[file] = source
            self._bundle = replace(self._bundle, files=[*files], sources=[*files.values()])
            return self._bundle

    def _has_become_secret(self, file: Path) -> bool:
        _, send, _ = self._request
        selection = Selection(self.root)
        selection.released.update(map(selection.absolute, send or ()))
        return selection.is_secret(file)

    def _announce(self, bundle: Bundle) -> None:
        lines = announcement(bundle, "each PC that joins")
        if bundle.files == self._announced.files:
            lines = [line for line in bundle.remarks if line not in self._announced.remarks]
        if lines:
            self._tell("\n".join(lines))
        self._announced = bundle

    def _tell(self, text: str) -> None:
        with self._telling:
            if self._held_back is not None:
                self._held_back.append(text)
            elif not self._closed:
                say(text)

    def _list(
        self, opened: list[Path], read: list[Path], written: list[Path], is_early: bool = False
    ) -> Bundle:
        if self._closed:
            raise InputError("the run is over")
        if self._process is not None and self._process.poll() is not None:
            self._process = None
        process = self._process = self._process or subprocess.Popen(
            [sys.executable, "-P", "-c", f"from {__name__} import answer; answer()"],
            cwd=self.root,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        if self._closed:  # meanwhile, when `close` had no process to end yet
            process.kill()
        assert process.stdin is not None
        assert process.stdout is not None
        with contextlib.suppress(OSError):
            pickle.dump((*self._request, opened, read, written, is_early), process.stdin)
            process.stdin.flush()
        output = next((line for line in process.stdout if line.startswith(_ANSWER.encode())), None)
        if output is None:
            raise InputError(f"the process that lists them {describe_exit(process.wait())}")
        # From this process's own child. Nothing that a joiner sends is ever unpickled.
        bundle = pickle.loads(bytes.fromhex(output.split()[-1].decode()))
        if isinstance(bundle, str):
            raise InputError(bundle)
        return bundle

    def _as_at_start(self, bundle: Bundle) -> Bundle:
        files: dict[File, Path | bytes] = {}
        is_new = self.reads.is_new
        originals = self.reads.databases.contents.copy()
        later_logs = {path + ending for path in originals for ending in LOGS}
        for file, source in zip(bundle.files, bundle.sources, strict=True):
            path = self.root / file.name
            if is_new(path) or str(path) in later_logs:
                continue
            if original := originals.get(str(path)):
                files |= {
                    described(file.name + x, content): content for x, content in original.items()
                }
                continue
            files[file] = source
        folders = [name for name in bundle.folders if not is_new(self.root / name)]
        bundle = replace(bundle, files=[*files], sources=[*files.values()], folders=folders)
        return _in_memory(bundle, lambda name: name.endswith(_EDITED))


def _in_memory(bundle: Bundle, is_kept: Callable[[str], object]) -> Bundle:
    """With the present bytes of the files of such names, as far as there is room. Code is first."""
    files: dict[File, Path | bytes] = {}
    room = _MAX_KEPT
    pairs = zip(bundle.files, bundle.sources, strict=True)
    for file, source in sorted(pairs, key=lambda pair: not pair[0].name.endswith(".py")):
        if isinstance(source, Path) and is_kept(file.name) and file.size <= room:
            room -= file.size
            with contextlib.suppress(OSError):  # a log that has just gone is left out later
                source = source.read_bytes()
                file = described(file.name, source)
        files[file] = source
    return replace(bundle, files=[*files], sources=[*files.values()])


def answer() -> None:
    """The listing process: for each request, print the bundle or what is wrong."""
    gc.disable()  # collections would search the syntax trees again and again
    while True:
        try:
            command, send, out, opened, read, written, is_early = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        try:
            bundle = make_bundle(
                command,
                send or (),
                out,
                files=send is not None,
                read=read or [Path(command[0])],
                opened={*opened} - {*read},
                written=written,
                is_early=is_early,
            )
            # A script may log each step to its database, which would change while it is sent. In
            # the script's own process, closing such a file would end SQLite's locks.
            bundle = _in_memory(bundle, DATABASE.fullmatch)
        except Exception as error:
            bundle = str(error) if isinstance(error, InputError) else one_line(error)
        print(f"\n{_ANSWER}{pickle.dumps(bundle).hex()}", flush=True)
