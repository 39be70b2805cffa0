"""What this host's ranks have changed, and how.

The disk (`disk.py`) says what has changed, but not who has done it: the user may edit or download a
file in the same folder. So a rank *claims* each path that Python is about to write, and a file that
the ranks hold open for writing counts as claimed. All other changes have an unknown author.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from thinwire._base.system.opened import Hold
from thinwire.hosts._files.changes import COMMON, OWN, Author, Change, Stake, parents_of
from thinwire.hosts._files.disk import MAX_HASHED, Disk, Found
from thinwire.run._unedited.one_folder._requests import Use

_OF_TREE = ("remove", "move", "replace", "command")
"""The uses that reach all paths below a folder."""

_UNTIL_MAPPED = 1.0
"""Seconds for which a rank may be between its claim and its mapping."""

_MAX_POLLED = 64
"""Without notifications, so many of the files that were claimed last may still be open."""


class _Claim(NamedTuple):
    number: int
    use: Use
    interval: int
    author: Author


class OwnChanges:
    """One thread at a time may use it.

    Args:
        roots: See `Disk`.
        host: This host's number.
        name_of: A path's name on all hosts.

    Attributes:
        stakes: By name, for each file of the run whose version here counts.
        held: By path, the files in the roots that the ranks held at the last `note_held`.
    """

    def __init__(self, roots: Sequence[str], host: int, name_of: Callable[[Path], str]):
        self.disk = Disk(roots)
        self.stakes: dict[str, Stake] = {}
        self.held: dict[str, set[Hold]] = {}
        self._roots = tuple(os.path.join(root, "") for root in roots)
        self._host = host
        self._name_of = name_of
        self._numbers = itertools.count()
        self._claims: dict[str, _Claim] = {}
        self._claims_on_trees: dict[str, _Claim] = {}
        self._to_be_rewritten: set[str] = set()
        self._unchecked: dict[str, None] = {}
        self._edited: dict[str, float] = {}
        self._written: set[str] = set()
        self._let_go: Iterable[str] = ()  # polled files that are to get one last look

    def claim(self, path: str, use: Use, interval: int, author: Author) -> None:
        """A rank is about to change this path."""
        if (name := self._name_of(Path(path))) == ".":
            return
        self.disk.follow(os.path.dirname(path))
        if use == "command":
            self.disk.follow(path, num_entries=10_000 * (not os.path.islink(path)))
        claims = self._claims_on_trees if use in _OF_TREE else self._claims
        claims[name] = _Claim(next(self._numbers), use, interval, author)
        if use in ("overwrite", "make"):
            self._to_be_rewritten.add(name)
        if use == "edit":  # it may be mapped
            self._edited[path] = time.monotonic()
            self.disk.poll(path)
        if not self.disk.is_notified:
            self._unchecked.pop(path, None)
            self._unchecked[path] = None

    def note_travel(self, name: str, path: str, size: int, digest: str) -> None:
        """Another host now has the first `size` bytes of this file too."""
        state = self.disk.state(path)
        has_more = state is not None and state.size > size
        self.stakes[name] = Stake("append" if has_more else "same", size, digest)

    def note_held(self, held: dict[str, set[Hold]], interval: int) -> None:
        """The ranks hold these files now."""
        self.held = {x: held[x] for x in held if os.path.join(x, "").startswith(self._roots)}
        since = time.monotonic() - _UNTIL_MAPPED
        self._edited = {path: when for path, when in self._edited.items() if when > since}
        polled = set(self._edited)
        for path, holds in self.held.items():
            if "write" in holds:
                self.disk.follow(os.path.dirname(path))
                claim = _Claim(-1, "append" if "append" in holds else "edit", interval, "script")
                self._claims.setdefault(self._name_of(Path(path)), claim)
            if "map" in holds or ("write" in holds and not self.disk.is_notified):
                polled.add(path)
        for path in polled:
            self.disk.poll(path)
        self._let_go = self.disk.polled.keys() - polled

    @property
    def awaits_collective(self) -> bool:
        """Whether `look` must run at the next one, since no notification tells of a claim."""
        return bool(self._unchecked)

    def large_mappings(self) -> list[str]:
        """The mapped files that this host has written to, and that are too large to compare."""
        mapped = (x for x in self.disk.polled if x in self._written)
        return [x for x in mapped if (state := self.disk.state(x)) and state.size > MAX_HASHED]

    def look(
        self, suspects: Iterable[str], written: Iterable[str], at_collective: bool
    ) -> list[Found]:
        """The changes since the last time; see `Disk.changes`."""
        if at_collective:
            suspects = [*suspects, *self._unchecked]
            for path in list(self._unchecked)[-_MAX_POLLED:]:
                self.disk.poll(path)
            self._unchecked.clear()
            suspects += self.disk.polled
        found = self.disk.changes([*suspects, *self._let_go], written)
        for path in self._let_go:
            if path not in self._edited:
                self.disk.polled.pop(path, None)
                self._written.discard(path)
        self._let_go = ()
        return found

    def is_rewriting(self, name: str) -> bool:
        """Whether a rank is about to write all of this file."""
        return name in self._to_be_rewritten

    def is_claimed(self, found: Found, interval: int) -> bool:
        """Whether its author is known."""
        return self._claim_on(self._name_of(Path(found.path)), found, interval) is not None

    def change_of(self, found: Found, interval: int, trains: bool) -> Change:
        """What the other hosts are to hear. This also updates the file's stake."""
        name = self._name_of(Path(found.path))
        claim = self._claim_on(name, found, interval)
        kind = found.now.kind if found.now else "gone"
        assert kind != "stand-in"
        change = Change(name, kind, self._host, interval, trains)
        change.author = claim.author if claim else "unknown"
        change.knew = found.before is not None and found.before.kind != "stand-in"
        if kind == "link":
            change.target = link_target(Path(found.path), Path(self._roots[0]))
        is_rewritten = name in self._to_be_rewritten
        self._to_be_rewritten.discard(name)
        if not found.now or kind != "file":
            self.stakes.pop(name, None)
            return change
        use = claim.use if claim else None
        old_size = found.before.size if found.before and change.knew else 0
        # Before the training, the first rank of each host may build the same cache.
        is_made = not change.knew and (not trains or use in ("command", "replace"))
        appends = use == "append" and found.now.size >= old_size
        change.is_anew = found.is_replaced or is_rewritten or (is_made and not appends)
        stake = self.stakes.get(name)
        if change.is_anew:
            stake = Stake("whole", precedence=OWN)
        elif stake is None:
            is_original = self._host == 0 and old_size > 0
            stake = Stake(
                "append" if appends else "edit", old_size, "", OWN if is_original else COMMON
            )
        elif stake.how == "whole" and appends:
            stake = Stake("append", old_size, "", OWN)
        elif stake.how == "whole":
            is_being_built = not trains and (claim is None or claim.interval >= interval)
            if found.now.size == old_size and not is_being_built:
                stake = Stake("edit", old_size)
        else:
            how = "append" if appends and stake.how != "edit" else "edit"
            stake = Stake(how, stake.base, stake.digest, stake.precedence)
        self.stakes[name] = stake
        if found.path in self.disk.polled:
            self._written.add(found.path)
        change.size = found.now.size
        change.how = stake.how
        change.base = stake.base
        change.in_place = not found.is_replaced
        return change

    def _claim_on(self, name: str, found: Found, interval: int) -> _Claim | None:
        """A file that the script has written stays its own. A removal needs a recent claim, since
        a user may clean the folder. A thread may act one collective after its claim."""
        above = filter(None, map(self._claims_on_trees.get, (name, *parents_of(name))))
        claims = [claim for claim in above if claim.interval >= interval - 1]
        if found.now and name in self._claims:
            claims.append(self._claims[name])
        return max(claims, default=None)


def link_target(link: Path, top: Path) -> str:
    """Where a link leads, in a form that holds on each host."""
    try:
        target = os.readlink(link)
    except OSError:  # the next look finds that
        return ""
    real = Path(os.path.realpath(link))
    if os.path.isabs(target) and real.is_relative_to(top):
        target = os.path.relpath(real, link.parent)
    return target.replace(os.sep, "/")
