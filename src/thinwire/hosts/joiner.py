"""`thinwire join INVITATION` for `run --hosts`: get the files, start ranks, and watch the run."""

from __future__ import annotations

import contextlib
import os
import ssl
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from thinwire._base.system.sockets import keep_alive
from thinwire.errors import RendezvousError
from thinwire.hosts._channel import PATIENCE, Channel
from thinwire.hosts._leftovers import SET_ASIDE, checkpoints_below, set_aside
from thinwire.hosts._listing import some
from thinwire.hosts._messages import Note, Ready, Start
from thinwire.hosts._ports import open_listener, rank_ports, span
from thinwire.hosts._ranks import Placement, Ranks, check_processes, count_processes, lasting
from thinwire.hosts._receiving import fetch
from thinwire.hosts._sending import host_name
from thinwire.hosts._tunnel import Tunnel
from thinwire.hosts._watch import TRUST, Watch, describe_start, say, telling
from thinwire.run.program import Program
from thinwire.serve.invitation import Invitation
from thinwire.serve.invited import Purpose, WrongHostError, call, find_host
from thinwire.wire._address import host_id

_CONNECTING = 10.0
_PROBE_AFTER = 3.0


@dataclass(frozen=True, kw_only=True)
class Joining:
    """The command line of `thinwire join INVITATION`.

    Args:
        invitation: as the first host has printed it.
        script: the user's own program and arguments; empty to get the first host's.
        yes: whether to run the first host's code without asking.
        name: what all hosts call this one; None for the machine's name.
        processes: this host's number of ranks; None for one a card.
    """

    invitation: Invitation
    script: Sequence[str] = ()
    yes: bool = False
    name: str | None = None
    processes: int | None = None


def join_run(request: Joining) -> None:
    """Be a host of a run until the ranks of all hosts have ended well. Blocks.

    Raises:
        InputError: a package is missing, a file can't be stored, or the user declines.
        RendezvousError: the first host can't be reached, or is not the invitation's.
        EndedError: the first host refuses, a rank has failed, or a host has left.
    """
    if request.script:
        Program.of(request.script).check()
    check_processes(request.processes)
    invitation, name = request.invitation, host_name(request.name)
    channel, address = connect(invitation)
    with contextlib.ExitStack() as stack:
        stack.callback(channel.close)
        with telling(lambda: [channel], name):
            say(TRUST)
            folder, command = fetch(channel, name, request.script, request.yes, say)
            processes = count_processes(request.processes)
            old = [] if request.script else list(checkpoints_below(folder))
            channel.send(Ready(processes=processes, machine=host_id(), checkpoints=old))
            start = _await_start(channel)
        with telling(lambda: [channel], start.names[start.host]):
            if removed := [name for index, name in enumerate(old) if index in start.removed]:
                set_aside(folder, removed)
                say(
                    f"{start.names[0]} no longer has {some(removed)}, so this machine's copy was "
                    f"moved to {folder / SET_ASIDE}"
                )
            say(describe_start(start))
            keep_alive(channel.socket, lasting(start.silence))
            call_store = partial(_call_store, invitation, address, start.silence)
            tunnel = Tunnel(call_store, expected=2 * processes)  # torch may clone its store
            # In a thread: on a link that is down, the tunnel may still be calling.
            stack.callback(threading.Thread(target=tunnel.close, daemon=True).start)
            placement = Placement(
                start=start,
                command=command,
                folder=folder,
                keys=invitation.keys,
                store_port=tunnel.port,
                address=os.environ.get("THINWIRE_INTERFACE") or channel.local_address,
                ports=_ports(start, processes, stack),
                first_address=channel.socket.getpeername()[0],
            )
            ranks = stack.enter_context(Ranks(placement))
            stack.callback((over := threading.Event()).set)
            probe = partial(_probe, channel, invitation, address, start.host, over)
            threading.Thread(target=probe, daemon=True).start()
            Watch(ranks, [channel], False, start.silence, say).run()
    say(f"the run has ended well. Its results are on {start.names[0]}")


def connect(invitation: Invitation) -> tuple[Channel, str]:
    """A connection to the invitation's host, and the address that led there. Blocks."""
    try:
        sock, address = find_host(invitation, Purpose.FILES, _CONNECTING)
    except ConnectionRefusedError as error:
        raise RendezvousError(
            f"no run waits at the invitation's addresses ({error}). If it has ended, start it "
            f"again and use its new invitation. Otherwise a firewall refuses TCP port "
            f"{invitation.port}"
        ) from None
    except OSError as error:
        raise RendezvousError(
            f"the first host can't be reached ({error}). Its firewall must let in TCP port "
            f"{invitation.port}. If it is behind NAT, as in WSL2 or Docker, start the run on this "
            "machine and join from that one, or turn on WSL's mirrored networking. Machines in "
            "different networks need a VPN"
        ) from None
    keep_alive(sock, lasting(PATIENCE))
    return Channel(sock, "the first host", PATIENCE), address


def _call_store(invitation: Invitation, address: str, silence: float) -> ssl.SSLSocket:
    sock = call(invitation, address, Purpose.STORE, silence)
    keep_alive(sock, lasting(silence))  # or a router may forget it while a rank loads its model
    return sock


def _await_start(channel: Channel) -> Start:
    """The first host may wait long for others. TCP notices if it is gone."""
    while not isinstance(message := channel.poll(), Start):
        if isinstance(message, Note):
            say(message.text)
        time.sleep(0.05)
    return message


def _ports(start: Start, processes: int, stack: contextlib.ExitStack) -> range | None:
    """Ranks call earlier hosts, so only a host before another machine needs fixed ports."""
    if set(start.machines[start.host :]) == {start.machines[start.host]}:
        return rank_ports(None, processes)
    block = open_listener(None, None)  # only held, so that no other run here takes these ports
    stack.callback(block.close)
    if ports := rank_ports(block.address.port, processes):
        say(f"later machines call this one: a firewall must let in TCP port {span(ports)}")
    return ports


def _probe(
    channel: Channel, invitation: Invitation, address: str, host: int, over: threading.Event
) -> None:
    """While the first host is silent, call it anew. An old connection may take a minute more to
    find out that the link is back."""
    while not over.wait(1.0):
        if time.monotonic() - channel.heard > _PROBE_AFTER:
            with contextlib.suppress(OSError, WrongHostError):
                call(invitation, address, Purpose.SIGN_OF_LIFE + host, _PROBE_AFTER).close()
                channel.heard = time.monotonic()
