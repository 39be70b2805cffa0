"""How a file's content gets from its owner to another host; a part of `folder.py`."""

from __future__ import annotations

import contextlib
import hashlib
import os
import posixpath
import shutil
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
from msgspec.structs import replace as changed

from thinwire._base import log
from thinwire._base.printing import printable
from thinwire._base.system.files import replace
from thinwire.hosts._files import disk
from thinwire.hosts._files.announcements import Announcements
from thinwire.hosts._files.changes import GIVEN, Change, Stake, Version
from thinwire.hosts._files.contents import digest_of
from thinwire.hosts._files.sending import tell_of_transfer
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._requests import (
    UNSENT,
    WEIGHTS,
    RefusedError,
    UnavailableError,
)
from thinwire.units import format_size

PIECE = 1 << 20
"""Bytes in one reply. Announcements take the same connection, and wait behind it."""

_SINGLE_FETCHES = 8
_BATCH = 512
"""After so many fetches in a folder, each brings so many small neighbours, as for samples."""

QUICK = 2.0
"""Seconds that the files may take which travel at one collective. Until a transfer has been timed,
the link counts as 8 Mbit/s."""

_SMALL = 100_000
"""Bytes up to which weights and logs travel unasked too. Libraries open weights through Python, and
a log would travel whole each time."""

_AT_REST = 0.3
_MAX_UNREST = 30.0
"""Seconds. A file that is read without a collective goes once it has rested, or else as it is."""

_ATTEMPTS = 3
_PROGRESS_EVERY = 10.0


