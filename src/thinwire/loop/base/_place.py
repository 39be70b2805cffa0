"""`rank` and `size`: this process's place in a real or a simulated run."""

from __future__ import annotations

from thinwire.wire.rendezvous import place_from_environment
from thinwire.wire.virtual.remote import session


def rank() -> int:
    """Return this process's rank, which is 0 in a single process.

        if tw.rank() == 0:
            print("only one process prints this")

    It works before `distribute`, too.
    """
    place = session() or place_from_environment()
    return 0 if place is None else place.rank


def size() -> int:
    """Return the number of ranks, which is 1 in a single process.

        data = data[tw.rank() :: tw.size()]

    It works before `distribute`, too.
    """
    place = session() or place_from_environment()
    return 1 if place is None else place.size
