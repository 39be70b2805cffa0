"""A launcher's part in the rule: all ranks can read after a collective what one wrote before it.

Each file has an *owner*, the host that has changed it last. The same code runs on all hosts:

1. The launcher finds a change on its disk (`own_changes.py`), and *announces* it. A rank's next
   collective waits only until all hosts have heard of it.
2. The other hosts *mark* the path. After their next collective they *show* the change: they make
   the folder or the link, remove what is gone, and *fetch* a small file. A larger one gets a
   *stand-in*, which no program can read.
3. When a script uses a marked file, its launcher fetches it, and compares the digest.

Changes wait for a collective because a script for several machines may build a cache on each, and
must not find another host's half-built one.

A file that several hosts have changed is *contested*. Before it is read, the first host *settles*
it: it joins what they have appended, or finds the versions equal, or else fails the reader. Only a
host that has written all of the file may read its own.

`Folder` answers the ranks. Its base classes are its parts, and each calls only those below it:
`transfers.py`, `announcements.py` and `copies.py`. Joiners (`spoke.py`) talk only to the first host
(`hub.py`), which passes on what they have for each other.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base.printing import printable
from thinwire._base.system.opened import has_events
from thinwire.hosts._files.changes import Change, Facts, parents_of
from thinwire.hosts._files.own_changes import OwnChanges
from thinwire.hosts._files.transfers import Transfers
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._requests import (
    INTERVALS,
    LOOKS,
    WEIGHTS,
    UnavailableError,
    Use,
)
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.listener import Listener

_POLLS = 10
"""Looks for one path, after which a script is taken to wait for it in place of a collective."""

_TURN = 0.05
_SURVEY_EVERY = 1.0
_SURVEYS_SHARE = 0.01
"""Between collectives, the launcher reads the notifications at each turn. It lists the held files,
and scans the disk, once in so many seconds, and for at most this share of the time."""


class Folder(Transfers):
    """What one host knows of the common folder.

    Args:
        top: The project's folder on this host.
        host: This host's position in `names`.
        names: Those of all hosts.
        say: Prints a line.

    Attributes:
        first_runs: Says whether this host's first rank has neither ended nor failed.
    """

    def __init__(self, top: Path, host: int, names: Sequence[str], say: Callable[[str], None]):
        super().__init__(top, host, names, say)
        self.first_runs: Callable[[], bool] = lambda: True
        self._written_outside: set[str] = set()
        self._looks: Counter[str] = Counter()
        self._has_told_of_refusal = False
        self._refused: set[str] = set()

    # What differs between the first host and a joiner.

    def _roots(self) -> tuple[list[str], str]:
        """See `Setup`."""
        raise NotImplementedError

    def _follow_disk(self) -> None:
        """Take the folders as they are in which the other hosts may see a change."""
        raise NotImplementedError

    def _before_use(self, path: Path, use: Use, as_given: str) -> None:
        """Rank 0 gives evidence for the first host's own files, and a joiner asks for them."""
        raise NotImplementedError

    # The start and the end.

    def open(self, mailbox: Mailbox, ranks: range) -> dict[str, str]:
        """Begin to serve these ranks of this host. Returns their variables."""
        self._mailbox = mailbox
        self._ranks = ranks
        self._state = os.path.join(mailbox.folder, "folder")
        os.mkdir(self._state)
        Path(self._state, "board").write_bytes(bytes(8 * (INTERVALS + ranks.stop)))
        self._board = requests.Board(self._state)
        self._token = secrets.token_hex(16)
        self._listener = Listener(Address("127.0.0.1", 0), "/etc/hosts")
        roots, first_top = self._roots()
        self._own = OwnChanges(roots, self._host, self._name_of)
        if len(self._names) > 1:
            self._follow_disk()
            for job in (self._send_outbox, self._watch_disk):
                threading.Thread(target=job, name="thinwire files", daemon=True).start()
        self._listener.start(self._serve_rank)
        setup = requests.Setup(self._listener.address, self._token, self._state, roots, first_top)
        return {requests.SETUP: msgspec.json.encode(setup).decode()}

    def finish(self) -> bool:
        """This host's ranks have ended well. Returns whether the others no longer need it."""
        return True

    def drop(self, host: int) -> None:
        """Wait no longer for a joiner that is lost."""

    def shortfall(self) -> str:
        """After all ranks have ended well, why the run has failed nevertheless; mostly empty."""
        return ""

    def advice_on(self, error: str) -> str:
        """What to do if a rank's error seems to come from a stand-in; otherwise empty."""
        with self._lock:
            names = [x for x in self._stand_ins if x.rpartition("/")[2] in error]
        if not names or "can't get the current" in error:
            return ""
        name = max(names, key=lambda name: (name in error, len(name)))
        return printable(
            f"{name} hadn't come from {self._names[self._latest[name].host]} yet, and native code "
            "can't ask for it. Have each rank that reads it call open(path).close() first",
            lines=False,
        )

    def close(self, discard: bool = False) -> None:
        """The ranks have ended. Leave no stand-in, and no outdated result in a file's place.

        Args:
            discard: Whether the ranks start again, and must not find this attempt's files.
        """
        with self._lock:
            self._is_closed = True
            self._lock.notify_all()
        self._listener.close()
        with self._lock:
            self._own.held.clear()
            names = [name for name in self._unshown if name not in self._rivals]
            self._show([name for name in names if self._latest[name].trains])
            for name in list(self._stand_ins):
                with contextlib.suppress(OSError):
                    self._take_own_copy_back(name)
            for name in list(self._partial):
                self._complete(name)
            for folder in reversed(self._made_folders) if discard or self._host else ():
                with contextlib.suppress(OSError):
                    folder.rmdir()  # only if it is empty
            self._own.disk.notifications.close()
            self._board.close()

    def _serve_rank(self, sock: socket.socket, _: Address) -> None:
        sock.settimeout(None)
        if hmac.compare_digest(sock.recv(len(self._token)), self._token.encode()):
            self._listener.trust()
            methods = self.use, self.write_privately, self.outside, self.flush, self.show
            self._serve(sock, *methods, self.lend_notifications)

    def _serve(self, sock: socket.socket, *methods: Callable[..., Any]) -> None:
        with self._failing():
            requests.serve(sock, methods)

    # Around a collective.

    def lend_notifications(self, address: bytes) -> bool:
        """Send a rank the descriptor, if there is one."""
        return self._own.disk.notifications.lend(address)

    def flush(self, interval: int | None = None, is_rare: bool = False) -> None:
        """Wait until all hosts have heard of the changes so far. Blocks.

        Args:
            interval: That of the rank which is about to make a collective.
            is_rare: Whether there is time for all that notifications don't tell of.
        """
        suspects = self._survey(is_brief=True) if is_rare else []
        with self._lock:
            written = self._own.large_mappings() if is_rare else []
            self._look(suspects, interval, written, at_collective=True)
            number = self._num_queued
            self._lock.wait_for(lambda: self._num_heard >= number or self._is_closed)
        if interval is not None and self.failure():
            raise UnavailableError(self.failure())

    def show(self, interval: int, is_rare: bool) -> None:
        """A collective has ended, so put the changes from before this interval onto the disk.

        A faster host may have made later ones, and this host's script may be about to do the same.
        Until this returns, the flag keeps the host's other ranks here too. Blocks.
        """
        try:
            with self._showing:
                with self._lock, self._changing_disk():
                    self._look()
                    names = [name for name, since in self._unshown.items() if since < interval]
                    self._show([name for name in names if self._latest[name].kind != "file"])
                    names += self._put_off.difference(names) if is_rare else ()
                    files = [self._latest[x] for x in names if self._latest[x].kind == "file"]
                    for change in files:
                        self._mark(change.name)  # a contested one has no mark yet
                self._update_held(files)
                self._fetch_small(files, is_rare)
                with self._lock, self._changing_disk():
                    self._look()
                    for name in self._marked.intersection(names):
                        self._unshown.setdefault(name, interval - 1)
                    self._show([x for x in names if self._unshown.get(x, interval) < interval])
        finally:
            with self._lock:
                self._look()

    def _update_held(self, files: list[Change]) -> None:
        """No call shows when a rank reads what it holds, so that must be current now. Blocks."""
        files = [x for x in files if x.in_place or x.name in self._rivals]
        paths = {change.name: self._path_of(change.name) for change in files}
        if not any(path.is_file() for path in paths.values()):
            return
        self._list_held()
        for name, path in paths.items():
            if "read" in self._own.held.get(str(path), ()):
                try:
                    self._before_use(path, "read", "")
                    self._fetch(name)
                except UnavailableError as error:
                    self._fail(reason := f"{error}. A rank here keeps that file open or mapped")
                    raise UnavailableError(reason) from None

    def _watch_disk(self) -> None:
        """A script may wait for a file in place of a collective, or not wait for a collective."""
        survey_at = time.monotonic() + _SURVEY_EVERY
        with self._failing():
            while not self._is_closed:
                suspects = None
                if (began := time.monotonic()) > survey_at:
                    suspects = self._survey(is_brief=False)
                    spent = time.monotonic() - began
                    survey_at = began + max(_SURVEY_EVERY, spent / _SURVEYS_SHARE)
                with self._lock:
                    if suspects is not None:
                        suspects += self._own.disk.polled
                    if suspects is not None or has_events(self._own.disk.notifications.descriptor):
                        self._look(suspects or ())
                    interval = self._interval()
                    is_due = any(since < interval for since in self._unshown.values())
                if is_due:
                    with contextlib.suppress(UnavailableError):  # `failure` has it
                        self.show(interval, is_rare=False)
                time.sleep(_TURN)

    def _survey(self, is_brief: bool) -> list[str]:
        """Learn what no notification tells. Returns the paths that seem to have changed."""
        self._list_held()
        return [] if self._own.disk.is_notified else self._own.disk.scan(is_brief)

    # A script uses a path.

    def write_privately(self, path: str, use: Use, interval: int, _: str) -> None:
        """thinwire is about to write a path of its own, which doesn't travel by this way."""
        with self._lock, self._changing_disk():
            self._look([path], interval)
            if use in ("overwrite", "replace"):
                self._give_up(self._name_of(Path(path)))
            self._own.claim(path, use, interval, "thinwire")

    def outside(self, path: str) -> None:
        """A joiner's rank has written to a path that no other host sees."""
        with self._lock:
            self._written_outside.add(path)

    def use(self, text: str, use: Use, interval: int, as_given: str) -> Facts | None:
        """Bring a path up to date, as far as this use needs, and take a write as a claim. Blocks.

        Returns:
            The facts of a file that is only looked at, and stays with its owner.
        """
        path = Path(text)
        self._before_use(path, use, as_given)
        if use not in requests.OF_LINK_ITSELF and use != "command":
            real = Path(os.path.realpath(path))  # a link may just have come
            path = real if real.is_relative_to(self.top) else path
        facts = self._bring(path, use, interval)
        if use not in LOOKS:
            with self._lock:
                author = "command" if use == "command" else "script"
                self._own.claim(str(path), use, interval, author)
                self._look()
        return facts

    def _bring(self, path: Path, use: Use, interval: int) -> Facts | None:
        name = self._name_of(path)
        is_of_tree = use == "move" or (use == "command" and name != ".")
        with self._lock, self._changing_disk():
            self._look([str(path)], interval)
            if use in ("stat", "read", "append", "edit", "command"):
                self._vouch_for(path)
            is_early = name in self._unshown
            is_hidden = self._show_early(name, use, interval)
            if use in ("overwrite", "append") and self._host:
                with contextlib.suppress(OSError):  # only rank 0 may have made that folder
                    self._make_folders(path.parent)
            change = self._latest[name] if name in self._marked else None
            is_emptied = use == "edit" and self._own.is_rewriting(name)
            if is_emptied or use in ("overwrite", "replace", "remove"):
                is_there = name in self._stand_ins
                self._give_up(name)
                if is_there and use == "remove":
                    path.touch()
                    self._own.disk.accept(str(path))
                return None
            for other in (name, *(self._children.get(name, ()) if use == "list" else ())):
                is_kept = other in self._marked and other not in self._unshown
                if is_kept and (removal := self._latest[other]).kind == "gone" and use != "make":
                    raise self._unavailable(removal, "it was removed there, maybe by its user")
            inner = [x for x in self._known_below(name) if x in self._marked] if is_of_tree else []
        for other in inner:
            try:
                self._fetch(other)
            except UnavailableError:
                if use == "move":  # another program fails by itself, if it reads that file at all
                    raise
        if change is None or change.kind != "file" or is_hidden or use in ("list", "make"):
            return None
        if use in ("read", "edit", "move"):
            self._fetch(name, is_early)
        elif use in ("append", "command"):
            is_late = name not in self._rivals and change.interval < interval
            with contextlib.suppress(UnavailableError):
                if is_late or use == "command":
                    self._fetch(name, is_early)
            if use == "append":  # if it is still marked, the first host will join the two
                with self._lock, self._changing_disk():
                    self._take_own_copy_back(name)
        else:
            return self._look_at(change, use, is_early)
        return None

    def _show_early(self, name: str, use: Use, interval: int) -> bool:
        """Show what a use needs before any collective has. Returns whether the path's own change
        must wait, since the script may be about to do here what another host has just done there,
        as when the first rank of each host removes an old checkpoint."""
        is_early = name in self._unshown
        self._looks[name] += is_early
        is_waiting = self._looks[name] >= _POLLS
        is_look = use in ("probe", "stat", "list", "make", "remove") and not is_waiting
        if is_look and not self._mailbox.started.exists():
            return is_early and name not in self._stand_ins
        change = self._latest.get(name)
        is_hidden = False
        if is_early and change and name not in self._stand_ins:
            if change.kind == "gone":
                is_hidden = change.interval >= interval and not is_waiting
            elif name in self._rivals and name not in self._marked:
                is_hidden = self._unshown[name] >= interval
            else:
                is_hidden = use in ("overwrite", "replace", "make")
        inner = self._children.get(name, ()) if use == "list" else ()
        inner = self._known_below(name) if use in ("move", "command") and name != "." else inner
        names = self._unshown.keys() & {*parents_of(name), *inner, *[name] * (not is_hidden)}
        # A file that is here gets its content when it is read, and a rank may hold it.
        new = {
            x for x in names if self._latest[x].kind == "file" and not self._path_of(x).is_file()
        }
        self._show([x for x in names if x in new or self._latest[x].kind != "file"])
        for other in new:  # it may be small
            self._unshown[other] = self._latest[other].interval
        if name in names and name in self._rivals:
            self._mark(name)
        return is_hidden

    def _look_at(self, change: Change, use: Use, is_early: bool) -> Facts | None:
        name = change.name
        if change.refusal and not self._has_told_of_refusal:
            self._has_told_of_refusal = True
            self._note(str(self._unavailable(change, change.refusal)))
        with contextlib.suppress(UnavailableError):  # the script hears of that if it opens the file
            # Libraries look whether a file is there, and then open it in native code.
            if use == "stat" and not WEIGHTS.search(name) and name not in self._refused:
                self._refused.add(name)  # each further look would take a round trip
                self._fetch(name, is_early)
                self._refused.discard(name)
                return None
            if name not in self._rivals:
                change.facts = change.facts or self._versions(change, [(name, None)])[0].facts
        if name in self._stand_ins:
            return change.facts or (change.size, time.time_ns(), time.time_ns())
        return None if name in self._rivals else change.facts