class Transfers(Announcements):
    """See `Folder`."""

    def __init__(self, top: Path, host: int, names: Sequence[str], say: Callable[[str], None]):
        super().__init__(top, host, names, say)
        self._fetching = threading.Lock()
        self._rate = 1e6
        self._lent: set[str] = set()
        self._fetches: Counter[str] = Counter()
        self._rarities: defaultdict[str, requests.Rarity] = defaultdict(requests.Rarity)
        self._restless: set[str] = set()

    # What differs between the first host and a joiner.

    def _ask_owner(self, host: int, *request: Any) -> Any:
        raise NotImplementedError

    def settle(self, name: str) -> int:
        """End the contest for a file. Returns the host that has its content. Blocks."""
        raise NotImplementedError

    def _refusal(self, name: str) -> str:
        """Why this host doesn't send a file; empty if it does."""
        raise NotImplementedError

    # This host fetches.

    def _fetch_small(self, files: list[Change], is_rare: bool) -> None:
        """Fetch as many as the link carries quickly, since native code can't ask. Blocks."""
        room = self._rate * QUICK
        chosen = []
        with self._lock:
            files = [x for x in files if x.name in self._marked and self._may_come_unasked(x)]
            # A file of each step, also one with the step's number, would slow the training down.
            forms = {requests.form_of(change.name) for change in files}
            self._restless |= {x for x in forms if not (is_rare or self._rarities[x].is_rare())}
            for change in sorted(files, key=lambda change: change.size):
                name = change.name
                is_restless = requests.form_of(name) in self._restless
                rivals = self._rivals.get(name, {}).values()
                # Versions are compared by their digests, and the first host gets only new lines.
                is_cheap = bool(rivals) and (self._host == 0 or self._is_torn(name))
                limit = _SMALL if is_restless or WEIGHTS.search(name) else room
                if is_restless and not is_rare:
                    self._put_off.add(name)
                elif is_cheap or change.size <= min(limit, room):
                    chosen.append((change, None if is_cheap else int(max(limit, _SMALL))))
                    room -= change.size * (not is_cheap)
        until = time.monotonic() + 2 * QUICK
        for position, (change, limit) in enumerate(chosen):
            if change.name in self._marked and (limit is None or time.monotonic() < until):
                company = [x for x, _ in chosen[position + 1 : position + _BATCH]]
                with contextlib.suppress(UnavailableError):  # a reader hears of that
                    self._fetch(change.name, company=company, limit=limit)

    def _may_come_unasked(self, change: Change) -> bool:
        if change.name in self._rivals:
            return True
        is_users = change.author == "unknown" and change.host == 0
        return not (is_users or change.interval < 0 or self._stays_until_read(change))

    def _fetch(
        self,
        name: str,
        is_early: bool = False,
        company: Iterable[Change] | None = None,
        limit: int | None = None,
    ) -> None:
        """Give a marked file its current content. Blocks.

        Args:
            name: The file's.
            is_early: Whether no collective has followed the change, so it may be under way.
            company: The files that may come along; by default its neighbours.
            limit: The size above which it is refused.
        """
        if name in self._marked and (rivals := self._rivals.get(name)) is not None:
            try:
                self._leave_contest(name, self.settle(name), rivals)
            except UnavailableError:
                if (stake := self._own.stakes.get(name)) is None or stake.how != "whole":
                    raise
                self._leave_contest(name, self._host, None)
        self._transfer(name, is_early, company, limit)

    def _transfer(
        self,
        name: str,
        is_early: bool = False,
        company: Iterable[Change] | None = None,
        limit: int | None = None,
    ) -> None:
        for _ in range(_ATTEMPTS):
            with self._fetching:
                with self._lock:
                    change = self._latest[name]
                    if (
                        name not in self._marked
                        or change.kind != "file"
                        or change.host == self._host
                    ):
                        return
                    others = self._neighbours(change) if company is None else company
                    changes = [change, *(x for x in others if self._may_come_with(x, change))]
                    stakes = [self._own.stakes.get(x.name) for x in changes]
                if change.refusal:
                    raise self._unavailable(change, change.refusal, RefusedError)
                try:
                    wanted = [(x.name, self._own_digest(x.name, x is change)) for x in changes]
                    versions = self._versions(change, wanted, is_early, limit)
                    parts = zip(changes, versions, wanted, stakes, strict=False)
                    have_come = [
                        not version.refusal and self._receive(other, version, digest, stake)
                        for other, version, (_, digest), stake in parts
                    ]
                except OSError as error:
                    raise self._unavailable(change, str(error)) from None
                if versions[0].refusal:
                    raise self._unavailable(change, versions[0].refusal, RefusedError)
                if have_come[0]:
                    return
        raise self._unavailable(self._latest[name], "it changes whenever it is sent")

    def _neighbours(self, change: Change) -> list[Change]:
        folder = posixpath.dirname(change.name)
        self._fetches[folder] += 1
        if self._fetches[folder] <= _SINGLE_FETCHES:
            return []
        with os.scandir(requests.marks_in(self._state, str(self._path_of(folder)))) as marks:
            names = [posixpath.join(folder, mark.name) for mark in islice(marks, _BATCH)]
        suffix = Path(change.name).suffix
        return [
            self._latest[x] for x in names if x not in self._unshown and Path(x).suffix == suffix
        ]

    def _may_come_with(self, other: Change, first: Change) -> bool:
        name = other.name
        is_due = name in self._marked and self._latest[name] is other and name not in self._rivals
        is_alike = (other.kind, other.host, other.refusal) == ("file", first.host, "")
        return is_due and is_alike and other is not first and self._may_change(other)

    def _own_digest(self, name: str, may_be_large: bool = True) -> str:
        with contextlib.suppress(OSError):
            if may_be_large or self._own_copy(name).stat().st_size <= PIECE:
                return digest_of(self._own_copy(name))
        return ""

    def _versions(
        self, change: Change, wanted: Any, is_early: bool = False, limit: int | None = None
    ) -> list[Version]:
        began = time.monotonic()
        reply = self._ask_about(
            change, "describe", change.host, wanted, is_early, limit, self._host
        )
        versions = msgspec.convert(reply, list[Version])
        if (size := sum(len(version.start) for version in versions)) > _SMALL:
            self._rate = size / (time.monotonic() - began)
        return versions

    def _ask_about(self, change: Change, *request: Any) -> Any:
        try:
            return self._ask_owner(change.host, *request)
        except OSError:
            raise self._unavailable(change, f"{self._names[change.host]} is gone") from None

    def _receive(
        self, change: Change, version: Version, own_digest: str, stake: Stake | None
    ) -> bool:
        """Returns False if the file has changed on its way.

        Args:
            change: What is fetched.
            version: The owner's answer.
            own_digest: That of this host's copy before the request.
            stake: This host's before the request. What was appended to its base is kept.
        """
        name = change.name
        if version.facts is None:  # the announcement of that is on its way
            with self._lock, self._changing_disk():
                if self._latest[name] is change:
                    self._take(changed(change, kind="gone", author="unknown"))
                    self._show([name])
            return True
        is_same = version.digest == own_digest
        if not is_same and not self._may_change(change):
            raise self._unavailable(change, "it would lie outside the project, or replace a key")
        path = self._path_of(name)
        with self._temporary(path) as part:
            if not is_same and self._download(change, version, part) != version.digest:
                return False
            with self._lock:
                self._look([str(path)])
                now = self._own.stakes.get(name)
                latest = self._latest[name]
                if name not in self._marked or latest.kind != "file":
                    return True  # the script has replaced it meanwhile
                if (now and now.base) != (stake and stake.base):
                    return False
                self._install(latest, version, None if is_same else part, now)
                if not is_same or not version.size:
                    self._of_run.add(name)
                # A later change is due only after the next collective.
                if latest is change or latest.host == self._host or name in self._rivals:
                    self._unmark(name)
                else:
                    self._own.stakes.pop(name)
                    self._unshown.setdefault(name, latest.interval)
                self._look()
        if not is_same:
            text = f"received {name}, {format_size(version.size)}, from {self._names[change.host]}"
            log.note(printable(text, lines=False))
        return True

    def _install(
        self, change: Change, version: Version, part: Path | None, stake: Stake | None
    ) -> None:
        """Without a part, this host's copy has that content."""
        name = change.name
        path = self._path_of(name)
        self._board.values[UNSENT] = 1  # see `_look`
        if part is None:
            copy = self._own_copy(name)
            self._remove_stand_in(name)
            if copy != path:
                shutil.move(copy, path)
        elif change.in_place and path.is_file() and not path.is_symlink():
            is_appended = stake is not None and stake.how in ("same", "append")
            if self._keeps_older(change):
                self._set_aside(change, shutil.copy2)
            disk.overwrite(path, part, stake.base if stake and is_appended else path.stat().st_size)
        else:
            self._clear(change)
            replace(part, path)
        if version.facts and path.stat().st_size == version.size:
            os.utime(path, ns=(version.facts[1], version.facts[1]))
        self._own.disk.accept(str(path), version.size)
        self._own.note_travel(name, str(path), version.size, version.digest)

    @contextlib.contextmanager
    def _temporary(self, beside: Path) -> Iterator[Path]:
        with self._lock:
            self._board.values[UNSENT] = 1  # see `_look`
            self._make_folders(beside.parent)
        part = beside.with_name(f".thinwire-{os.getpid()}-{threading.get_native_id()}")
        try:
            yield part
        finally:
            part.unlink(missing_ok=True)

    def _download(self, change: Change, version: Version, part: Path, offset: int = 0) -> str:
        """Returns the digest of what has come, which is all from this offset on."""
        digest = hashlib.sha256(version.start)
        told = time.monotonic()
        with part.open("wb") as stream:
            done = offset + stream.write(version.start)
            while done < version.size:
                if time.monotonic() - told > _PROGRESS_EVERY:
                    told = time.monotonic()
                    sizes = f"{format_size(done)} of {format_size(version.size)}"
                    self._note(f"received {sizes} of {change.name}")
                piece = self._ask_about(change, "piece", change.host, change.name, done)
                if not (piece := piece[: version.size - done]):
                    break
                digest.update(piece)
                done += stream.write(piece)
        return digest.hexdigest()

    # Another host fetches.

    def describe(
        self, owner: int, wanted: Any, is_early: bool, limit: int | None, host: int
    ) -> list[Version]:
        """The first of these files, and as many of the others as fit into the reply. Blocks.

        Args:
            owner: The host that has them. The first host passes the request on.
            wanted: Each file's name, and the digest of the other host's copy; None for facts alone.
            is_early: See `_fetch`.
            limit: See `_fetch`.
            host: The one that asks.
        """
        versions: list[Version] = []
        room = 4 * PIECE
        for name, digest in wanted:
            version = Version(refusal=self._refusal(name))
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
                size = self._own_copy(name).stat().st_size
                if versions and size > min(room, PIECE):
                    break
                if limit is not None and size > limit:
                    version.refusal = "it has grown"
                if not version.refusal:
                    version = self._lend(name, digest, is_early and not versions)
            if version.facts and digest not in (None, version.digest):
                text = f"sending {name}, {format_size(version.size)}, to {self._names[host]}"
                tell_of_transfer(printable(text, lines=False), version.size, self._say)
            room -= len(version.start)
            versions.append(version)
        return versions

    def _lend(self, name: str, theirs: str | None, is_early: bool) -> Version:
        path = self._path_of(name)
        until = time.monotonic() + _MAX_UNREST * is_early
        while time.monotonic() < until and abs(time.time() - path.stat().st_mtime) < _AT_REST:
            time.sleep(_AT_REST / 3)
        version, stake = self._version(name, with_content=theirs is not None)
        if version.digest == theirs:
            version.start = b""
        if version.digest:
            with self._lock:
                self._look([str(path)])
                now = self._own.stakes.get(name)
                # Of what has come meanwhile, only appended bytes can be told from the lent ones.
                if now is stake or (now and now.how == "append"):
                    self._own.note_travel(name, str(path), version.size, version.digest)
        return version

    def _version(self, name: str, with_content: bool) -> tuple[Version, Stake | None]:
        """The file as it is now, with its stake. Any later change is announced again."""
        with self._lock:
            self._look([str(self._path_of(name))])
            self._marked_elsewhere.discard(name)
            self._lent.add(name)
            stake = self._own.stakes.get(name)
            is_mapped = str(self._path_of(name)) in self._own.disk.polled
            self._update_flags()
            try:
                stream = self._own_copy(name).open("rb")
            except PermissionError as error:
                return Version(refusal=str(error)), stake
            status = os.fstat(stream.fileno())
        with stream:
            facts = status.st_size, status.st_mtime_ns, status.st_ctime_ns
            if not with_content:
                return Version(facts), stake
            if is_mapped and status.st_size > disk.MAX_HASHED:
                # The next write to a clean page changes the file's time.
                with contextlib.suppress(OSError):
                    os.fsync(stream.fileno())
            # Only so many bytes, or a growing log would never arrive whole.
            return Version(facts, *_read(stream, status.st_size)), stake

    def piece(self, owner: int, name: str, offset: int) -> bytes:
        """A further piece of a file that `describe` or `stake` has let go."""
        if name in self._lent and not self._refusal(name):
            with contextlib.suppress(OSError), self._own_copy(name).open("rb") as stream:
                stream.seek(offset)
                return stream.read(PIECE)
        return b""

    def stake(self, name: str) -> Version | None:
        """This host's version of a contested file, without content; None if it has none. Blocks."""
        with self._lock:
            self._look([str(self._path_of(name))])
        if name not in self._own.stakes:
            return None
        try:
            version, stake = self._version(name, with_content=True)
            if stake and stake.how == "whole":
                stake = changed(stake, base=version.size)
            # Native code may have appended too.
            if stake and stake.how == "edit" and stake.digest and version.size >= stake.base:
                with self._own_copy(name).open("rb") as stream:
                    if _read(stream, stake.base)[0] == stake.digest:
                        stake = changed(stake, how="append")
        except OSError:  # the announcement of that is on its way
            return None
        refusal = self._refusal(name) if self._host else ""
        return Version(version.facts, version.digest, b"", version.refusal or refusal, stake)

    def merged(self, name: str, size: int, digest: str) -> None:
        """The first host has all that this host has appended to a file, up to this size."""
        with self._lock:
            self._look([str(self._path_of(name))])
            if name in self._own.stakes:
                self._own.note_travel(name, str(self._path_of(name)), size, digest)
                self._own.stakes[name].precedence = GIVEN


def _read(stream: BinaryIO, size: int) -> tuple[str, bytes]:
    """The digest of so many bytes, and their first piece."""
    start = stream.read(min(PIECE, size))
    digest = hashlib.sha256(start)
    while piece := stream.read(min(PIECE, size - stream.tell())):
        digest.update(piece)
    return digest.hexdigest(), start
