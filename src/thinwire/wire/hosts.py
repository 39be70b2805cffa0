"""The two levels of a run whose hosts have several workers: inside a host, and between hosts."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from thinwire.wire.among import Among
from thinwire.wire.base import Comm

__all__ = ["Levels", "levels_of", "ranks_by_host"]


@lru_cache(maxsize=64)
def ranks_by_host(hosts: tuple[int, ...] | None) -> tuple[tuple[int, ...], ...]:
    """The ranks of each host, of `Comm.hosts`; empty on one host, and with one rank a host.

    >>> ranks_by_host((0, 1, 0)), ranks_by_host((0, 0))
    (((0, 2), (1,)), ())
    """
    found: dict[int, list[int]] = {}
    for rank, host in enumerate(hosts or ()):
        found.setdefault(host, []).append(rank)
    return tuple(map(tuple, found.values())) if 1 < len(found) < len(hosts or ()) else ()


class Levels(NamedTuple):
    """One worker's communicators. Rank 0 of `inside` sends and receives for its host.

    Args:
        inside: of the workers of its host.
        between: of one worker of each host; None on the others.
    """

    inside: Among
    between: Among | None


def levels_of(comm: Comm, root: int = 0) -> Levels | None:
    """The two levels of a communicator; None where it has only one.

    Args:
        comm: a worker's endpoint.
        root: is rank 0 of both levels. On the other hosts, the lowest rank is that of `inside`.
    """
    groups = ranks_by_host(comm.hosts)
    if not groups:
        return None
    if root:
        groups = [sorted(ranks, key=lambda rank: rank != root) for ranks in groups]
        groups.sort(key=lambda ranks: ranks[0] != root)
    own = next(ranks for ranks in groups if comm.rank in ranks)
    between = Among(comm, [ranks[0] for ranks in groups]) if comm.rank == own[0] else None
    return Levels(Among(comm, own), between)
