"""The two ends of the common folder (`folder.py`): the first host's, and a joiner's.

The first host passes each joiner's changes on to the others, and decides what may leave or change
its disk (`on_demand.py`). A joiner may be ahead of rank 0, and ask for a file before there is any
evidence. So the first host *holds* that request, until rank 0 uses the file too or itself waits.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import posixpath
import shutil
import socket
import threading
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base import log
from thinwire._base.secrets import is_key_file
from thinwire._base.system.sockets import hang_up
from thinwire.errors import RendezvousError
from thinwire.hosts._files.folder import Change, Folder, Peer, is_plain_name
from thinwire.hosts._files.listing import some
from thinwire.hosts._files.on_demand import Offers
from thinwire.hosts._files.selection import is_data
from thinwire.run._unedited import _requests as requests
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited._requests import HELD, UnavailableError, Use

_HOLD = 600.0
_HOLD_IN_TRAINING = 60.0
"""Seconds. Rank 0 may load a model for minutes, and under local steps it may never wait."""

_MAX_HOLDS = 3
_MAX_IN_VAIN = 16
"""Requests for one folder that bring nothing. A script may look for a file of each sample."""

_MAX_LINKS = 40

_GRACE = 5.0
"""Seconds in which the launchers learn the true reason if a connection ends with the run."""


class FirstHostsFolder(Folder):
    """The first host's end.

    Args:
        offers: Decides what may travel.
        names: Those of all hosts.
        say: Prints a line.
    """

    def __init__(self, offers: Offers, names: Sequence[str], say: Callable[[str], None]):
        super().__init__(offers.selection.top, 0, names, say)
        self._offers = offers
        self._peers = {host: Peer() for host in range(1, len(names))}
        self._folders = dict.fromkeys(self._peers, "its folder")
        self._forwarding = ThreadPoolExecutor(len(names))
        self._is_open = threading.Event()
        self._offered: set[str] = set()
        self._in_vain: Counter[Path] = Counter()
        self._unfetched: set[str] = set()
        self._outside: dict[int, list[str]] = {}

    def open(self, mailbox: Mailbox, num_ranks: int) -> dict[str, str]:
        """See `Folder`."""
        variables = super().open(mailbox, num_ranks)
        Path(self._state, requests.SENT).write_bytes(msgspec.json.encode(self._offers.unchanged))
        mailbox.advice.write(self._offers.advice())
        self._is_open.set()
        return variables

    def close(self, discard: bool = False) -> None:
        """Also name the results that this host lacks."""
        if self._is_closed:
            return
        for peer in self._peers.values():
            peer.close()
        if not self._is_open.is_set():
            self._is_closed = True
            self._is_open.set()
            return
        super().close(discard)
        self._forwarding.shutdown(wait=False)
        if not discard:
            self._name_what_stays()
            return
        for name, (aside, _) in list(self._old_copies.items()):
            with contextlib.suppress(OSError):
                shutil.move(aside, self._path_of(name))
                self._drop_old_copy(name)

    def drop(self, host: int) -> None:
        """Wait no longer for a joiner that is lost or done."""
        self._peers[host].close()

    def serve(self, sock: socket.socket) -> None:
        """Take one of a joiner's two connections, until it ends. Blocks."""
        host, answers = requests.receive(sock)
        self._is_open.wait()
        if (peer := self._peers.get(host)) is None or peer.closed.is_set():
            return
        if answers:
            peer.connect(sock)
            peer.closed.wait()
            return
        methods = self.greet, self.hear, self.describe, self.piece, self.look, self.want, self.done
        self._serve(sock, *methods)
        peer.close()

    # A joiner's requests.

    def greet(self, host: int, folder: str, probe: str) -> str | None:
        """Returns the advice, or None if the joiner works in this very folder."""
        self._folders[host] = folder
        if probe.isalnum() and os.path.exists(self.top / f".thinwire-{probe}"):
            return None
        return self._offers.advice()

    def hear(self, changes: Any) -> list[str]:
        """See `Folder`."""
        changes = msgspec.convert(changes, list[Change])
        changes = [x for x in changes if x.host in self._peers and is_plain_name(x.name)]
        contested = {*super().hear(msgspec.to_builtins(changes)), *self._announce(changes)}
        with self._lock:
            self._contested |= {x.name: x for x in changes if x.name in contested}
        return sorted(contested)

    def describe(self, wanted: Any, is_early: bool, host: int) -> Any:
        """See `Folder`."""
        if change := self._of_joiner(wanted[0][0]):
            return self._ask_about(change, "describe", wanted, is_early, host)
        return super().describe(wanted, is_early, host)

    def piece(self, name: str, offset: int) -> bytes:
        """See `Folder`."""
        if change := self._of_joiner(name):
            return self._ask_about(change, "piece", name, offset)
        return b"" if self._refusal(name) else super().piece(name, offset)

    def look(self, name: str) -> list[bytes]:
        """A digest of each name in a folder that may be worth a request."""
        folder = self._asked_path(name)
        paths = self._offers.unsent_in(folder) if folder else []
        return [_key(path.name) for path in paths if self._name_of(path) not in self._latest]

    def want(self, name: str, use: Use, takes_files: bool) -> tuple[list[Change], str, bool]:
        """Answer a joiner whose script uses a path from before the run. Blocks.

        Returns:
            What it may see, the advice, and whether it goes without a file that has content.
        """
        offers = self._offers
        if (path := self._asked_path(name)) is None or not os.path.exists(path):
            return [], offers.advice(), False
        paths = []
        if takes_files and offers.sends:
            self._hold(path, use)
            paths = offers.listing(path) if use == "list" else []
            paths += [path] if name != "." and offers.is_offered(path) else []
        is_refused = not paths and name not in self._latest
        if is_refused:
            self._in_vain[path.parent] += 1
            offers.note_missed(path, use)
        self._mailbox.advice.write(offers.advice())
        self.flush()  # rank 0 may have written it meanwhile
        changes = [change for offered in paths for change in self._way_to(offered)]
        return changes, offers.advice(), is_refused and any(requests.signature(path)[:1])

    def done(self, host: int, outside: list[tuple[str, list[int]]]) -> None:
        """A joiner's ranks have ended, so fetch their results before it may leave. Blocks.

        Args:
            host: The joiner.
            outside: What they have written outside the project, each with its size and time.
        """
        # A network disk shows this host the very same file.
        lacking = [path for path, own in outside if list(requests.signature(path)[:2]) != own]
        with self._lock:
            self._outside[host] = lacking
            changes = [x for name in sorted(self._marked) if (x := self._latest[name]).host == host]
            # What each host has prepared before the training, this one has too.
            names = [x.name for x in changes if x.trains or not self._has_own(x.name)]
            with self._changing_disk():
                self._show(names)
        for name in names:
            try:
                self._fetch(name)
            except UnavailableError as error:
                self._unfetched.add(name)
                log.said(str(error))

    def _hold(self, path: Path, use: Use) -> None:
        name = self._name_of(path)
        limit = _HOLD_IN_TRAINING if self._mailbox.started.exists() else _HOLD
        until = time.monotonic() + limit * (self._in_vain[path.parent] < _MAX_HOLDS)
        with self._lock:
            self._board.values[HELD] = 1
            while self._board.values[HELD] and time.monotonic() < until and self.first_runs():
                is_written = use != "list" and name in self._latest
                if self._is_closed or is_written or self._offers.is_settled(path, use):
                    return
                self._lock.wait(0.1)

    def _way_to(self, path: Path) -> list[Change]:
        """An offered path, after the links on the way to it."""
        changes = []
        for _ in range(_MAX_LINKS):
            links = (x for x in (*reversed(path.parents), path) if self.top in x.parents)
            link = next((x for x in links if self._offers.resolved(x) != x), None)
            if link is None:
                break
            changes.append(self._as_it_is(self._name_of(link), -1, False))
            path = Path(os.path.normpath(link.parent / changes[-1].target / path.relative_to(link)))
        name = self._name_of(path)
        with contextlib.suppress(OSError):
            status = path.stat()
            facts = status.st_size, status.st_mtime_ns, status.st_ctime_ns
            changes.append(Change(name, "folder" if path.is_dir() else "file", 0, -1, facts=facts))
            self._offered.add(name)
        return [change for change in changes if change.name not in self._latest]

    def _asked_path(self, name: str) -> Path | None:
        path = self._path_of(name) if name == "." or is_plain_name(name) else None
        return path if path and self._offers.is_inside(path) else None

    def _of_joiner(self, name: str) -> Change | None:
        """The change, if this host has no copy that has come from its owner."""
        change = self._latest.get(name)
        is_here = name in self._of_run and name not in self._marked
        return change if change and change.host and not is_here else None

    def _has_own(self, name: str) -> bool:
        return name not in self._placeholders and os.path.lexists(self._path_of(name))

    def _name_what_stays(self) -> None:
        marked = [self._latest[name] for name in sorted(self._marked)]
        contested = [x for x in self._contested.values() if self._has_own(x.name)]
        texts = "this machine lacks the current {}", "{} was written on several machines"
        for text, changes in zip(texts, (marked, contested), strict=True):
            names = defaultdict(list)
            for change in changes:
                is_result = change.trains or change.name in self._unfetched
                if change.host and change.kind == "file" and is_result:
                    names[change.host].append(change.name)
            for host, own in names.items():
                where = f"{self._names[host]} has its version in {self._folders[host]}"
                self._note(f"{text.format(some(own))}. {where}")
        for host, paths in self._outside.items():
            if paths:
                other = self._names[host]
                where = f"only {other} has {some(paths)}"
                self._note(f"{other} has written outside the working folder, so {where}")
        if any(path.exists() and not is_kept for path, is_kept in self._old_copies.values()):
            self._note(f"this machine's outdated versions are in {self._aside(is_kept=False)}")

    # See `Folder`.

    def _roots(self) -> tuple[list[str], str]:
        selection = self._offers.selection
        outside = (path for path in selection.asked if not selection.holds(path))
        return [str(self.top), *map(str, outside)], ""

    def _name_of(self, path: Path) -> str:
        return self._offers.name_of(path)

    def _path_of(self, name: str) -> Path:
        return self._offers.selection.path_of(name)

    def _announce(self, changes: list[Change]) -> list[str]:
        def tell(host: int) -> list[str]:
            with contextlib.suppress(OSError, UnavailableError):  # its launcher ends its ranks
                return self._peers[host].ask("hear", changes)
            return []

        hosts = [host for host in self._peers if changes and host != changes[0].host]
        with contextlib.suppress(RuntimeError):  # this has been closed
            return [name for names in self._forwarding.map(tell, hosts) for name in names]
        return []

    def _ask_owner(self, host: int, *request: Any) -> Any:
        return self._peers[host].ask(*request)

    def _as_it_is(self, name: str, interval: int, trains: bool) -> Change:
        change = super()._as_it_is(name, interval, trains)
        change.refusal = "" if self._offers.sends else "--no-send keeps it there"
        return change

    def _refusal(self, name: str) -> str:
        if name in self._marked or not (name in self._of_run or name in self._offered):
            return "it isn't offered"
        path = self._path_of(name)
        if self._offers.resolved(path) != path:
            return "a link has taken its place"
        return self._offers.why_not(path)

    def _may_change(self, change: Change) -> bool:
        name = change.name
        path = self._path_of(name)
        if change.kind == "link":
            target = Path(os.path.realpath(path.parent / change.target))
            if not target.is_relative_to(self.top) or os.path.isabs(change.target):
                return False
        # A joiner that empties its folder can't mean the files that it has never seen.
        is_known = name in self._latest or name in self._offered or self._offers.was_sent(name)
        if change.kind == "gone" and not (is_known or path.is_dir()):
            return False
        return super()._may_change(change) and self._offers.may_be_changed(path)

    def _keeps_older(self, change: Change) -> bool:
        return not change.trains

    def _before_use(self, path: Path, use: Use, interval: int, as_given: str) -> None:
        if as_given:
            with self._lock:
                for used in {path, Path(as_given)}:
                    if self._offers.is_inside(used):
                        self._offers.note(used, use)


