"""Machines that the cluster's description takes out of a run for a while."""

from __future__ import annotations

import math
from collections.abc import Sequence

from thinwire.cluster import Node
from thinwire.errors import InputError
from thinwire.wire.base import Comm
from thinwire.wire.faults import InjectedCrash


def check_away(nodes: Sequence[Node], staying: Sequence[Node], *, may_leave: bool) -> None:
    """Raise an InputError for a run that could never end.

    Args:
        nodes: of the workers.
        staying: those with a server or the roll call.
        may_leave: whether the others can go on without a worker.
    """
    for node in staying:
        if node.away:
            raise InputError(
                f"node {node.name!r} is away at times, but it coordinates the run: list a machine "
                "that stays first, and put servers on such machines"
            )
    for node in nodes:
        if node.away and node.away[-1][1] == math.inf and not may_leave:
            raise InputError(
                f"node {node.name!r} leaves for good, and this run would wait for it: give its "
                "last absence an until, or use an elastic method with --set wire.losses=elastic"
            )


def pause_while_away(comm: Comm, node: Node) -> None:
    """Before a step of a worker that no roll call can leave out: block until its machine is back.

    Raises:
        InjectedCrash: it never is.
    """
    for start, end in node.away:
        if start <= (now := comm.now()) < end:
            if end == math.inf:
                raise InjectedCrash(f"node {node.name!r} has left, as the cluster describes")
            comm.sleep(end - now)
