"""Every worker that has ever joined, and which of its commits are in the model.

The counts are saved with the model. A journal beside it is overwritten at each commit with the
worker's latest sequence number, so a restarted server can tell how many commits its model lacks,
even those of dead workers. It is not synced: after a power cut the count may be too low.
"""

from __future__ import annotations

import contextlib
import os
import struct
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from thinwire._base.system.files import open_descriptor, write_at
from thinwire.run.serve.protocol import MAX_NAME, Commit, Join, ProtocolError, printable

MAX_MEMBERS = 65536
"""Worker processes over a whole run."""

_SLOT = struct.Struct(f"<Q?16s{4 * MAX_NAME}s")


@dataclass(kw_only=True)
class Member:
    """One worker process.

    Args:
        number: in the order of joining.
        session: its random identity.
        name: printable text of its own choice.
        present: whether it is connected; just after a restart, whether it was.
        applied: the sequence number of its last commit in the model.
        saved: of its last on the disk.
        reached: of its last that was ever applied.
        commits: how many are in the model.
        position: of the last among all workers' commits.
        given: all workers' commits when it last got the model.
        staleness: commits of others between its getting the model and committing, summed up.
        stalest: the most for one commit.
        samples: behind its commits.
        sent: bytes of its commits.
        computed: seconds, by its own clock.
        waited: seconds for replies.
        speed: samples a second, smoothed.
        loss: training loss, smoothed.
        heard: its last request, on `time.monotonic`.
    """

    number: int
    session: str
    name: str
    present: bool = False
    applied: int = 0
    saved: int = 0
    reached: int = 0
    commits: int = 0
    position: int = 0
    given: int = 0
    staleness: int = 0
    stalest: int = 0
    samples: int = 0
    sent: int = 0
    computed: float = 0.0
    waited: float = 0.0
    speed: float = 0.0
    loss: float | None = None
    heard: float = field(default_factory=lambda: time.monotonic())

    def __str__(self) -> str:
        return f"worker {self.number} ({self.name})"

    @property
    def mean_staleness(self) -> float:
        """Over its commits."""
        return self.staleness / max(1, self.commits)

    def count(self, commit: Commit, position: int, nbytes: int) -> None:
        """Note a commit that has been applied."""
        self.applied, self.reached = commit.sequence, max(self.reached, commit.sequence)
        self.commits += 1
        staleness = position - 1 - self.given
        self.position = self.given = position
        self.staleness += staleness
        self.stalest = max(self.stalest, staleness)
        self.samples += commit.samples
        self.sent += nbytes
        self.computed += commit.computed
        self.waited += commit.waited
        elapsed = max(1e-6, commit.computed + commit.waited)
        weight = min(1.0, max(1 / self.commits, elapsed / 2))  # about the last two seconds
        self.speed += weight * (commit.samples / elapsed - self.speed)
        if commit.loss is not None:
            before = commit.loss if self.loss is None else self.loss
            self.loss = before + max(weight, 0.05) * (commit.loss - before)


class Roster:
    """The members by session.

    Args:
        journal: its file.
        saved: what `state_dict` gave; None starts a new run.
    """

    def __init__(self, journal: Path, saved: Sequence[Mapping[str, Any]] | None):
        flags = os.O_RDWR | os.O_CREAT | (os.O_TRUNC if saved is None else 0)
        self._journal = open_descriptor(journal, flags, 0o600)
        self.members: dict[str, Member] = {}
        for values in saved or ():
            member = self.members[values["session"]] = Member(**values)
            member.saved, member.heard = member.applied, time.monotonic()
        data = journal.read_bytes()
        whole = data[: len(data) - len(data) % _SLOT.size]
        for reached, present, session, name in _SLOT.iter_unpack(whole):
            if any(session):
                member = self._member(session.hex(), name.rstrip(b"\0").decode(errors="replace"))
                member.reached, member.present = max(member.reached, reached), present

    @property
    def missing(self) -> int:
        """Commits that were applied before a restart and are not in the model now."""
        return sum(member.reached - member.commits for member in self.members.values())

    def admit(self, join: Join) -> Member:
        """The member with that session, or a new one."""
        if join.session not in self.members and len(self.members) >= MAX_MEMBERS:
            raise ProtocolError(f"the server is full: at most {MAX_MEMBERS} workers can join a run")
        return self._member(join.session, join.name)

    def _member(self, session: str, name: str) -> Member:
        new = Member(number=len(self.members), session=session, name=printable(name))
        return self.members.setdefault(session, new)

    def write(self, member: Member) -> None:
        """Update a member's slot in the journal."""
        session = bytes.fromhex(member.session)
        slot = _SLOT.pack(member.reached, member.present, session, member.name.encode())
        with contextlib.suppress(OSError):  # the next save reports a full disk
            write_at(self._journal, slot, member.number * _SLOT.size)

    def state_dict(self) -> list[dict[str, Any]]:
        """Plain values, to be saved with the model."""
        return [dict(vars(member)) for member in self.members.values()]

    def close(self) -> None:
        """Close the journal."""
        os.close(self._journal)
