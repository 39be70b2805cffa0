"""A joiner's end of the common folder (`folder.py`). It talks only to the first host (`hub.py`)."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace as changed

from thinwire._base.secrets import is_key_file
from thinwire._base.system.sockets import hang_up
from thinwire.errors import RendezvousError
from thinwire.hosts._files.changes import NOT_OFFERED, Change, Peer, is_plain_name, key_of
from thinwire.hosts._files.folder import Folder
from thinwire.hosts._files.selection import is_data
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._requests import WITHOUT_CONTENT, UnavailableError, Use

_OF_USERS_FOLDER = 100_000
"""Entries that are followed from the start in a folder that a joiner's user has filled."""

_GRACE = 5.0
"""Seconds in which the launchers learn the true reason if a connection ends with the run."""


class JoinersFolder(Folder):
    """A joiner's end.

    Args:
        top: The project's folder on this host.
        host: This host's position in `names`.
        names: Those of all hosts.
        say: Prints a line.
        first_top: The project's folder on the first host.
        call: Opens a connection to the first host.

    Attributes:
        only_here: After the end, the results of which the first host lacks this host's version.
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
        self._unsent: dict[str, set[bytes]] = {}
        self._wanted: set[tuple[str, Use]] = set()
        self._has_handed_over = False
        self._hidden: set[str] = set()  # what the first host hasn't heard of
        self.only_here: list[str] = []

    def open(self, mailbox: Mailbox, ranks: range) -> dict[str, str]:
        """See `Folder`."""
        variables = super().open(mailbox, ranks)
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
        if not (self._has_handed_over or discard):
            self._look_last()
            changed_here = (x for x, stake in self._own.stakes.items() if stake.how != "same")
            self.only_here = sorted(
                x for x in changed_here if x in self._latest and self._latest[x].trains
            )
        if not (discard or self._is_users):  # a hidden file that has stayed was no temporary one
            self.only_here += sorted(x for x in self._hidden if self._is_left_behind(x))
        super().close()
        for name in list(self._marked | self._of_run) if discard and not self._is_users else ():
            change = self._latest[name]
            if change.host != self._host and change.interval >= 0 and self._may_change(change):
                with contextlib.suppress(OSError):
                    self._path_of(name).unlink()
        for name in list(self._old_copies):
            self._drop_old_copy(name)

    def _is_left_behind(self, name: str) -> bool:
        return name not in self._latest and self._path_of(name).is_file()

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
                self._has_handed_over = True
                sock.close()
                self._first.close()
                return
            self._mailbox.advice.write(advice)
            self._first.connect(sock)
            with sock, self._call() as self._answering:
                if not self._first.closed.is_set():
                    requests.send(self._answering, [self._host, True])
                    self._serve(
                        self._answering,
                        self.hear,
                        self.describe,
                        self.piece,
                        self.stake,
                        self.merged,
                    )
        if not self._first.closed.is_set():
            self._fail(f"the connection for files to {self._names[0]} has ended", _GRACE)
            self._first.close()

    def _disconnect(self) -> None:
        self._first.close()
        if self._answering is not None:
            hang_up(self._answering)

    def _look_last(self) -> None:
        """Compare all of the disk, whatever the system has told."""
        suspects = self._own.disk.scan()
        with self._lock:
            self._look(suspects, None, self._own.large_mappings(), at_collective=True)

    def _hand_over(self) -> None:
        with self._failing():
            self._look_last()
            self.flush()
            with contextlib.suppress(OSError, UnavailableError):
                self.only_here = self._first.ask("done", self._host, self._results_outside())
                self._has_handed_over = True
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

    def hear(self, changes: Any) -> list[Change]:
        """See `Folder`."""
        changes = self._common(msgspec.convert(changes, list[Change]))
        for change in changes:
            if self._is_users and change.author == "unknown":  # so the user's file stays in place
                change.refusal = change.refusal or NOT_OFFERED
        return super().hear(msgspec.to_builtins(changes))

    def _common(self, changes: list[Change]) -> list[Change]:
        """A user who has brought the files may have other data under the same names, on purpose.
        Such a folder shares only what the training writes."""
        return [change for change in changes if change.trains or not self._is_users]

    # See `Folder`.

    def _roots(self) -> tuple[list[str], str]:
        return [str(self.top)], self._first_top

    def _follow_disk(self) -> None:
        self._own.disk.follow(str(self.top), _OF_USERS_FOLDER if self._is_users else math.inf)

    def _doubts(self) -> bool:
        return self._is_users

    def _judge(self, change: Change) -> bool:
        if self._is_users and change.name not in self._of_run:
            change.knew = False  # it was the user's own version
        if change.author != "unknown" or change.name in self._latest:
            return True
        # Editors and libraries keep their temporary files hidden.
        parts = change.name.split("/")
        is_hidden = any(part[0] == "." for part in (parts if self._is_users else parts[-1:]))
        if is_hidden and (change.kind != "folder" or self._is_users):
            self._hidden.add(change.name)
            return False
        return True

    def _announce(self, changes: list[Change]) -> list[Change]:
        with contextlib.suppress(OSError, UnavailableError):  # the launchers are ending the run
            return msgspec.convert(self._first.ask("hear", self._common(changes)), list[Change])
        return []

    def _ask_owner(self, host: int, *request: Any) -> Any:
        return self._first.ask(*request)

    def settle(self, name: str) -> int:
        """See `Folder`."""
        return self._ask_about(changed(self._latest[name], host=0), "settle", name)

    def _refusal(self, name: str) -> str:
        if name not in self._of_run or (name in self._marked and name not in self._own.stakes):
            return "nothing shows that its script has written that file"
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
        return self._is_users and change.name not in self._of_run

    def _before_use(self, path: Path, use: Use, as_given: str) -> None:
        name = self._name_of(path)
        change = self._latest.get(name)
        if use in ("overwrite", "replace"):
            return
        with contextlib.suppress(OSError):  # the launchers are ending the run
            if change and use != "list":
                is_doubted = (change.host, change.kind, change.author) == (0, "file", "unknown")
                needs_evidence = is_doubted or (name in self._rivals and use == "read")
                is_new = use == "read" or (name, use) not in self._wanted
                if (
                    needs_evidence
                    and is_new
                    and name in self._marked
                    and use not in WITHOUT_CONTENT
                ):
                    self._ask_for(name, use)
                return
            # The ranks compare a framework's checkpoint themselves, and each host may have its own.
            if use != "list" and os.path.lexists(path) and any(path.parent.glob("thinwire_*.pt")):
                return
            if use in ("probe", "make", "stat", "list") and not os.path.lexists(path.parent):
                self._before_use(path.parent, "probe", as_given)
                if not os.path.lexists(path.parent):
                    return
            if use == "list" and os.path.isdir(path):
                self._before_listing(name)
            elif self._may_be_unsent(path) and (use == "read" or (name, use) not in self._wanted):
                self._ask_for(name, use)
                if use == "list" and os.path.isdir(path):
                    self._before_listing(name)

    def _before_listing(self, name: str) -> None:
        lacks_names = not self._unsent_in(name).issubset(
            map(key_of, os.listdir(self._path_of(name)))
        )
        is_due = lacks_names and (name in self._partial or (name, "list") not in self._wanted)
        if is_due and not self._ask_for(name, "list") and name in self._partial:
            reason = "nothing shows that the first host's script lists that folder too"
            raise self._unavailable(self._latest[name], reason)
        with self._lock:
            self._complete(name)

    def _may_be_unsent(self, path: Path) -> bool:
        """Each request takes a round trip, and a loop may look for a file in each step."""
        while not os.path.lexists(path.parent):
            path = path.parent
        return path != self.top and key_of(path.name) in self._unsent_in(self._name_of(path.parent))

    def _unsent_in(self, folder: str) -> set[bytes]:
        if folder not in self._unsent:
            self._unsent[folder] = set(self._first.ask("look", folder))
        return self._unsent[folder]

    def _ask_for(self, name: str, use: Use) -> bool:
        """Returns whether the first host has evidence for this use."""
        self._wanted.add((name, use))
        reply, advice, is_settled = self._first.ask("want", name, use, not self._is_users)
        self._mailbox.advice.write(advice)
        with self._lock, self._changing_disk():
            self._look()
            changes = msgspec.convert(reply, list[Change])
            changes = [x for x in changes if is_plain_name(x.name) and x.name not in self._latest]
            # A joiner's own file makes way only for one that it can get.
            changes = [
                x for x in changes if x.author != "unknown" or not self._path_of(x.name).is_file()
            ]
            for change in changes:
                self._take(change)
            self._show([change.name for change in changes])
        return is_settled
