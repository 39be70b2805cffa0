"""The ports of a host: one for the launcher, and after it one for each rank.

Only the first host's launcher needs its port. The ranks' ports allow direct calls, and are fixed so
that a user can open them.
"""

from __future__ import annotations

import contextlib
import os

from thinwire.errors import InputError
from thinwire.hosts._messages import MAX_PROCESSES
from thinwire.wire._address import PORTS, open_ports
from thinwire.wire._invitations.address import DEFAULT_PORT, Address
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.listener import Listener

_BLOCKS = range(DEFAULT_PORT, DEFAULT_PORT + 200, 20)
"""The first port of each launcher on one machine. The later ones need a firewall rule too."""

assert _BLOCKS.step > MAX_PROCESSES


def open_listener(listen: Address | None, only: str | None) -> Listener:
    """Listen where the user says, or else at the first default port that no other run holds.

    Args:
        listen: as `--listen` gives it.
        only: the address to take by default, in place of all of this machine's.
    """
    if listen is not None:
        return Listener(listen, "--listen")
    for port in _BLOCKS[:-1]:
        with contextlib.suppress(InputError):
            return Listener(Address(only or "0.0.0.0", port), "--listen")
    return Listener(Address(only or "0.0.0.0", _BLOCKS[-1]), "--listen")


def usual_ports(last: int) -> list[int]:
    """Where a host that has listened at this port may listen next, also beside another run."""
    return list(dict.fromkeys([last, *_BLOCKS[:2]])) if last in _BLOCKS else [last]


def rank_ports(port: int | None, processes: int) -> range | None:
    """Those of THINWIRE_PORTS, or else the ones after a launcher's fixed port. None means any."""
    if os.environ.get(PORTS, "").strip():
        return open_ports()
    if port is None or port + processes >= 1 << 16:
        return None
    return range(port + 1, port + 1 + processes)


def describe_port(invitation: Invitation, own_port: int, is_forwarded: bool) -> str:
    """The line that says what a firewall must let through, or with `--address` what must be
    forwarded."""
    if not is_forwarded:
        where = ", ".join(invitation.addresses)
        return f"this machine listens at {where}. A firewall must let in TCP port {own_port}"
    where = ", ".join(str(Address(host, invitation.port)) for host in invitation.addresses)
    return f"the others call {where}, which must lead to TCP port {own_port} of this machine"


def span(ports: range) -> str:
    """Ports as firewalls take them."""
    return f"{ports[0]}-{ports[-1]}" if len(ports) > 1 else str(ports[0])
