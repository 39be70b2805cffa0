"""Which checkpoint a run goes on from, as every rank concludes from what all of them see.

A checkpoint is a folder, `NUMBER-step-STEPS-RUN`, with `model.pt` and `optimizer.pt`, equal for all
ranks, and `rank-R-of-P.pt` for each of the P ranks. Ranks on one host, or all of them, see the same
files; what one lacks is read by another.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from thinwire.checkpoints._files import partial

MODEL, OPTIMIZER = ALIKE = "model.pt", "optimizer.pt"
"""What is equal for all ranks, in two files so that two ranks share the work."""

_NAME = re.compile(r"(\d+)-step-(\d+)-([0-9a-f]+)")
_OWN = re.compile(r"rank-(\d+)-of-(\d+)\.pt")
_FILE = re.compile(rf"(model\.pt|optimizer\.pt|{_OWN.pattern})({re.escape(partial(''))})?")

Listing: TypeAlias = dict[str, list[str]]
"""What one rank sees: files by checkpoint."""


def own_file(rank: int, size: int) -> str:
    """The name of a rank's own file."""
    return f"rank-{rank}-of-{size}.pt"


class Name(NamedTuple):
    """Of a checkpoint.

    Args:
        number: counted up in a folder, over all runs that save there.
        steps: done.
        run: hexadecimal digits that no other run has, so that files of two never mix.
    """

    number: int
    steps: int
    run: str

    def __str__(self) -> str:
        return f"{self.number:04d}-step-{self.steps}-{self.run}"

    @staticmethod
    def read(text: str) -> Name | None:
        """The name that a folder has; None where it is no checkpoint's."""
        found = _NAME.fullmatch(text)
        return Name(int(found[1]), int(found[2]), found[3]) if found else None


def seen(folder: Path) -> Listing:
    """The checkpoints in a folder with their files, whole or announced."""
    if not folder.is_dir():
        return {}
    return {x.name: files_in(x) for x in folder.iterdir() if Name.read(x.name) and x.is_dir()}


def files_in(checkpoint: Path) -> list[str]:
    """A checkpoint's files, whole or announced."""
    return sorted(file.name for file in checkpoint.glob("*") if _FILE.fullmatch(file.name))


@dataclass(frozen=True)
class Candidate:
    """A checkpoint as all ranks together see it.

    Args:
        name: of its folder.
        holders: ranks that see each file, in order.
    """

    name: str
    holders: dict[str, list[int]]

    @property
    def size(self) -> int:
        """The ranks that wrote it; 0 where nothing of any is left."""
        return max((int(own[2]) for f in self.holders if (own := _OWN.match(f))), default=0)

    @property
    def missing(self) -> list[str]:
        """Files that no rank sees."""
        needed = [*ALIKE, *(own_file(rank, self.size) for rank in range(self.size))]
        return [file for file in needed if file not in self.holders]

    @property
    def lost(self) -> list[str]:
        """Missing files that were there once: others are announced still, for no file is written
        before all are announced."""
        return [file for file in self.missing if partial(file) not in self.holders]

    @property
    def ranks(self) -> list[int]:
        """The former ranks whose own file some rank sees."""
        return [rank for rank in range(self.size) if own_file(rank, self.size) in self.holders]


def newest(
    listings: Sequence[Listing], salvage: Callable[[Candidate], bool] = lambda _: False
) -> tuple[Candidate | None, list[Candidate]]:
    """The last checkpoint that is whole, and those after it that were, before files were lost.

    Args:
        listings: by rank.
        salvage: whether to take one that has lost only some ranks' own files.
    """
    names = {key: name for each in listings for name in each if (key := Name.read(name))}
    broken = []
    for _, name in sorted(names.items(), reverse=True):
        holders: dict[str, list[int]] = {}
        for rank, listing in enumerate(listings):
            for file in listing.get(name, ()):
                holders.setdefault(file, []).append(rank)
        candidate = Candidate(name, holders)
        usable = candidate.missing == candidate.lost and all(file in holders for file in ALIKE)
        if candidate.ranks and (not candidate.missing or (usable and salvage(candidate))):
            return candidate, broken
        if candidate.lost and holders:
            broken.append(candidate)
    return None, broken


def parts_of(rank: int, size: int, before: int, whole: bool, left: Sequence[int] = ()) -> list[int]:
    """The former ranks whose own files a rank reads, its model first.

    Args:
        rank: 0..size-1.
        size: ranks now.
        before: ranks then.
        whole: whether each needs all of them where their number has changed.
        left: those whose files exist; by default all.
    """
    ranks = list(left or range(before))
    if size == before == len(ranks):
        return [rank]
    taken = [each for each in ranks if each % size == rank] or [ranks[rank % len(ranks)]]
    return list(dict.fromkeys(taken + ranks if whole else taken))


class Read(NamedTuple):
    """A file that one rank reads, for itself or for another."""

    file: str
    src: int
    dst: int


def wanted(candidate: Candidate, size: int, whole: bool) -> list[Read]:
    """What is to be read, in an order equal on all ranks.

    Args:
        candidate: a checkpoint that is whole.
        size: ranks now.
        whole: see `parts_of`.
    """
    reads = []
    for rank in range(size):
        parts = parts_of(rank, size, candidate.size, whole, candidate.ranks)
        for file in [*ALIKE, *(own_file(part, candidate.size) for part in parts)]:
            holders = candidate.holders[file]
            reads.append(Read(file, rank if rank in holders else holders[0], rank))
    return reads


@dataclass(frozen=True)
class Found:
    """What a rank goes on with.

    Args:
        path: the checkpoint's folder.
        steps: done, by the folder's name; 0 if it was renamed.
        size: the ranks that wrote it.
        alike: what was equal on all ranks.
        optimizer: the same of the optimizers.
        parts: what former ranks had of their own, by rank. On as many ranks as before the own one;
            else first the one whose model this rank is, `rank` modulo `size`, and then those that
            it takes over, so that each former rank is taken over once.
        taken: the former ranks that are taken over, among `parts`.
        lost: the former ranks whose own files no host has.
    """

    path: Path
    steps: int
    size: int
    alike: dict[str, Any]
    optimizer: dict[str, Any]
    parts: dict[int, dict[str, Any]]
    taken: tuple[int, ...]
    lost: tuple[int, ...] = ()

    @property
    def own(self) -> dict[str, Any]:
        """What this rank, or the one whose model it is, had of its own."""
        return next(iter(self.parts.values()))
