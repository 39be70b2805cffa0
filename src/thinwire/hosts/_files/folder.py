"""A launcher's part in the rule: all ranks can read after a collective what one wrote before it.

Each file has an *owner*, the host that has changed it last. The same code runs on all hosts:

1. A rank tells its launcher of a change (`run/_unedited/_one_folder.py`), which *announces* it at
   once. The rank's next collective waits only until all hosts have heard of it.
2. The other hosts *mark* the path. After their next collective they *show* the change: they make
   the folder or the link, remove what is gone, or put an empty *placeholder* in the file's place.
3. When a script uses a marked file, its launcher *fetches* it, and compares the digest.

A mark stays until the file is fetched. So a log that no other host reads is announced only once.
Changes wait for a collective because a script for several machines may build a cache on each, and
must not find another host's half-built one. If two hosts write one file between the same two
collectives, it is *contested*, and each keeps its own.

Joiners talk only to the first host, which passes on what they have for each other; see `hub.py`.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import hmac
import os
import posixpath
import secrets
import shutil
import socket
import stat
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Literal

import msgspec

from thinwire._base import log
from thinwire._base.printing import printable
from thinwire._base.system.files import replace
from thinwire._base.system.sockets import hang_up
from thinwire.hosts._files.leftovers import ESCAPES, digest_of
from thinwire.hosts._files.sending import tell_of_transfer
from thinwire.run._unedited import _requests as requests
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited._requests import UNSENT, UNSHOWN, WEIGHTS, UnavailableError, Use
from thinwire.units import format_size
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.listener import Listener

PIECE = 1 << 20
"""Bytes in one reply. Announcements take the same connection, and wait behind it."""

_SINGLE_FETCHES = 8
_BATCH = 512
"""After so many fetches in a folder, each brings so many small neighbours, as for samples."""

_POLLS = 10
"""Looks for one path, after which a script is taken to wait for it in place of a collective."""

_AT_REST = 0.3
_MAX_UNREST = 30.0
"""Seconds. A file that is read without a collective goes once it has rested, or else as it is."""

_ATTEMPTS = 3
_PROGRESS_EVERY = 10.0

Facts = tuple[int, int, int]
"""A file's size, and its times of modification and change in nanoseconds."""


class Change(msgspec.Struct, array_like=True):
    """What a path has become.

    Attributes:
        name: The path relative to a joiner's folder, with "/".
        host: The owner.
        interval: The number of collectives before the change; -1 for a file from before the run.
        trains: Whether the training had begun.
        target: Where a link leads.
        refusal: Why the owner doesn't send the file.
        facts: Those of the owner's file, once they are known.
        contests: Whether it was appended to without the lines of the former owner.
    """

    name: str
    kind: Literal["file", "folder", "link", "gone"]
    host: int
    interval: int
    trains: bool = False
    target: str = ""
    refusal: str = ""
    facts: Facts | None = None
    contests: bool = False


class Version(msgspec.Struct, array_like=True):
    """The owner's answer about a file. Without facts, it is gone.

    Attributes:
        digest: The SHA-256 of as many bytes as the facts say; empty if it wasn't asked for.
        start: The first piece, unless the one who asks has that content.
    """

    facts: Facts | None = None
    digest: str = ""
    start: bytes = b""
    refusal: str = ""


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


