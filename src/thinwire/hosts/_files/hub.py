"""The first host's end of the common folder (`folder.py`).

The first host passes each joiner's changes on to the others, and decides what may leave or change
its disk (`on_demand.py`). A joiner may be ahead of rank 0, and ask for a file before there is any
evidence. So the first host *holds* that request, until rank 0 uses the file too or itself waits.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import posixpath
import shutil
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace as changed

from thinwire._base import log
from thinwire._base.printing import printable
from thinwire.hosts._files.changes import (
    NOT_OFFERED,
    OWN,
    Change,
    Peer,
    Stake,
    Version,
    is_plain_name,
    key_of,
)
from thinwire.hosts._files.folder import Folder
from thinwire.hosts._files.listing import some
from thinwire.hosts._files.on_demand import Offers
from thinwire.hosts._files.own_changes import link_target
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._requests import (
    HELD,
    WEIGHTS,
    WITHOUT_CONTENT,
    RefusedError,
    UnavailableError,
    Use,
)

_HOLD = 600.0
_HOLD_IN_TRAINING = 60.0
"""Seconds. Rank 0 may load a model for minutes, and under local steps it may never wait."""

_CATCHING_UP = 3.0
"""Seconds. A failed joiner waits five for its answer."""

_MAX_HOLDS = 3
"""Requests for one folder that wait in vain. A script may look for a file of each sample."""

_MAX_SHOWN = 20_000
"""Names of files without evidence that listings show. A pattern may cross a whole data set."""

_MAX_LINKS = 40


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
        self._settling = threading.Lock()
        self._from_joiners: set[str] = set()
        self._shown: set[str] = set()
        self._looked_into: set[str] = set()
        self._in_vain: Counter[Path] = Counter()
        self._unfetched: set[str] = set()
        self._shortfalls: list[str] = []
        self._has_lost_a_host = False
        self._have_been_held: set[Path] = set()
        self._outside: dict[int, list[str]] = {}

    def open(self, mailbox: Mailbox, ranks: range) -> dict[str, str]:
        """See `Folder`."""
        variables = super().open(mailbox, ranks)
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
        for name in self._from_joiners & self._of_run:
            with contextlib.suppress(OSError):
                self._path_of(name).unlink()
        outdated = {name: aside for name, (aside, _) in self._old_copies.items()}
        for name, aside in (outdated | self._kept).items():
            with contextlib.suppress(OSError):
                self._path_of(name).parent.mkdir(parents=True, exist_ok=True)
                shutil.move(aside, self._path_of(name))
                os.removedirs(aside.parent)  # only those that are empty

    def drop(self, host: int) -> None:
        """Wait no longer for a joiner that is lost or done."""
        self._peers[host].close()
        if host in self._outside:
            return
        self._has_lost_a_host = True
        with self._lock:
            for name, change in list(self._latest.items()):
                if change.host == host and self._is_doubted_removal(change):
                    self._unmark(name)
                # It would have gone on writing, so after the next collective its files are old.
                elif change.host == host and change.kind == "file" and change.trains:
                    fields = {"how": "edit", "is_anew": False, "contests": True}
                    self._contest(rival := changed(change, interval=self._interval(), **fields))
                    self._queue(rival)
            self._update_flags()

    def shortfall(self) -> str:
        """See `Folder`."""
        return ". ".join(self._shortfalls[:3])

    def held_with(self, paths: Sequence[Path]) -> list[Path]:
        """If the ranks here have had one of these files open or mapped, all such files that may go.

        A joiner's native code can't ask for them. This host may be behind, so it blocks briefly.
        """
        files = set(filter(os.path.isfile, paths))
        until = time.monotonic() + _CATCHING_UP
        while files and files.isdisjoint(self._have_been_held):
            if time.monotonic() > until or not self.first_runs():
                return []
            time.sleep(0.2)
            self._list_held()
        with self._lock:
            return sorted(filter(self._offers.is_offered, self._have_been_held)) if files else []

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
        methods = self.greet, self.hear, self.describe, self.piece, self.look, self.want
        self._serve(sock, *methods, self.settle, self.done)
        peer.close()

    # A joiner's requests.

    def greet(self, host: int, folder: str, probe: str) -> str | None:
        """Returns the advice, or None if the joiner works in this very folder."""
        self._folders[host] = folder
        if probe.isalnum() and os.path.exists(self.top / f".thinwire-{probe}"):
            return None
        return self._offers.advice()

    def hear(self, changes: Any) -> list[Change]:
        """See `Folder`."""
        changes = msgspec.convert(changes, list[Change])
        changes = [x for x in changes if x.host in self._peers and is_plain_name(x.name)]
        with self._lock:
            for change in changes:
                self._enter_original(change)
        rivals = super().hear(msgspec.to_builtins(changes))
        contested = {rival.name for rival in rivals}
        for change in changes:  # the other joiners may not know this host's file
            change.contests |= change.name in contested and not change.is_anew
        theirs = self._announce(changes)
        with self._lock:
            self._note_rivals(theirs)
            self._update_flags()
        return rivals + theirs

    def _enter_original(self, change: Change) -> None:
        """Lines that a joiner has appended to a file which it lacks go behind this host's."""
        name = change.name
        if change.how == "append" and name not in self._latest and self._may_change(change):
            size = requests.signature(path := self._path_of(name))[:1]
            if path.is_file() and size != (change.base,):
                self._own.disk.follow(str(path.parent))
                self._own.stakes[name] = Stake("same", size[0], "", OWN)
                self._record(Change(name, "file", 0, 0, author="unknown", how="append"))

    def describe(
        self, owner: int, wanted: Any, is_early: bool, limit: int | None, host: int
    ) -> Any:
        """See `Folder`. The results of a joiner that has left are here."""
        with contextlib.suppress(KeyError, OSError):
            return self._peers[owner].ask("describe", owner, wanted, is_early, limit, host)
        return super().describe(owner, wanted, is_early, limit, host)

    def piece(self, owner: int, name: str, offset: int) -> bytes:
        """See `Folder`."""
        with contextlib.suppress(KeyError, OSError):
            return self._peers[owner].ask("piece", owner, name, offset)
        return super().piece(owner, name, offset)

    def look(self, name: str) -> list[bytes]:
        """A digest of each name in a folder that isn't announced. Later ones will be."""
        if (folder := self._asked_path(name)) is None:
            return []
        with self._lock:
            self._own.disk.follow(str(folder))
            self._looked_into.add(name)
        paths = self._offers.unsent_in(folder)
        self.flush()
        return [key_of(path.name) for path in paths if self._name_of(path) not in self._latest]

    def want(self, name: str, use: Use, takes_files: bool) -> tuple[list[Change], str, bool]:
        """Answer a joiner whose script uses a path of which this host may have no evidence. Blocks.

        Returns:
            What it may see, the advice, and for a listing whether that is all.
        """
        offers = self._offers
        if (path := self._asked_path(name)) is None or not os.path.lexists(path):
            return [], offers.advice(), True
        is_listing = use == "list" and path.is_dir()
        is_look = use in WITHOUT_CONTENT or (use == "stat" and WEIGHTS.search(name))
        needs_evidence = is_listing or not (is_look or path.is_dir())
        paths = []
        if takes_files and offers.sends:
            if needs_evidence:
                self._hold(path, is_listing)
            paths = [path] if name != "." and offers.may_be_seen(path) else []
            if is_listing:
                paths += offers.listing(path, _MAX_SHOWN - len(self._shown))
        is_settled = self._is_settled(path, is_listing) and takes_files and offers.sends
        self._in_vain[path.parent] += needs_evidence and not is_settled
        if not is_settled and (needs_evidence or not paths):
            offers.note_missed(path, use)
        self._mailbox.advice.write(offers.advice())
        self.flush()  # rank 0 may have written it meanwhile
        changes = [change for shown in paths for change in self._way_to(shown)]
        return changes, offers.advice(), is_settled

    def done(self, host: int, outside: list[tuple[str, list[int]]]) -> list[str]:
        """A joiner's ranks have ended, so fetch their results before it may leave. Blocks.

        Args:
            host: The joiner.
            outside: What they have written outside the project, each with its size and time.

        Returns:
            The names of the files that only the joiner has.
        """
        # A network disk shows this host the very same file.
        lacking = [path for path, own in outside if list(requests.signature(path)[:2]) != own]
        has_trained = self._mailbox.started.exists()
        with self._lock, self._changing_disk():
            self._look()
            self._outside[host] = lacking
            changes = [self._latest[x] for x in self._marked if self._latest[x].host == host]
            changes += [rivals[host] for rivals in self._rivals.values() if host in rivals]
            self._show([x.name for x in changes if x.kind != "file" or not self._has_own(x.name)])
            for change in filter(self._is_doubted_removal, changes):
                self._unmark(change.name)
        files = {change.name: change for change in changes if change.kind == "file"}
        left = []
        for name, change in sorted(files.items()):
            # What each host has prepared before the training, this one has too.
            if has_trained and not change.trains and self._has_own(name) and change.how != "append":
                left += [name] * (self._path_of(name).stat().st_size != change.size)
                continue
            try:
                if (rivals := self._rivals.get(name)) is not None:
                    self._leave_contest(name, self.settle(name), rivals)
                self._transfer(name)
            except UnavailableError as error:
                left.append(name)
                self._unfetched.add(name)
                log.said(str(error))
                # Several whole versions are no parts of one result.
                is_whole = change.how == "whole" or (change.how == "edit" and not change.base)
                is_excused = name in self._rivals and (is_whole or self._has_lost_a_host)
                if not is_excused and not isinstance(error, RefusedError):
                    where = f"{self._names[host]} has its version in {self._folders[host]}"
                    self._shortfalls.append(f"{error}. {where}")
        return left

    def settle(self, name: str) -> int:
        """See `Folder`."""
        with self._settling:
            rivals = self._rivals.get(name)
            if name not in self._latest:
                raise UnavailableError("no host has written that file")
            versions = self._versions_of(name, rivals or {})
            stakes = {host: version.stake for host, version in versions.items() if version.stake}
            others = [host for host, stake in stakes.items() if stake.how != "append"]
            if len(others) == 1 and not stakes[others[0]].base:  # native code has made the file
                stakes[others[0]] = Stake("whole", versions[others[0]].size, "", OWN)
            hows = Counter(stake.how for stake in stakes.values())
            tails = [host for host, stake in stakes.items() if stake.base < versions[host].size]
            wholes = {versions[x].digest for x, stake in stakes.items() if stake.how == "whole"}
            # Equal lines count twice, unless each host has prepared its data in that way.
            is_log = hows["append"] > 0 and bool(tails) and self._mailbox.started.exists()
            are_equal = len({version.digest for version in versions.values()}) == 1
            if len(versions) == 1 or (are_equal and not is_log):
                owner = min(versions)
            elif versions and not hows["edit"] and len(wholes) < 2:
                self._join(name, versions, stakes)
                owner = 0
            else:
                hosts = " and ".join(self._names[host] for host in versions) or "no machine"
                text = (
                    f"{name} was written on {hosts}, and the versions differ. Let each rank write "
                    "a file of its own, or only append to a common one"
                )
                raise UnavailableError(printable(text, lines=False))
            self._leave_contest(name, owner, rivals)
            return owner

    def _versions_of(self, name: str, rivals: dict[int, Change]) -> dict[int, Version]:
        versions = {0: self.stake(name)}
        for host, peer in self._peers.items():
            try:
                versions[host] = msgspec.convert(peer.ask("stake", name), Version | None)
            except OSError:
                if host in rivals:
                    raise self._unavailable(rivals[host], f"{self._names[host]} is gone") from None
        for host, version in versions.items():
            if version and version.refusal:
                change = changed(self._latest[name], host=host)
                raise self._unavailable(change, version.refusal, RefusedError)
        stakes = {host: x.stake for host, x in versions.items() if x and x.stake}
        # A mere copy of the version that others have edited has no part in the contest.
        edited = {stake.digest for stake in stakes.values() if stake.how == "edit"}
        hosts = [
            x for x, stake in stakes.items() if stake.how != "same" or stake.digest not in edited
        ]
        return {host: version for host in hosts if (version := versions[host])}

    def _join(self, name: str, versions: dict[int, Version], stakes: dict[int, Stake]) -> None:
        """Put all that the hosts have appended into this host's file. Blocks."""
        first = max(stakes, key=lambda x: (stakes[x].precedence, stakes[x].base, -x))
        change = self._latest[name]
        if not self._may_change(change):
            raise self._unavailable(change, "it would lie outside the project, or replace a key")
        self._leave_contest(name, first, rivals=None)
        self._transfer(name, company=())
        path = self._path_of(name)
        for host in sorted(stakes.keys() - {0, first}):
            version = versions[host]
            change = changed(change, host=host)
            try:
                with self._temporary(path) as part:
                    self._download(change, version, part, stakes[host].base)
                    with self._lock, path.open("ab", buffering=0) as file, part.open("rb") as tail:
                        self._look([str(path)])
                        shutil.copyfileobj(tail, file, 64 << 20)  # no line of a rank falls into it
                        self._own.disk.accept(str(path))
            except OSError as error:
                raise self._unavailable(change, str(error)) from None
            self._ask_about(change, "merged", name, version.size, version.digest)
        with self._lock:
            self._own.stakes[name] = Stake("append", path.stat().st_size, "", OWN)

    def _hold(self, path: Path, is_listing: bool) -> None:
        limit = _HOLD_IN_TRAINING if self._mailbox.started.exists() else _HOLD
        until = time.monotonic() + limit * (self._in_vain[path.parent] < _MAX_HOLDS)
        self._board.values[HELD] = 1
        for turn in itertools.count():
            if self._is_closed or self._is_settled(path, is_listing):
                return
            is_over = not self._board.values[HELD] or time.monotonic() > until
            if is_over or not self.first_runs() or turn % 10 == 1:
                self._list_held()  # native code may have it open
            if is_over or not self.first_runs():
                return
            with self._lock:
                self._lock.wait(0.1)

    def _is_settled(self, path: Path, is_listing: bool) -> bool:
        with self._lock:
            if is_listing:
                return self._offers.is_listed(path)
            return self._name_of(path) in self._of_run or self._offers.is_offered(path)

    def _way_to(self, path: Path) -> list[Change]:
        """A path from before the run, after the links on the way to it."""
        changes = []
        for _ in range(_MAX_LINKS):
            links = (x for x in (*reversed(path.parents), path) if self.top in x.parents)
            link = next((x for x in links if self._offers.resolved(x) != x), None)
            if link is None:
                break
            target = link_target(link, self.top)
            changes.append(Change(self._name_of(link), "link", 0, -1, target=target))
            path = Path(os.path.normpath(link.parent / target / path.relative_to(link)))
        name = self._name_of(path)
        with contextlib.suppress(OSError):
            status = path.stat()
            change = Change(name, "folder" if path.is_dir() else "file", 0, -1, size=status.st_size)
            change.facts = status.st_size, status.st_mtime_ns, status.st_ctime_ns
            change.is_partial = path.is_dir() and bool(self._offers.unsent_in(path))
            change.author = "script" if self._offers.is_offered(path) else "unknown"
            changes.append(change)
            with self._lock:
                self._own.disk.follow(str(path.parent))
                self._shown.add(name)
        return [change for change in changes if change.name not in self._latest]

    def _asked_path(self, name: str) -> Path | None:
        path = self._path_of(name) if name == "." or is_plain_name(name) else None
        return path if path and self._offers.is_inside(path) else None

    def _has_own(self, name: str) -> bool:
        return name not in self._stand_ins and self._path_of(name).is_file()

    def _is_doubted_removal(self, change: Change) -> bool:
        """Whether a joiner's user may only have cleaned its folder of a copy."""
        is_doubted = change.kind == "gone" and change.author == "unknown"
        return is_doubted and change.name not in self._from_joiners and change.name in self._marked

    def _name_what_stays(self) -> None:
        marked = [self._latest[name] for name in sorted(self._marked - self._rivals.keys())]
        contested = []
        for name, rivals in sorted(self._rivals.items()):
            if self._latest[name].host == 0:
                contested += rivals.values()
            elif not self._has_own(name):
                marked += rivals.values()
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

    def _follow_disk(self) -> None:
        for folder in (self.top, *map(self._path_of, self._offers.folders)):
            self._own.disk.follow(str(folder))

    def _judge(self, change: Change) -> bool:
        name = change.name
        offers = self._offers
        path = self._path_of(name)
        change.refusal = "" if offers.sends else "--no-send keeps it there"
        self._from_joiners.discard(name)
        if change.author != "unknown":
            return True
        is_known = name in self._latest or name in self._shown or offers.was_sent(name)
        if change.kind == "gone":
            return is_known
        parent = posixpath.dirname(name) or "."
        is_visible = (
            parent in self._of_run or parent in self._looked_into or parent in offers.folders
        )
        if not is_known and not (is_visible and offers.may_be_seen(path)):
            return False
        is_new = name in self._of_run or not (change.knew or offers.was_sent(name))
        if offers.is_named_as_output(name, is_new):
            change.author = "command"
        change.is_partial = change.kind == "folder" and change.author == "unknown"
        return True

    def _tell(self, change: Change) -> None:
        super()._tell(change)
        if change.is_partial:  # its entries are like those from before the run
            self._of_run.discard(change.name)

    def _take(self, change: Change) -> None:
        if not os.path.lexists(self._path_of(change.name)):
            self._from_joiners.add(change.name)
        super()._take(change)

    def _announce(self, changes: list[Change]) -> list[Change]:
        def tell(host: int) -> list[Change]:
            with contextlib.suppress(OSError, UnavailableError):  # its launcher ends its ranks
                theirs = [change for change in changes if change.host != host]
                reply = self._peers[host].ask("hear", theirs) if theirs else []
                return msgspec.convert(reply, list[Change])
            return []

        with contextlib.suppress(RuntimeError):  # this has been closed
            return [x for rivals in self._forwarding.map(tell, self._peers) for x in rivals]
        return []

    def _ask_owner(self, host: int, *request: Any) -> Any:
        return self._peers[host].ask(*request)

    def _refusal(self, name: str) -> str:
        path = self._path_of(name)
        if name in self._marked and name not in self._own.stakes:
            return "the machine that has written it is gone"
        with self._lock:
            if not is_plain_name(name) or not self._is_settled(path, is_listing=False):
                return NOT_OFFERED if self._offers.sends else "--no-send keeps it there"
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
        is_known = name in self._latest or name in self._shown or self._offers.was_sent(name)
        if change.kind == "gone" and not (is_known or path.is_dir()):
            return False
        return super()._may_change(change) and self._offers.may_be_changed(path)

    def _stays_until_read(self, change: Change) -> bool:
        name = change.name
        if name in self._rivals:  # somebody may follow a common log
            return name in self._own.stakes and not self._is_torn(name)
        # A joiner prepares its own copy of what it lacks.
        is_prepared = change.kind == "file" and not (change.trains or change.knew)
        is_original = name not in self._of_run and self._has_own(name)
        return self._is_doubted_removal(change) or (is_prepared and is_original)

    def _keeps_older(self, change: Change) -> bool:
        name = change.name
        if name not in self._of_run:
            return name not in self._kept  # it is from before the run
        is_removal = change.kind == "gone"
        if name in self._from_joiners and not is_removal:
            return False
        return change.author == "unknown" or not (change.knew or is_removal)

    def _vouch_for(self, path: Path) -> None:
        super()._vouch_for(path)
        if str(path) in self._own.held and self._offers.is_inside(path):
            self._offers.note(path, "read")
            self._have_been_held.add(path)

    def _before_use(self, path: Path, use: Use, as_given: str) -> None:
        if as_given:
            with self._lock:
                for used in {path, Path(as_given)}:
                    if self._offers.is_inside(used):
                        self._offers.note(used, use)
                self._lock.notify_all()
