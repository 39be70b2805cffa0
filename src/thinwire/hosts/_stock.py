"""The files of a shared training, for joiners that may come hours after its start.

They are listed in a process of their own, so that the script's working folder, its share of the
interpreter and its life don't depend on that.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from thinwire._base.observing import one_line
from thinwire._base.system.signals import describe_exit
from thinwire.errors import InputError
from thinwire.hosts._bundle import Bundle, make_bundle
from thinwire.hosts._leftovers import digest_of
from thinwire.hosts._messages import File
from thinwire.hosts._named import named_by
from thinwire.hosts._reads import Reads
from thinwire.hosts._sending import announcement
from thinwire.hosts._watch import say

_EDITED = (".py", ".ipynb", ".yaml", ".yml", ".toml", ".json", ".cfg", ".ini")
"""What users edit for their next run while this one trains. It is kept in memory."""

_MAX_KEPT = 32 << 20

_CLOCK_STEP = 2.0
"""Seconds by which a file system may round the time of a change."""


class Stock:
    """Lists the files once. The arguments are those of `make_bundle`; `send` is None for no files.

    Attributes:
        root: The folder in which the run has started.
        reads: What the script reads there.
        listed: Set when `current` can be called.
    """

    def __init__(self, command: Sequence[str], send: Sequence[str] | None, out: Path | None):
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

    def fill(self) -> None:
        """List the files, and tell the user. Blocks, and never raises."""
        self._as_of = time.time()
        try:
            self._bundle = self._as_at_start(self._list())
            lines = announcement(self._bundle, "each PC that joins")
        except Exception as error:
            reason = str(error) if isinstance(error, InputError) else one_line(error)
            self._failure = f"the files can't be sent: {reason}"
            lines = [self._failure, "The training goes on. A PC with its own copy can still join"]
        if lines and not self._closed:
            say("\n".join(lines))
        self.listed.set()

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
            since = self._as_of - _CLOCK_STEP
            self._as_of = time.time()
            files: dict[File, Path | bytes] = {}
            for file, source in zip(self._bundle.files, self._bundle.sources, strict=True):
                with contextlib.suppress(OSError):
                    if isinstance(source, Path):
                        status = source.stat()
                        changed = max(status.st_mtime, status.st_ctime)
                        if changed > since or status.st_size != file.size:
                            file = File(file.name, status.st_size, digest_of(source))
                    files[file] = source
            self._bundle = replace(self._bundle, files=[*files], sources=[*files.values()])
            return self._bundle

    def _list(self) -> Bundle:
        request = pickle.dumps((*self._request, self.reads.opened_by_anybody(), self.reads.paths()))
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", f"from {__name__} import answer; answer()"],
            cwd=self.root,
            env=self._environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        output = self._process.communicate(request)[0]
        if code := self._process.returncode:
            raise InputError(f"the process that lists them {describe_exit(code)}")
        # From this process's own child. Nothing that a joiner sends is ever unpickled.
        bundle = pickle.loads(bytes.fromhex(output.split()[-1].decode()))
        if isinstance(bundle, str):
            raise InputError(bundle)
        return bundle

    def _as_at_start(self, bundle: Bundle) -> Bundle:
        files: dict[File, Path | bytes] = {}
        room = _MAX_KEPT
        is_new = self.reads.is_new
        pairs = zip(bundle.files, bundle.sources, strict=True)
        for file, source in sorted(pairs, key=lambda pair: not pair[0].name.endswith(".py")):
            if is_new(self.root / file.name):
                continue
            if isinstance(source, Path) and source.suffix in _EDITED and file.size <= room:
                room -= file.size
                source = source.read_bytes()
                file = File(file.name, len(source), hashlib.sha256(source).hexdigest())
            files[file] = source
        folders = [name for name in bundle.folders if not is_new(self.root / name)]
        return replace(bundle, files=[*files], sources=[*files.values()], folders=folders)


def answer() -> None:
    """The listing process: read the request, and print the bundle or what is wrong."""
    command, send, out, opened, read = pickle.load(sys.stdin.buffer)
    try:
        if unseen := {*opened} - {*read}:
            read += [path for path in named_by(command) if path in unseen]
        read = read or [Path(command[0])]
        bundle = make_bundle(command, send or (), out, files=send is not None, read=read)
    except Exception as error:
        bundle = str(error) if isinstance(error, InputError) else one_line(error)
    print(f"\n{pickle.dumps(bundle).hex()}")  # on the last line: Python's start may print too
