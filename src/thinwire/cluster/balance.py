"""When one machine does nearly all the work: one rule for plans and reports."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.cluster.spec import Cluster

_NEARLY_ALL = 0.9


def dominant(amounts: Sequence[float]) -> tuple[int, float] | None:
    """Index and share of the one among several that has nine tenths of the sum or more.

    >>> dominant([1, 19]), dominant([1, 2]), dominant([5])
    ((1, 0.95), None, None)
    """
    whole = sum(amounts)
    if len(amounts) < 2 or not whole or max(amounts) < _NEARLY_ALL * whole:
        return None
    return amounts.index(max(amounts)), max(amounts) / whole


def imbalance_warnings(cluster: Cluster, rates: Sequence[float]) -> list[str]:
    """A sentence if one node has nearly all the speed; `rates` are by node, in any unit."""
    found = dominant(rates)
    if found is None:
        return []
    index, share = found
    return [
        f"One machine can do nearly all the work: {cluster.nodes[index].name} has "
        f"{100 * share:.0f} % of the computing power, so the others add at most "
        f"{100 / share - 100:.0f} % to its samples per second."
    ]
