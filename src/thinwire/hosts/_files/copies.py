"""What a host's disk shows of the other hosts' files; the lowest part of `folder.py`.

A path that another host has changed has a *mark*, by which a rank knows that it must ask before a
use. Until the content has come, a *stand-in* takes the file's place, and the older copy is aside.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from thinwire._base import log
from thinwire._base.printing import printable
from thinwire.hosts._files import disk
from thinwire.hosts._files.changes import Change
from thinwire.hosts._files.own_changes import OwnChanges
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._requests import UNSENT, UnavailableError

_MAX_LINES = 5


class Copies:
    """See `Folder`, which also sets the attributes that are only declared here."""

    _state: str
    _board: requests.Board
    _own: OwnChanges

    def __init__(self, top: Path, host: int, names: Sequence[str], say: Callable[[str], None]):
        self.top = Path(os.path.realpath(top))
        self._host = host
        self._names = names
        self._say = say
        self._failure: tuple[float, str] | None = None
        self._began = time.strftime("%Y%m%d-%H%M%S")
        # This guards the state of all parts, and is never held while another host is asked.
        self._lock = threading.Condition()
        self._latest: dict[str, Change] = {}
        self._rivals: dict[str, dict[int, Change]] = {}  # the other hosts' part in each contest
        self._of_run: set[str] = set()  # what the ranks have written here, or what has come
        self._marked: set[str] = set()
        self._unshown: dict[str, int] = {}  # with the interval of the change
        self._put_off: set[str] = set()  # small files that wait for the next rare barrier
        self._stand_ins: set[str] = set()
        self._partial: set[str] = set()  # folders with a `FOLDER_NOTE`
        self._kept: dict[str, Path] = {}  # where the first replaced version of each file is
        self._said: set[str] = set()
        self._made_folders: list[Path] = []
        self._old_copies: dict[str, tuple[Path, bool]] = {}  # each with whether it is kept

    # What differs between the first host and a joiner.

    def _name_of(self, path: Path) -> str:
        return path.relative_to(self.top).as_posix()

    def _path_of(self, name: str) -> Path:
        return self.top / name

    def _may_change(self, change: Change) -> bool:
        """Whether another host's change may touch this disk."""
        # A link that leads outside is the user's own way to provide data, or room.
        path = self._path_of(change.name)
        is_users = path.is_symlink() and change.name not in self._of_run
        return not is_users or Path(os.path.realpath(path)).is_relative_to(self.top)

    def _stays_until_read(self, change: Change) -> bool:
        """Whether this host's file keeps its place when the change is shown."""
        return False

    def _keeps_older(self, change: Change) -> bool:
        """Whether this host's file is set aside for this change, and not deleted."""
        raise NotImplementedError

    # Marks.

    def _mark_file(self, name: str) -> Path:
        return Path(requests.mark_of(self._state, str(self._path_of(name))))

    def _touch_mark(self, name: str) -> None:
        (mark := self._mark_file(name)).parent.mkdir(exist_ok=True)
        with _unless_disk_is_full():
            mark.touch()

    def _mark(self, name: str) -> None:
        self._marked.add(name)
        self._touch_mark(name)

    def _unmark(self, name: str) -> None:
        if name in self._marked:
            self._marked.remove(name)
            self._mark_file(name).unlink(missing_ok=True)
        if name not in self._rivals:
            self._unshown.pop(name, None)
        self._put_off.discard(name)
        self._stand_ins.discard(name)
        self._drop_old_copy(name)

    # The disk.

    def _show(self, names: Iterable[str]) -> None:
        changes = [self._latest[name] for name in sorted(self._unshown.keys() & names)]
        # A folder is removed after its content, and a path is freed before it is used again.
        gone = [change for change in reversed(changes) if change.kind == "gone"]
        for change in [*gone, *(change for change in changes if change.kind != "gone")]:
            del self._unshown[change.name]
            if self._stays_until_read(change):
                continue
            with _unless_disk_is_full():
                if self._may_change(change):
                    self._put(change)
            if change.kind != "file":
                self._unmark(change.name)

    def _put(self, change: Change) -> None:
        name = change.name
        path = self._path_of(name)
        if change.kind == "file":
            self._mark(name)
            # What a rank writes to a file that has been moved would be lost.
            is_written = "write" in self._own.held.get(str(path), ()) and path.is_file()
            if name in self._stand_ins or (
                is_written and (change.in_place or name in self._rivals)
            ):
                return
        self._clear(change)
        if change.kind == "gone" or os.path.lexists(path):
            return
        self._make_folders(path.parent)
        if change.kind == "link":
            with contextlib.suppress(PermissionError):  # Windows lets few users make one
                os.symlink(change.target, path)
                self._of_run.add(name)
        elif change.kind == "file":
            disk.make_stand_in(path, self._names[change.host])
            self._stand_ins.add(name)
        else:
            self._make_folders(path)
            if change.is_partial:
                disk.make_stand_in(path, self._names[change.host], is_for_folder=True)
                self._partial.add(name)
        self._own.disk.accept(str(path))

    def _clear(self, change: Change) -> None:
        """Free the path for this change."""
        name = change.name
        path = self._path_of(name)
        self._own.disk.follow(str(path.parent))
        self._remove_stand_in(name)
        if path.is_symlink():
            path.unlink()
        elif path.is_file():
            self._set_aside(change, shutil.move)
        elif path.is_dir() and change.kind != "folder":
            self._complete(name)
            with contextlib.suppress(OSError):
                for state in path.glob("thinwire_*.pt"):  # a rank's part of a removed checkpoint
                    state.unlink()
                path.rmdir()  # only if it is empty
        self._own.disk.accept(str(path))

    def _complete(self, name: str) -> None:
        """A folder shows all that it is going to."""
        if name in self._partial:
            self._partial.remove(name)
            with contextlib.suppress(OSError):
                (self._path_of(name) / requests.FOLDER_NOTE).unlink()

    def _give_up(self, name: str) -> None:
        """A rank is about to write all of a file, so the other hosts' versions no longer count."""
        if name in self._marked:
            if name not in self._stand_ins and (path := self._path_of(name)).is_file():
                self._own.disk.accept(str(path))
            self._remove_stand_in(name)
            self._unmark(name)

    def _remove_stand_in(self, name: str) -> None:
        if name in self._stand_ins:
            self._stand_ins.remove(name)
            disk.remove_stand_in(path := self._path_of(name))
            self._own.disk.accept(str(path))

    def _own_copy(self, name: str) -> Path:
        is_aside = name in self._stand_ins and name in self._old_copies
        return self._old_copies[name][0] if is_aside else self._path_of(name)

    def _take_own_copy_back(self, name: str) -> None:
        """Remove the stand-in. A contested version that has made way for it returns."""
        copy = self._own_copy(name)
        self._remove_stand_in(name)
        if copy != (path := self._path_of(name)) and name in self._own.stakes:
            shutil.move(copy, path)
            self._own.disk.accept(str(path))
            self._drop_old_copy(name)

    def _set_aside(self, change: Change, transfer: Callable[[Path, Path], object]) -> None:
        name = change.name
        # A contested version only makes way, and comes back.
        is_withdrawn = transfer is shutil.move and name in self._rivals and name in self._own.stakes
        is_kept = not is_withdrawn and self._keeps_older(change)
        aside = self._aside(is_kept) / name
        if is_kept and name in self._kept:  # the first one may be the user's original
            aside = aside.with_name(f"{aside.name}~")
        self._drop_old_copy(name)
        aside.parent.mkdir(parents=True, exist_ok=True)
        transfer(self._path_of(name), aside)
        self._old_copies[name] = aside, is_kept
        if is_kept and name not in self._kept:
            self._kept[name] = aside
            deed = "removed" if change.kind == "gone" else "changed"
            text = (
                f"{self._names[change.host]} has {deed} {name}, so this machine's moved to {aside}"
            )
            if len(self._kept) <= _MAX_LINES:
                self._note(text)
            else:
                log.note(printable(text, lines=False))
                self._note(f"further files move to {self._aside(is_kept)}, and the log names them")

    def _aside(self, is_kept: bool) -> Path:
        return self.top / requests.SET_ASIDE / f"{'' if is_kept else 'outdated-'}{self._began}"

    def _drop_old_copy(self, name: str) -> None:
        path, is_kept = self._old_copies.pop(name, (None, True))
        if path is not None:
            with contextlib.suppress(OSError):
                if not is_kept:
                    path.unlink(missing_ok=True)
                os.removedirs(path.parent)  # only those that are empty

    def _make_folders(self, folder: Path) -> None:
        missing = [path for path in (*reversed(folder.parents), folder) if not path.exists()]
        for path in missing:
            self._own.disk.follow(str(path.parent))
            path.mkdir(exist_ok=True)
            self._own.disk.accept(str(path))
        self._own.disk.follow(str(folder))
        self._made_folders += missing

    # Errors and lines.

    def failure(self) -> str:
        """Why the rule no longer holds on this host, and so the run must end; empty if it holds."""
        is_due = self._failure is not None and time.monotonic() >= self._failure[0]
        return self._failure[1] if self._failure and is_due else ""

    def _fail(self, reason: str, after: float = 0.0) -> None:
        self._failure = self._failure or (time.monotonic() + after, reason)

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            log.failed("sharing the folder", error)
            self._fail(f"{self._names[self._host]} can't share its folder: {error!r}")

    @contextlib.contextmanager
    def _changing_disk(self) -> Iterator[None]:
        self._board.values[UNSENT] = 1  # see `_look`
        try:
            yield
        except OSError as error:
            reason = f"{self._names[self._host]} can't follow the other hosts' files: {error}"
            self._fail(reason)
            raise UnavailableError(reason) from None

    def _unavailable(
        self, change: Change, reason: str, kind: type[UnavailableError] = UnavailableError
    ) -> UnavailableError:
        owner, own = self._names[change.host], self._names[self._host]
        return kind(
            printable(
                f"{own} can't get the current {change.name} from {owner}: {reason}", lines=False
            )
        )

    def _note(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(printable(text, lines=False))
            log.said(text)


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
