"""The real wire: each rank a process, TCP between them.

    with connect(expected={"method": "ssgd"}) as comm:
        comm.post(1, packet, "hello")
        arrival = comm.wait(1, "hello")

`connect` finds the other processes through the environment that torchrun sets; without one it is
alone, at size 1. Leaving the `with` block says goodbye; leaving it by an exception tells the others
which rank failed and how. Why plain TCP and no messaging library: docs/decisions/0002-real-wire.md.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping

from thinwire._base.allocator import keep_freed_memory
from thinwire.errors import InputError
from thinwire.wire._socket_comm import SocketComm
from thinwire.wire._task import Run
from thinwire.wire._transport import Transport
from thinwire.wire.base import Losses, Work
from thinwire.wire.entrance import Entrance
from thinwire.wire.faults import FaultPlan
from thinwire.wire.rendezvous import meet, place_from_environment

__all__ = ["SocketComm", "connect"]


def connect(
    *,
    losses: Losses = "strict",
    deadline: float = 300.0,
    warn_after: float = 10.0,
    num_servers: int | Callable[[int], int] = 0,
    interface: str | None = None,
    expected: Mapping[str, str] | None = None,
    faults: FaultPlan | None = None,
    spend: Callable[[Work], float] | None = None,
    meeting_deadline: float = 1800.0,
    max_queued: int = 4 << 30,
    watch: Callable[[list[int], int], None] | None = None,
    capacity: int = 0,
) -> SocketComm:
    """Join the run that the environment describes; alone (size 1) without one.

    Args:
        losses: `strict` or `elastic`, see `wire/base.py`.
        deadline: seconds for which nothing may move before a wait without a deadline of its own
            ends: the process that it needs is silent, or all that it depends on wait, too. One that
            computes, or whose message is on its way, is waited for.
        warn_after: seconds after which a wait says who is missing, and what that one is doing.
        num_servers: servers, or their number by that of the workers; they live in the process of
            rank 0, see `SocketComm.serve`.
        interface: name or address of the network to use; by default THINWIRE_INTERFACE, else the
            one that leads to MASTER_ADDR.
        expected: settings that must be equal on all ranks, by name (the method, its settings).
        faults: what goes wrong and when.
        spend: seconds that `spend` is to sleep for some work, to emulate a slower node.
        meeting_deadline: seconds until all ranks must have come: some may first prepare their data.
        max_queued: bytes posted to one process that its link has not taken, at most.
        watch: called on rank 0 while ranks are waited for, with those that have come and the world
            size.
        capacity: if not 0, the run has so many ranks and begins with those that were started. A
            process may take a free rank later, see `Entrance`. For elastic losses, without servers.

    Raises:
        RendezvousError: the ranks cannot find or accept each other.
        InputError: a bad argument.
    """
    if losses not in ("strict", "elastic"):
        raise InputError(f"losses = {losses!r}; valid: strict, elastic")
    for name, value in {"deadline": deadline, "warn_after": warn_after}.items():
        if not value > 0:
            raise InputError(f"{name} = {value!r} s: more than 0 is needed")
    if not isinstance(num_servers, int):
        place = place_from_environment()
        num_servers = num_servers(1 if place is None else place.size)
    if num_servers < 0:
        raise InputError(f"num_servers = {num_servers}; valid: 0 or more")
    if os.environ.get("THINWIRE_KEEP_MEMORY") == "1":
        keep_freed_memory()
    common = {"losses": losses, "number of servers": str(num_servers)}
    meeting = meet(
        {**common, **(expected or {})},
        interface=interface,
        deadline=meeting_deadline,
        warn_after=warn_after,
        watch=watch,
        allow_late=capacity > 0,
    )
    meeting.size = capacity or meeting.size
    transport = Transport(meeting, num_servers, losses, max_queued, deadline)
    run = Run(transport, deadline, warn_after, faults, spend, meeting.store)
    transport.loop.begin()
    run.stop.install()
    comm = SocketComm(run, transport.endpoints[transport.rank])
    if capacity:
        comm.entrance = Entrance(transport, meeting.late_join)
    return comm
