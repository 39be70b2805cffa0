"""How the hosts learn who has changed which path; a part of `folder.py`.

A mark stays until the file is fetched, and a file that the others have marked isn't announced
again. So a log that no other host reads costs a step no round trip.
"""

from __future__ import annotations

import os
import posixpath
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace as changed

from thinwire._base.system.opened import files_held
from thinwire.hosts._files import disk
from thinwire.hosts._files.changes import Change, is_plain_name, parents_of
from thinwire.hosts._files.copies import Copies
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder._requests import INTERVALS, UNSENT, UNSHOWN

_LIST_EVERY = 0.5
"""Seconds between two lists of the held files outside collectives. One takes about 20 ms."""

_CODE = (".py", ".pyc", ".pyd", ".so", ".ipynb")


class Announcements(Copies):
    """See `Folder`.

    Attributes:
        pids: Those of this host's ranks.
    """

    _mailbox: Mailbox
    _ranks: range

    def __init__(self, top: Path, host: int, names: Sequence[str], say: Callable[[str], None]):
        super().__init__(top, host, names, say)
        self.pids: list[int] = []
        self._is_closed = False
        self._listed_at = 0.0
        self._showing = threading.Lock()
        self._children: defaultdict[str, set[str]] = defaultdict(set)
        self._outbox: list[Change] = []
        self._num_queued = 0
        self._num_heard = 0
        self._places_in_queue: dict[str, int] = {}
        self._marked_elsewhere: set[str] = set()
        self._seen: set[str] = set()  # all that has changed here
        self._doubtful: set[str] = set()  # files that may be the user's

    # What differs between the first host and a joiner.

    def _judge(self, change: Change) -> bool:
        """Complete a change of this host. Returns whether the others are to hear of it."""
        raise NotImplementedError

    def _doubts(self) -> bool:
        """Whether a user works in this folder, who may be a file's unknown author."""
        return True

    def _announce(self, changes: list[Change]) -> list[Change]:
        """Tell all other hosts. Returns the changes that contest these. Blocks."""
        raise NotImplementedError

    # This host's changes.

    def _look(
        self,
        suspects: Iterable[str] = (),
        interval: int | None = None,
        written: Iterable[str] = (),
        at_collective: bool = False,
    ) -> None:
        """Announce what has changed on the disk. This comes before all that depends on it."""
        if self._is_closed:
            return
        self._board.values[UNSENT] = 1  # a rank may find the notifications gone
        interval = self._interval() if interval is None else interval
        changes = self._own.look(suspects, written, at_collective)
        unclaimed = (x for x in changes if x.now and not self._own.is_claimed(x, interval))
        is_due = at_collective or time.monotonic() > self._listed_at + _LIST_EVERY
        if is_due and any(self._name_of(Path(x.path)) not in self._seen for x in unclaimed):
            self._list_held()  # native code may still have it open
        trains = bool(changes) and self._mailbox.started.exists()
        for found in changes:
            if found.now and found.now.kind == "stand-in":
                self._check_stand_in(found)
                continue
            change = self._own.change_of(found, interval, trains)
            self._seen.add(change.name)
            # A user may edit the program while it runs. Its workers go on importing the old one.
            is_program = change.name.endswith(_CODE) and change.name not in self._latest
            if is_program and change.author == "unknown" and (found.before or found.is_replaced):
                continue
            if change.author != "thinwire" and self._judge(change):
                self._tell(change)
        self._update_flags()
        if at_collective:  # a file that the others have marked needs no further look
            polled = (self._name_of(Path(path)) for path in self._own.disk.polled)
            may_change = not self._marked_elsewhere.issuperset(polled)
            self._board.values[UNSENT] = may_change or self._num_heard < self._num_queued

    def _check_stand_in(self, found: disk.Found) -> None:
        """`mv` and `cp` take one for a folder. A user's copy of one does no harm."""
        if found.now and (found.now.size > 1 or found.now.inode in self._own.disk.stand_ins):
            self._fail(
                f"a program on {self._names[self._host]} has moved or written {found.path} before "
                "that file had come. Name the file in the program's command, or first open it "
                "in Python"
            )

    def _update_flags(self) -> None:
        may_change = self._own.awaits_collective or bool(self._own.disk.polled)
        self._board.values[UNSENT] = may_change or self._num_heard < self._num_queued
        self._board.values[UNSHOWN] = bool(self._unshown) or self._showing.locked()

    def _interval(self) -> int:
        return min(self._board.values[INTERVALS + rank] for rank in self._ranks)

    def _list_held(self) -> None:
        held = files_held(self.pids)
        self._listed_at = time.monotonic()
        with self._lock:
            self._own.note_held(held, self._interval())
            for path in self._own.held:
                self._vouch_for(Path(path))

    def _vouch_for(self, path: Path) -> None:
        """A rank of this host uses this file, so it belongs to the run."""
        if (name := self._name_of(path)) in self._doubtful:
            self._doubtful.remove(name)
            self._of_run.add(name)
            self._lock.notify_all()
            if name not in self._marked:
                self._mark_file(name).unlink(missing_ok=True)

    def _tell(self, change: Change) -> None:
        name = change.name
        former = self._latest.get(name)
        is_file = change.kind == "file"
        is_known = is_file and name in self._marked_elsewhere and former is not None
        if former and is_known:
            is_known = _gist(former) == _gist(change)
        change.knew = change.knew and name not in self._marked
        if is_file and not change.is_anew and (name in self._marked or name in self._rivals):
            change.contests = True
            is_known = is_known and name in self._rivals
            if former and former.host != self._host:
                self._contest(former)
        else:
            is_known = is_known and name not in self._rivals
            self._rivals.pop(name, None)
            self._unmark(name)
        self._record(change)
        self._partial.discard(name)
        if change.author == "unknown" and is_file and self._doubts():
            self._of_run.discard(name)
            self._doubtful.add(name)
            self._touch_mark(name)  # so that a rank tells of its use
        else:
            self._vouch_for(self._path_of(name))
            self._of_run.add(name)
        if is_known:
            return
        if is_file:
            self._marked_elsewhere.add(name)
        else:
            self._marked_elsewhere.discard(name)
        self._queue(change)

    def _queue(self, change: Change) -> None:
        self._outbox.append(change)
        self._num_queued += 1
        self._places_in_queue[change.name] = self._num_queued
        self._lock.notify_all()

    def _send_outbox(self) -> None:
        with self._failing():
            while True:
                with self._lock:
                    self._lock.wait_for(lambda: self._outbox or self._is_closed)
                    if self._is_closed:
                        return
                    changes, self._outbox = self._outbox, []
                rivals = self._announce(changes)
                with self._lock:
                    self._note_rivals(rivals)
                    self._num_heard += len(changes)
                    self._look()
                    self._lock.notify_all()

    # The other hosts' changes.

    def hear(self, changes: Any) -> list[Change]:
        """Mark what another host has changed. Returns the changes that contest its files."""
        changes = [x for x in msgspec.convert(changes, list[Change]) if is_plain_name(x.name)]
        rivals = []
        with self._lock, self._changing_disk():
            self._look([str(self._path_of(change.name)) for change in changes])
            for change in () if self._is_closed else changes:
                name = change.name
                if change.kind == "gone":
                    for inner in {*self._known_below(name), *self._on_disk_below(name)}:
                        if not self._collides(below := changed(change, name=inner)):
                            self._take(below)
                if not self._collides(change):
                    self._take(change)
                elif change.kind == self._latest[name].kind == "file":
                    rivals += [self._latest[name], *self._rivals.get(name, {}).values()]
                    self._contest(change)
            self._update_flags()
        return [rival for rival in rivals if rival.host != changes[0].host]

    def _collides(self, change: Change) -> bool:
        """Whether the path has another change of which this one's owner didn't know."""
        name = change.name
        former = self._latest.get(name)
        if former is None or former.kind == "gone" or former.interval < 0:
            return False
        stake = self._own.stakes.get(name)
        are_files = change.kind == former.kind == "file"
        if are_files and not change.is_anew:
            if change.contests or name in self._rivals:
                return True
            if stake is not None:
                return stake.how != "same" or (change.how == "append" and change.base != stake.base)
        if former.host == self._host and not (stake and stake.how == "same"):
            have_crossed = self._places_in_queue.get(name, 0) > self._num_heard
            if have_crossed or former.interval >= change.interval:
                return True
        others = [*self._rivals.get(name, {}).values(), *[former] * (name in self._marked)]
        return are_files and any(
            x.host not in (self._host, change.host) and x.interval >= change.interval
            for x in others
        )

    def _take(self, change: Change) -> None:
        name = change.name
        is_allowed = self._may_change(change)
        if not is_allowed and change.kind != "file":
            return
        if name in self._marked:  # the two changes come as one
            change.in_place = change.in_place and self._latest[name].in_place
            change.knew = change.knew and self._latest[name].knew
        since = change.interval
        if change.kind == "file":  # a faster host's next line must not put off the earlier ones
            since = self._unshown.get(name, since)
        self._marked_elsewhere.discard(name)
        self._doubtful.discard(name)
        self._rivals.pop(name, None)
        self._own.stakes.pop(name, None)
        self._record(change)
        self._mark(name)
        if change.contests:
            self._rivals[name] = {change.host: change}
        if is_allowed and not change.refusal:
            self._unshown[name] = since

    def _note_rivals(self, rivals: Iterable[Change]) -> None:
        for rival in rivals:
            former = self._latest.get(rival.name)
            if rival.host != self._host and former and former.kind == "file":
                self._contest(rival)

    def _contest(self, rival: Change) -> None:
        """The script goes on with its own version until the next collective."""
        name = rival.name
        earlier = self._rivals.get(name, {})
        if (former := self._latest[name]).host != self._host and name in self._marked:
            earlier = {former.host: former} | earlier
        # A new dictionary each time shows `_leave_contest` that a rival has come meanwhile.
        rivals = self._rivals[name] = earlier | {rival.host: rival}
        own = stake.how if (stake := self._own.stakes.get(name)) else None
        others = {change.how for change in rivals.values()}
        if own == "whole":
            is_complete = "append" not in others
        else:
            is_complete = own == "edit" and others == {"whole"}
        if not is_complete and not any(change.refusal for change in rivals.values()):
            self._unshown.setdefault(name, rival.interval)

    def _leave_contest(self, name: str, owner: int, rivals: dict[int, Change] | None) -> None:
        """The first host has settled the contest with these rivals."""
        with self._lock, self._changing_disk():
            if self._rivals.get(name) is rivals:
                self._rivals.pop(name, None)
            fields = {"in_place": True, "knew": True, "facts": None, "refusal": ""}
            self._record(changed(self._latest[name], host=owner, **fields))
            if name in self._own.stakes:
                self._take_own_copy_back(name)
            if owner == self._host:
                self._unmark(name)
            else:
                self._mark(name)

    def _is_torn(self, name: str) -> bool:
        """Whether several hosts have written a file, and not only by appending."""
        versions = [*self._rivals.get(name, {}).values(), self._own.stakes.get(name)]
        return name in self._rivals and any(x and x.how == "edit" for x in versions)

    # Names.

    def _record(self, change: Change) -> None:
        self._latest[change.name] = change
        name = change.name
        for parent in parents_of(name):
            self._children[parent].add(name)
            name = parent

    def _known_below(self, name: str) -> list[str]:
        """The names that have changed in this run, below a folder."""
        children = self._children.get(name, ())
        deeper = [inner for child in children for inner in self._known_below(child)]
        return [*(child for child in children if child in self._latest), *deeper]

    def _on_disk_below(self, name: str) -> list[str]:
        names = []
        path = self._path_of(name)
        for folder, folders, files in () if path.is_symlink() else os.walk(path):
            start = posixpath.normpath(f"{name}/{Path(folder).relative_to(path).as_posix()}")
            names += filter(is_plain_name, (f"{start}/{entry}" for entry in [*folders, *files]))
        return names


def _gist(change: Change) -> tuple[object, ...]:
    """A file that the others have marked is announced again only if this differs."""
    return change.trains, change.refusal, change.how, change.author