class Folder:
    """What one host knows of the common folder. `hub.py` has the first host's and a joiner's.

    Args:
        top: The project's folder on this host.
        host: This host's position in `names`.
        names: Those of all hosts.
        say: Prints a line.

    Attributes:
        first_runs: Says whether this host's first rank has neither ended nor failed.
    """

    def __init__(self, top: Path, host: int, names: Sequence[str], say: Callable[[str], None]):
        self.top = Path(os.path.realpath(top))
        self.first_runs: Callable[[], bool] = lambda: True
        self._host = host
        self._names = names
        self._say = say
        self._failure: tuple[float, str] | None = None
        self._is_closed = False
        # This guards all below, and is never held while another host is asked.
        self._lock = threading.Condition()
        self._latest: dict[str, Change] = {}
        self._children: defaultdict[str, set[str]] = defaultdict(set)
        self._outbox: list[Change] = []
        self._num_queued = 0
        self._num_heard = 0
        self._places_in_queue: dict[str, int] = {}
        self._marked_elsewhere: set[str] = set()
        self._open: set[str] = set()
        self._written_outside: set[str] = set()
        self._lent: dict[str, tuple[int, ...]] = {}
        self._contested: dict[str, Change] = {}
        self._contesting: set[str] = set()
        self._marked: set[str] = set()
        self._unshown: set[str] = set()
        self._placeholders: set[str] = set()
        self._made_folders: list[Path] = []
        self._of_run: set[str] = set()
        self._old_copies: dict[str, tuple[Path, bool]] = {}
        self._began = time.strftime("%Y%m%d-%H%M%S")
        self._looks: Counter[str] = Counter()
        self._fetches: Counter[str] = Counter()
        self._fetching = threading.Lock()

    # What differs between the first host and a joiner.

    def _roots(self) -> tuple[list[str], str]:
        """See `Setup`."""
        raise NotImplementedError

    def _name_of(self, path: Path) -> str:
        return path.relative_to(self.top).as_posix()

    def _path_of(self, name: str) -> Path:
        return self.top / name

    def _announce(self, changes: list[Change]) -> list[str]:
        """Tell all other hosts. Returns the names that they contest. Blocks."""
        raise NotImplementedError

    def _ask_owner(self, host: int, *request: Any) -> Any:
        raise NotImplementedError

    def _refusal(self, name: str) -> str:
        """Why this host doesn't send a file; empty if it does."""
        raise NotImplementedError

    def _may_change(self, change: Change) -> bool:
        """Whether another host's change may touch this disk."""
        # A link that leads outside is the user's own way to provide data, or room.
        path = self._path_of(change.name)
        is_users = path.is_symlink() and change.name not in self._of_run
        return not is_users or Path(os.path.realpath(path)).is_relative_to(self.top)

    def _keeps_older(self, change: Change) -> bool:
        """Whether a file from before the run is set aside for this change, and not deleted."""
        raise NotImplementedError

    def _before_use(self, path: Path, use: Use, interval: int, as_given: str) -> None:
        """The files from before the run: rank 0 gives evidence, and a joiner asks for them."""
        raise NotImplementedError

    # The start and the end.

    def open(self, mailbox: Mailbox, num_ranks: int) -> dict[str, str]:
        """Begin to serve this host's ranks. Returns their variables."""
        self._mailbox = mailbox
        self._state = os.path.join(mailbox.folder, "folder")
        os.mkdir(self._state)
        Path(self._state, "board").write_bytes(bytes(8 * (requests.INTERVALS + num_ranks)))
        self._board = requests.Board(self._state)
        self._token = secrets.token_hex(16)
        self._listener = Listener(Address("127.0.0.1", 0), "/etc/hosts")
        self._listener.start(self._serve_rank)
        threading.Thread(target=self._send_outbox, name="thinwire files", daemon=True).start()
        setup = requests.Setup(self._listener.address, self._token, self._state, *self._roots())
        return {requests.SETUP: msgspec.json.encode(setup).decode()}

    def finish(self) -> bool:
        """This host's ranks have ended well. Returns whether the others no longer need it."""
        return True

    def drop(self, host: int) -> None:
        """Wait no longer for a joiner that is lost."""

    def close(self, discard: bool = False) -> None:
        """The ranks have ended. Leave no placeholder, and no outdated result in a file's place.

        Args:
            discard: Whether the ranks start again, and must not find this attempt's files.
        """
        with self._lock:
            self._is_closed = True
            self._lock.notify_all()
        self._listener.close()
        with self._lock:
            self._show([name for name in self._unshown if self._latest[name].trains])
            for name in self._placeholders:
                with contextlib.suppress(OSError):
                    if not self._path_of(name).stat().st_size:  # or thinwire has sent it itself
                        self._path_of(name).unlink()
            for folder in reversed(self._made_folders) if discard or self._host else ():
                with contextlib.suppress(OSError):
                    folder.rmdir()  # only if it is empty
            self._board.close()

    def failure(self) -> str:
        """Why the rule no longer holds on this host, and so the run must end; empty if it holds."""
        is_due = self._failure is not None and time.monotonic() >= self._failure[0]
        return self._failure[1] if self._failure and is_due else ""

    def _fail(self, reason: str, after: float = 0.0) -> None:
        self._failure = self._failure or (time.monotonic() + after, reason)

    def _serve_rank(self, sock: socket.socket, _: Address) -> None:
        sock.settimeout(None)
        if hmac.compare_digest(sock.recv(len(self._token)), self._token.encode()):
            self._listener.trust()
            self._serve(
                sock, self.changed, self.closed, self.outside, self.flush, self.show, self.use
            )

    def _serve(self, sock: socket.socket, *methods: Callable[..., Any]) -> None:
        try:
            requests.serve(sock, methods)
        except Exception as error:
            log.failed("sharing the folder", error)
            self._fail(f"{self._names[self._host]} can't share its folder: {error!r}")

    # This host's changes.

    def changed(
        self, path: str, interval: int, is_tree: bool, appends: bool, is_open: bool
    ) -> None:
        """A rank has made, written or removed a path, or with `is_tree` has moved it."""
        top = self._name_of(Path(path))
        trains = self._mailbox.started.exists()
        with self._lock:
            for name in self._on_disk(top) if is_tree else [top]:
                change = self._as_it_is(name, interval, trains)
                change.contests = name in self._contesting
                self._contesting.discard(name)
                former = self._latest.get(name)
                is_known = name in self._marked_elsewhere and former and former.trains == trains
                is_known = is_known and former and former.refusal == change.refusal
                if change.kind == "gone":
                    for inner in self._known_below(name):
                        self._own(Change(inner, "gone", self._host, interval, trains))
                self._own(change)
                if is_open:
                    self._open.add(name)
                if change.kind == "file" and (is_known or (appends and name in self._contested)):
                    continue
                if change.kind == "file" and name not in self._contested:
                    self._marked_elsewhere.add(name)
                self._outbox.append(change)
                self._num_queued += 1
                self._places_in_queue[name] = self._num_queued
                self._board.values[UNSENT] = 1
                self._lock.notify_all()

    def closed(self, path: str) -> None:
        """A rank has closed a file without another change."""
        with self._lock:
            self._open.discard(self._name_of(Path(path)))

    def outside(self, path: str) -> None:
        """A joiner's rank has written to a path that no other host sees."""
        with self._lock:
            self._written_outside.add(path)

    def flush(self) -> None:
        """Wait until all hosts have heard of the changes so far."""
        with self._lock:
            number = self._num_queued
            self._lock.wait_for(lambda: self._num_heard >= number or self._is_closed)

    def _as_it_is(self, name: str, interval: int, trains: bool) -> Change:
        path = self._path_of(name)
        change = Change(name, "gone", self._host, interval, trains)
        with contextlib.suppress(OSError):
            mode = path.lstat().st_mode
            if stat.S_ISLNK(mode):
                change.kind = "link"
                target = os.readlink(path)
                real = Path(os.path.realpath(path))
                if os.path.isabs(target) and real.is_relative_to(self.top):
                    target = os.path.relpath(real, path.parent)  # each host has its own path
                change.target = target.replace(os.sep, "/")
            elif stat.S_ISDIR(mode) or stat.S_ISREG(mode):
                change.kind = "folder" if stat.S_ISDIR(mode) else "file"
        return change

    def _own(self, change: Change) -> None:
        name = change.name
        self._record(change)
        self._unmark(name)
        self._open.discard(name)
        self._of_run.add(name)
        if change.kind != "file":
            self._marked_elsewhere.discard(name)

    def _send_outbox(self) -> None:
        while True:
            with self._lock:
                self._lock.wait_for(lambda: self._outbox or self._is_closed)
                if self._is_closed:
                    return
                changes, self._outbox = self._outbox, []
            contested = self._announce(changes)
            by_name = {change.name: change for change in changes}
            with self._lock:
                for name in contested:
                    self._contest(by_name[name])
                self._num_heard += len(changes)
                self._board.values[UNSENT] = bool(self._outbox)
                self._lock.notify_all()

    # The other hosts' changes.

    def hear(self, changes: Any) -> list[str]:
        """Mark what another host has changed. Returns the names that this host contests."""
        contested = []
        with self._lock, self._changing_disk():
            for change in msgspec.convert(changes, list[Change]):
                name = change.name
                if self._is_closed or not is_plain_name(name):
                    continue
                if change.kind == "gone":
                    for inner in {*self._known_below(name), *self._on_disk(name)} - {name}:
                        self._take(msgspec.structs.replace(change, name=inner))
                if not self._take(change) and change.kind == "file":
                    self._contest(change)
                    contested.append(name)
        return contested

    def _take(self, change: Change) -> bool:
        """Returns False if this host has written the path at the same time."""
        name = change.name
        self._marked_elsewhere.discard(name)
        own = self._latest.get(name)
        if own is not None and own.host == self._host and own.kind != "gone":
            is_written = name in self._open and change.kind == "file"
            have_crossed = self._places_in_queue.get(name, 0) > self._num_heard
            if own.interval == change.interval or is_written or have_crossed or change.contests:
                return False
        is_allowed = self._may_change(change)
        if not is_allowed and change.kind != "file":
            return True
        self._record(change)
        self._open.discard(name)
        self._marked.add(name)
        mark = Path(requests.mark_of(self._state, str(self._path_of(name))))
        mark.parent.mkdir(exist_ok=True)
        with _unless_disk_is_full():
            mark.touch()
        if is_allowed and not change.refusal:
            self._unshown.add(name)
            self._board.values[UNSHOWN] = 1
        return True

    def _contest(self, change: Change) -> None:
        self._marked_elsewhere.discard(change.name)
        if change.host != self._host or change.name not in self._contested:
            self._contested[change.name] = change

    def _unmark(self, name: str) -> None:
        if name in self._marked:
            self._marked.remove(name)
            Path(requests.mark_of(self._state, str(self._path_of(name)))).unlink(missing_ok=True)
        self._unshown.discard(name)
        self._placeholders.discard(name)
        self._drop_old_copy(name)

    def _drop_old_copy(self, name: str) -> None:
        path, is_kept = self._old_copies.pop(name, (None, True))
        if path is not None:
            with contextlib.suppress(OSError):
                if not is_kept:
                    path.unlink(missing_ok=True)
                os.removedirs(path.parent)  # only those that are empty

    def show(self, interval: int) -> None:
        """A collective has ended, so put the changes from before this interval onto the disk.

        A faster host may have made later ones, and this host's script may be about to do the same.
        """
        with self._lock, self._changing_disk():
            self._show([x for x in self._unshown if self._latest[x].interval < interval])

    def _show(self, names: Iterable[str]) -> None:
        changes = [self._latest[name] for name in sorted(self._unshown.intersection(names))]
        # A folder is removed after its content, and a path is freed before it is used again.
        gone = [change for change in reversed(changes) if change.kind == "gone"]
        for change in [*gone, *(change for change in changes if change.kind != "gone")]:
            self._unshown.discard(change.name)
            with _unless_disk_is_full():
                if self._may_change(change):
                    self._put(change)
            if change.kind != "file":
                self._unmark(change.name)
        self._board.values[UNSHOWN] = bool(self._unshown)

    def _put(self, change: Change) -> None:
        name = change.name
        path = self._path_of(name)
        is_folder = path.is_dir() and not path.is_symlink()
        if is_folder and change.kind != "folder":
            with contextlib.suppress(OSError):
                for state in path.glob("thinwire_*.pt"):  # a rank's part of a removed checkpoint
                    state.unlink()
                path.rmdir()  # only if it is empty
        elif os.path.lexists(path) and not is_folder:
            # An older copy makes way, since native code would read it. Data that each host has
            # prepared before the training are mostly equal, so they stay until they are compared.
            stays = change.kind == "file" and not change.trains and not path.is_symlink()
            if not (stays or (change.kind == "file" and name in self._placeholders)):
                self._make_way(change)
        if change.kind == "gone" or os.path.lexists(path):
            return
        self._make_folders(path if change.kind == "folder" else path.parent)
        if change.kind == "link":
            with contextlib.suppress(PermissionError):  # Windows lets few users make one
                os.symlink(change.target, path)
                self._of_run.add(name)
        elif change.kind == "file":
            path.touch()
            self._placeholders.add(name)

    def _make_way(self, change: Change) -> None:
        name = change.name
        path = self._path_of(name)
        is_kept = name not in self._of_run and self._keeps_older(change)
        if name in self._placeholders or path.is_symlink():
            path.unlink()
            return
        aside = self._aside(is_kept) / name
        aside.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(path, aside)
        self._old_copies[name] = aside, is_kept
        if is_kept:
            other = self._names[change.host]
            self._note(f"{other} has changed {name}, so this machine's moved to {aside}")

    def _aside(self, is_kept: bool) -> Path:
        return self.top / requests.SET_ASIDE / f"{'' if is_kept else 'outdated-'}{self._began}"

    def _make_folders(self, folder: Path) -> None:
        missing = [path for path in (*reversed(folder.parents), folder) if not path.exists()]
        folder.mkdir(parents=True, exist_ok=True)
        self._made_folders += missing

    @contextlib.contextmanager
    def _changing_disk(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            reason = f"{self._names[self._host]} can't follow the other hosts' files: {error}"
            self._fail(reason)
            raise UnavailableError(reason) from None

    # A script uses a path.

    def use(self, text: str, use: Use, interval: int, as_given: str) -> Facts | None:
        """Bring a path up to date, as far as this use needs. Blocks.

        Returns:
            The facts of a file that is only looked at, and stays with its owner.
        """
        path = Path(text)
        self._before_use(path, use, interval, as_given)
        if use not in ("probe", "move") and (real := Path(os.path.realpath(path))) != path:
            path = real if real.is_relative_to(self.top) else path  # a link has just come
        name = self._name_of(path)
        with self._lock, self._changing_disk():
            is_early = name in self._unshown
            self._looks[name] += is_early
            is_look = use in ("probe", "stat", "list") and self._looks[name] < _POLLS
            if not is_look or self._mailbox.started.exists():
                inner = self._known_below(name) if use == "move" else self._children.get(name, ())
                own = [] if self._is_own_turn(name, use, interval) else [name]
                self._show([*own, *_parents(name), *(inner if use in ("list", "move") else ())])
            if use in ("overwrite", "append") and self._host:
                with contextlib.suppress(OSError):  # only rank 0 may have made that folder
                    self._make_folders(path.parent)
            change = self._latest.get(name) if name in self._marked else None
            if change and use == "append" and (change.interval >= interval or change.refusal):
                self._contesting.add(name)
            is_own = name in self._contested or name in self._contesting
            if change and (use == "overwrite" or (use == "append" and is_own)):
                if use == "append" and self._own_copy(name) != path:
                    shutil.move(self._own_copy(name), path)
                self._unmark(name)
                return None
            moved = (
                [x for x in self._known_below(name) if x in self._marked] if use == "move" else []
            )
            is_hidden = name in self._unshown
        for inner in moved:
            self._fetch(inner)
        if change is None or change.kind != "file" or is_hidden or use == "list":
            return None
        if use not in ("probe", "stat"):
            self._fetch(name, is_early)
            return None
        if change.refusal and not self._looks[change.refusal]:
            self._looks[change.refusal] += 1
            self._note(str(self._unavailable(change, change.refusal)))
        with contextlib.suppress(UnavailableError):  # the script hears of that if it opens the file
            # Libraries look whether a file is there, and then open it in native code.
            if use == "stat" and not WEIGHTS.search(name):
                self._fetch(name, is_early)
                return None
            change.facts = change.facts or self._versions(change, [(name, None)])[0].facts
        return change.facts

    def _is_own_turn(self, name: str, use: Use, interval: int) -> bool:
        """Whether the script may be about to do here what another host has just done there, as
        when the first rank of each host removes an old checkpoint."""
        if name not in self._unshown or name in self._placeholders:
            return False
        if (change := self._latest[name]).kind != "gone":
            return use == "overwrite"
        return change.interval >= interval and self._looks[name] < _POLLS

    def _fetch(self, name: str, is_early: bool = False) -> None:
        """Give a marked file its owner's content. Blocks."""
        for _ in range(_ATTEMPTS):
            with self._fetching:
                with self._lock:
                    change = self._latest[name]
                    if name not in self._marked or change.kind != "file":
                        return
                    changes = [change, *self._neighbours(change)]
                if change.refusal:
                    raise self._unavailable(change, change.refusal)
                try:
                    wanted = [(x.name, self._own_digest(x.name, x is change)) for x in changes]
                    versions = self._versions(change, wanted, is_early)
                    if versions[0].refusal:
                        raise self._unavailable(change, versions[0].refusal)
                    for other, (_, digest), version in zip(changes, wanted, versions, strict=False):
                        if not version.refusal:
                            self._receive(other, version, digest)
                except OSError as error:
                    raise self._unavailable(change, str(error)) from None
        with self._lock:
            if name in self._marked:
                raise self._unavailable(self._latest[name], "it changes whenever it is sent")

    def _neighbours(self, change: Change) -> list[Change]:
        folder = posixpath.dirname(change.name)
        self._fetches[folder] += 1
        if self._fetches[folder] <= _SINGLE_FETCHES:
            return []
        with os.scandir(requests.marks_in(self._state, str(self._path_of(folder)))) as marks:
            names = [posixpath.join(folder, mark.name) for mark in islice(marks, _BATCH)]
        others = [self._latest[name] for name in names if name != change.name]
        alike = ("file", change.host, Path(change.name).suffix, "")
        return [
            x
            for x in others
            if (x.kind, x.host, Path(x.name).suffix, x.refusal) == alike
            and x.name not in self._unshown
            and self._may_change(x)
        ]

    def _own_copy(self, name: str) -> Path:
        is_aside = name in self._placeholders and name in self._old_copies
        return self._old_copies[name][0] if is_aside else self._path_of(name)

    def _own_digest(self, name: str, may_be_large: bool = True) -> str:
        with contextlib.suppress(OSError):
            if may_be_large or self._own_copy(name).stat().st_size <= PIECE:
                return digest_of(self._own_copy(name))
        return ""

    def _versions(self, change: Change, wanted: Any, is_early: bool = False) -> list[Version]:
        reply = self._ask_about(change, "describe", wanted, is_early, self._host)
        return msgspec.convert(reply, list[Version])

    def _ask_about(self, change: Change, *request: Any) -> Any:
        try:
            return self._ask_owner(change.host, *request)
        except OSError:
            raise self._unavailable(change, f"{self._names[change.host]} is gone") from None

    def _unavailable(self, change: Change, reason: str) -> UnavailableError:
        owner, own = self._names[change.host], self._names[self._host]
        text = f"{own} can't get the current {change.name} from {owner}: {reason}"
        return UnavailableError(printable(text, lines=False))

    def _receive(self, change: Change, version: Version, own_digest: str) -> None:
        """Leaves the mark if the file has changed meanwhile."""
        name = change.name
        path = self._path_of(name)
        if version.facts is None:  # the announcement of that is on its way
            with self._lock:
                if self._latest[name] is change:
                    self._take(msgspec.structs.replace(change, kind="gone"))
                    self._show([name])
            return
        size, modified, _ = version.facts
        is_same = version.digest == own_digest
        if not is_same and not self._may_change(change):
            raise self._unavailable(change, "it would lie outside the project, or replace a key")
        source = self._own_copy(name) if is_same else path.with_name(f".thinwire-{os.getpid()}")
        try:
            if not is_same and self._download(change, version, source) != version.digest:
                return
            with self._lock:
                if self._latest[name] is not change or name not in self._marked:
                    return
                if source != path:
                    if not is_same and path.is_file():
                        self._make_way(change)
                    (shutil.move if is_same else replace)(source, path)
                    os.utime(path, ns=(modified, modified))
                if not is_same or not size:
                    self._of_run.add(name)
                self._unmark(name)
        finally:
            if not is_same:
                source.unlink(missing_ok=True)
        if not is_same:
            text = f"received {name}, {format_size(size)}, from {self._names[change.host]}"
            log.note(printable(text, lines=False))

    def _download(self, change: Change, version: Version, part: Path) -> str:
        """Returns the digest of what has come."""
        size = version.facts[0] if version.facts else 0
        digest = hashlib.sha256()
        told = time.monotonic()
        part.parent.mkdir(parents=True, exist_ok=True)
        with part.open("wb") as stream:
            piece = version.start
            while piece:
                digest.update(piece)
                stream.write(piece)
                if (done := stream.tell()) >= size:
                    break
                if time.monotonic() - told > _PROGRESS_EVERY:
                    told = time.monotonic()
                    self._note(
                        f"received {format_size(done)} of {format_size(size)} of {change.name}"
                    )
                piece = self._ask_about(change, "piece", change.name, done)[: size - done]
        return digest.hexdigest()

    # Another host fetches.

    def describe(self, wanted: Any, is_early: bool, host: int) -> list[Version]:
        """The first of these files, and as many of the others as fit into the reply. Blocks.

        Args:
            wanted: Each file's name, and the digest of the other host's copy; None for facts alone.
            is_early: Whether no collective has followed the change, so it may be under way.
            host: The one that asks.
        """
        versions: list[Version] = []
        room = 4 * PIECE
        for name, digest in wanted:
            version = Version(refusal=self._refusal(name))
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
                if versions and self._path_of(name).stat().st_size > min(room, PIECE):
                    break
                if not version.refusal:
                    version = self._version(name, digest, is_early and not versions)
            if version.facts and digest not in (None, version.digest):
                text = f"sending {name}, {format_size(version.facts[0])}, to {self._names[host]}"
                tell_of_transfer(printable(text, lines=False), version.facts[0], self._say)
            room -= len(version.start)
            versions.append(version)
        return versions

    def _version(self, name: str, theirs: str | None, is_early: bool) -> Version:
        path = self._path_of(name)
        until = time.monotonic() + _MAX_UNREST * is_early
        while time.monotonic() < until and abs(time.time() - path.stat().st_mtime) < _AT_REST:
            time.sleep(_AT_REST / 3)
        with self._lock:  # first, so that any later change is announced again
            self._marked_elsewhere.discard(name)
            self._lent[name] = requests.signature(path)
        try:
            stream = path.open("rb")
        except PermissionError as error:
            return Version(refusal=str(error))
        with stream:
            status = os.fstat(stream.fileno())
            facts = status.st_size, status.st_mtime_ns, status.st_ctime_ns
            if theirs is None:
                return Version(facts)
            # Only so many bytes, or a growing log would never arrive whole.
            start = stream.read(min(PIECE, status.st_size))
            digest = hashlib.sha256(start)
            while piece := stream.read(min(PIECE, status.st_size - stream.tell())):
                digest.update(piece)
        return Version(facts, digest.hexdigest(), b"" if digest.hexdigest() == theirs else start)

    def piece(self, name: str, offset: int) -> bytes:
        """A further piece of a file that `describe` has let go."""
        if name in self._lent:
            with contextlib.suppress(OSError), self._path_of(name).open("rb") as stream:
                stream.seek(offset)
                return stream.read(PIECE)
        return b""

    # Names.

    def _record(self, change: Change) -> None:
        self._latest[change.name] = change
        name = change.name
        for parent in _parents(name):
            self._children[parent].add(name)
            name = parent

    def _known_below(self, name: str) -> list[str]:
        """The names that have changed in this run, below a folder."""
        children = self._children.get(name, ())
        deeper = [inner for child in children for inner in self._known_below(child)]
        return [*(child for child in children if child in self._latest), *deeper]

    def _on_disk(self, name: str) -> list[str]:
        """This name, and those below it if it is a folder."""
        names = [name]
        path = self._path_of(name)
        for folder, folders, files in () if path.is_symlink() else os.walk(path):
            start = posixpath.normpath(f"{name}/{Path(folder).relative_to(path).as_posix()}")
            names += filter(is_plain_name, (f"{start}/{entry}" for entry in [*folders, *files]))
        return names

    def _note(self, text: str) -> None:
        self._say(printable(text, lines=False))
        log.said(text)


def is_plain_name(name: str) -> bool:
    """Whether another host's name is that of a path which may travel, in its only spelling."""
    is_normal = posixpath.normpath(name) == name != "."
    return is_normal and not ESCAPES.search(name) and not requests.OF_ONE_HOST.search(name)


@contextlib.contextmanager
def _unless_disk_is_full() -> Iterator[None]:
    """Windows takes no name with a colon, and moves no open file. Only a script that uses such a
    path need fail."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise
        log.tolerated("following another host's file", error)


def _parents(name: str) -> list[str]:
    """From the innermost to the project's folder, which is "."."""
    return [parent.as_posix() for parent in Path(name).parents]