class JoinersFolder(Folder):
    """A joiner's end.

    Args:
        top: The project's folder on this host.
        host: This host's position in `names`.
        names: Those of all hosts.
        say: Prints a line.
        first_top: The project's folder on the first host.
        call: Opens a connection to the first host.
    """

    def __init__(
        self,
        top: Path,
        host: int,
        names: Sequence[str],
        say: Callable[[str], None],
        first_top: str,
        call: Callable[[], socket.socket],
    ):
        super().__init__(top, host, names, say)
        self._first_top = first_top
        self._call = call
        self._first = Peer()
        self._answering: socket.socket | None = None
        self._is_users = not (self.top / requests.RECEIVED).exists()
        self._finishing: threading.Thread | None = None
        self._unsent: dict[str, tuple[int, set[bytes]]] = {}
        self._wanted: set[tuple[str, Use]] = set()
        self._in_vain: Counter[str] = Counter()
        self._tails: set[str] = set()

    def open(self, mailbox: Mailbox, num_ranks: int) -> dict[str, str]:
        """See `Folder`."""
        variables = super().open(mailbox, num_ranks)
        threading.Thread(target=self._connect, name="thinwire files", daemon=True).start()
        return variables

    def finish(self) -> bool:
        """The ranks have ended well. Returns whether the first host has fetched their results."""
        if self._finishing is None:
            self._finishing = threading.Thread(target=self._hand_over, daemon=True)
            self._finishing.start()
        return not self._finishing.is_alive()

    def close(self, discard: bool = False) -> None:
        """See `Folder`."""
        if self._is_closed:
            return
        self._disconnect()
        super().close()
        for name in list(self._marked | self._of_run) if discard and not self._is_users else ():
            change = self._latest[name]
            if change.host != self._host and change.interval >= 0 and self._may_change(change):
                with contextlib.suppress(OSError):
                    self._path_of(name).unlink()
        for name in list(self._old_copies):
            self._drop_old_copy(name)

    def _connect(self) -> None:
        # Only a folder that the user has chosen can be the first host's own, as on a network disk.
        probe = uuid.uuid4().hex
        file = self.top / f".thinwire-{probe}"
        with contextlib.suppress(OSError, RendezvousError):
            requests.send(sock := self._call(), [self._host, False])
            try:
                with contextlib.suppress(OSError):
                    file.touch()
                advice = requests.ask(sock, "greet", self._host, str(self.top), probe)
            finally:
                file.unlink(missing_ok=True)
            if advice is None:
                sock.close()
                self._first.close()
                return
            self._mailbox.advice.write(advice)
            self._first.connect(sock)
            with sock, self._call() as self._answering:
                if not self._first.closed.is_set():
                    requests.send(self._answering, [self._host, True])
                    self._serve(self._answering, self.hear, self.describe, self.piece)
        if not self._first.closed.is_set():
            self._fail(f"the connection for files to {self._names[0]} has ended", _GRACE)
            self._first.close()

    def _disconnect(self) -> None:
        self._first.close()
        if self._answering is not None:
            hang_up(self._answering)

    def _hand_over(self) -> None:
        # Python writes the rest of an open file when nothing of the script's runs any more.
        for name, signature in list(self._lent.items()):
            change = self._latest[name]
            if change.host == self._host and requests.signature(self._path_of(name)) != signature:
                self.changed(str(self._path_of(name)), change.interval, False, True, False)
        self.flush()
        with contextlib.suppress(OSError, UnavailableError):
            self._first.ask("done", self._host, self._results_outside())
        self._disconnect()

    def _results_outside(self) -> list[tuple[str, tuple[int, ...]]]:
        """Without temporary files, and without the data that were prepared before the training."""
        began = self._mailbox.started.time() or 0.0
        results = []
        for path in sorted(self._written_outside):
            with contextlib.suppress(OSError):
                if os.stat(path).st_ctime >= began and is_data(Path(path)):
                    results.append((path, requests.signature(path)[:2]))
        return results

    def changed(
        self, path: str, interval: int, is_tree: bool, appends: bool, is_open: bool
    ) -> None:
        """See `Folder`."""
        if not appends:
            self._tails.discard(self._name_of(Path(path)))
        super().changed(path, interval, is_tree, appends, is_open)

    def hear(self, changes: Any) -> list[str]:
        """See `Folder`."""
        return super().hear(
            msgspec.to_builtins(self._common(msgspec.convert(changes, list[Change])))
        )

    def _common(self, changes: list[Change]) -> list[Change]:
        """A user who has brought the files may have other data under the same names, on purpose.
        Such a folder shares only what the training writes."""
        return [change for change in changes if change.trains or not self._is_users]

    # See `Folder`.

    def _roots(self) -> tuple[list[str], str]:
        return [str(self.top)], self._first_top

    def _announce(self, changes: list[Change]) -> list[str]:
        with contextlib.suppress(OSError, UnavailableError):  # the launchers are ending the run
            return self._first.ask("hear", self._common(changes))
        return []

    def _ask_owner(self, host: int, *request: Any) -> Any:
        return self._first.ask(*request)

    def _as_it_is(self, name: str, interval: int, trains: bool) -> Change:
        change = super()._as_it_is(name, interval, trains)
        if name in self._tails:
            change.refusal = f"it has appended to that file without its start. Give --send {name}"
        return change

    def _refusal(self, name: str) -> str:
        if name not in self._of_run or name in self._marked:
            return "its script hasn't written that"
        with contextlib.suppress(OSError):
            if is_key_file(path := self._path_of(name), path.stat().st_size):
                self._note(f"not sent to {self._names[0]} (a key or token): {name}")
                return "it seems to hold a token or password"
        return ""

    def _may_change(self, change: Change) -> bool:
        if change.refusal and change.kind != "file":
            return False
        folder = Path(os.path.realpath(self._path_of(change.name).parent))
        return folder.is_relative_to(self.top) and super()._may_change(change)

    def _keeps_older(self, change: Change) -> bool:
        return self._is_users

    def _before_use(self, path: Path, use: Use, interval: int, as_given: str) -> None:
        name = self._name_of(path)
        is_there = os.path.lexists(path)
        if use == "overwrite" or (use != "list" and name in self._latest):
            return
        # The ranks compare a framework's checkpoint themselves, and each host may have its own.
        if is_there and use != "list" and any(path.parent.glob("thinwire_*.pt")):
            return
        with contextlib.suppress(OSError):  # the launchers are ending the run
            if use in ("probe", "stat", "list") and not os.path.lexists(path.parent):
                self._before_use(path.parent, "stat", interval, as_given)
                if not os.path.lexists(path.parent):
                    return
            if self._is_worth_asking(path, use, interval):
                self._wanted.add((name, use))
                is_refused = self._ask_for(name, use)
                if is_refused and use == "append" and not is_there:
                    self._tails.add(name)

    def _is_worth_asking(self, path: Path, use: Use, interval: int) -> bool:
        """Each request takes a round trip, and a loop may look for a file in each step."""
        name = self._name_of(path)
        if use == "list" and os.path.isdir(path):
            if (name, use) in self._wanted or not (unsent := self._unsent_in(name, interval)):
                return False
            return not unsent.issubset(map(_key, os.listdir(path)))
        outermost = path
        while not os.path.lexists(outermost.parent):
            outermost = outermost.parent
        folder = self._name_of(outermost.parent) if name != "." else name
        is_unsent = _key(outermost.name) in self._unsent_in(folder, interval)
        has_patience = self._in_vain[posixpath.dirname(name)] < _MAX_IN_VAIN
        if use == "read" and not os.path.lexists(path):
            return is_unsent or has_patience  # another program may just have written it there
        return is_unsent and has_patience and (name, use) not in self._wanted

    def _unsent_in(self, folder: str, interval: int) -> set[bytes]:
        # Before the training, native code may prepare data between two collectives.
        age = -1 if self._mailbox.started.exists() else interval
        if folder not in self._unsent or self._unsent[folder][0] != age != -1:
            self._unsent[folder] = age, set(self._first.ask("look", folder))
        return self._unsent[folder][1]

    def _ask_for(self, name: str, use: Use) -> bool:
        takes_files = not self._is_users
        reply, advice, is_refused = self._first.ask("want", name, use, takes_files)
        self._mailbox.advice.write(advice)
        self._in_vain[posixpath.dirname(name)] += not reply
        with self._lock, self._changing_disk():
            changes = msgspec.convert(reply, list[Change])
            changes = [x for x in changes if is_plain_name(x.name) and x.name not in self._latest]
            for change in changes:
                self._take(change)
            self._show([change.name for change in changes])
        return is_refused


def _key(name: str) -> bytes:
    """Stands for a name, so that a joiner learns none that isn't offered."""
    return hashlib.sha256(os.fsencode(name)).digest()[:8]
