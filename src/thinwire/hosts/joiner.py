"""`thinwire join INVITATION` for `share` and `run --hosts`, and the ranks of a joiner."""

from __future__ import annotations

import contextlib
import os
import ssl
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from thinwire._base import log
from thinwire._base.installing import refuse_old_torch
from thinwire._base.observing import explain
from thinwire._base.printing import say
from thinwire._base.system.awake import staying_awake
from thinwire._base.system.job_control import stop_again
from thinwire._base.system.sockets import keep_alive
from thinwire.errors import InputError
from thinwire.hosts._cards import one_card
from thinwire.hosts._channel import Channel
from thinwire.hosts._files.sending import host_name
from thinwire.hosts._files.spoke import JoinersFolder
from thinwire.hosts._meeting.entering import Entrance
from thinwire.hosts._meeting.ports import open_listener, rank_ports, span
from thinwire.hosts._meeting.staying import pair, stay
from thinwire.hosts._messages import Halt, Ready, Start
from thinwire.hosts._ranks.kernels import compiling_ahead
from thinwire.hosts._ranks.pause import Pause
from thinwire.hosts._ranks.placement import Placement, lasting
from thinwire.hosts._ranks.ranks import Ranks, check_processes, readiness
from thinwire.hosts._ranks.tunnel import Tunnel
from thinwire.hosts._ranks.watch import (
    TRUST,
    UNENCRYPTED,
    Watch,
    describe_start,
    telling,
)
from thinwire.hosts._share.command import outside_command
from thinwire.hosts._share.helping import help_run
from thinwire.hosts._version import code_version
from thinwire.run.program import Program, without_python
from thinwire.wire._address import source_address
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Invitation, Kind
from thinwire.wire._invitations.invited import Purpose, WrongHostError, call

_PROBE_AFTER = 3.0


@dataclass(frozen=True, kw_only=True)
class Joining:
    """The command line of `thinwire join INVITATION`.

    Args:
        invitation: as the first host has printed it; None to stay for the paired ones.
        script: the user's own program and arguments; empty to get the first host's.
        yes: whether to run the first host's code without asking.
        name: what all hosts call this one; None for the machine's name.
        processes: this host's number of ranks; None for one a card.
        stay: whether to join the first host's later runs too.
        device: the card for a shared training; None for one that no other join has.
        patience: the seconds for which a first host that was lost is called again.
    """

    invitation: Invitation | None
    script: Sequence[str] = ()
    yes: bool = False
    name: str | None = None
    processes: int | None = None
    stay: bool = False
    device: str | None = None
    patience: float = 3600.0


def join_run(request: Joining) -> None:
    """Be a host of a run until it has ended well, or with `stay` of one after the other. Blocks.

    Raises:
        InputError: a package is missing, a file can't be stored, or the user declines.
        RendezvousError: the first host can't be reached, or is not the invitation's.
        EndedError: the first host refuses, a rank has failed, or a host has left.
    """
    if request.script:
        request = replace(request, script=without_python(request.script))
        if outside_command(request.script):
            raise InputError(
                f"{request.script[0]} is no Python program. Name the script that trains, with its "
                "arguments, or leave the command out to get the first host's"
            )
        Program.of(request.script).check()
    check_processes(request.processes)
    invitation = request.invitation
    name = host_name(request.name)
    if invitation is None or (request.stay and pair(invitation, name, request.yes)):
        with one_card(request.device) if request.device else contextlib.nullcontext():
            pass  # a wrong device is refused while its user is still here
        stay(partial(_join_once, replace(request, yes=True), name))
    else:
        _join_once(request, name, invitation)


def _join_once(request: Joining, name: str, invitation: Invitation) -> None:
    stop_again()  # a paired PC that is paused takes no part in the next run either
    log.start("join", code_version(), say)
    enter = partial(Entrance, invitation, name, request.script, request.yes, request.patience)
    with staying_awake():
        if invitation.kind is Kind.SHARE:
            with one_card(request.device) as card, contextlib.closing(enter()) as entrance:
                try:
                    help_run(entrance, card, request.patience)
                finally:
                    entrance.receiver.tell_what_stays(may_be_resumed=False)
        else:
            refuse_old_torch("joining thinwire run --hosts")
            ready = readiness(request.processes)
            with compiling_ahead(), contextlib.closing(enter()) as entrance:
                has_ended_well = False
                folders: list[JoinersFolder] = []
                try:
                    _run_ranks(entrance, ready, name, folders)
                    has_ended_well = True
                finally:
                    only_here = folders[-1].only_here if folders else []
                    entrance.receiver.tell_what_stays(not has_ended_well, only_here)


def _run_ranks(entrance: Entrance, ready: Ready, name: str, folders: list[JoinersFolder]) -> None:
    """Each start of the ranks adds to `folders`."""
    pause = Pause(name, lambda: [entrance.channel], False, "the run will wait for this machine")
    with telling(lambda: [entrance.channel], name), pause.handling():
        explain(TRUST)
        if (start := entrance.enter(ready, Start)) is None:
            return
    invitation = entrance.invitation
    channel = entrance.channel
    address = entrance.address
    processes = ready.processes
    with contextlib.ExitStack() as stack, telling(lambda: [channel], start.names[start.host]):
        if not start.tls:
            say(UNENCRYPTED)
        say(describe_start(start))
        log.note(describe_start(start))
        keep_alive(channel.socket, lasting(start.silence))
        call_store = partial(_call, invitation, address, start.silence, Purpose.STORE)
        call_folder = partial(_call, invitation, address, start.silence, Purpose.FOLDER)
        top = Path(entrance.receiver.working_folder, "../" * start.depth)
        place = top, start.host, start.names, say, start.top, call_folder

        def folder() -> JoinersFolder:
            folders.append(JoinersFolder(*place))
            return folders[-1]

        def open_tunnel() -> int:
            tunnel = Tunnel(call_store, expected=2 * processes)  # torch may clone its store
            # In a thread: on a link that is down, the tunnel may still be calling.
            stack.callback(threading.Thread(target=tunnel.close, daemon=True).start)
            return tunnel.port

        first = Address(*channel.socket.getpeername()[:2])
        placement = Placement(
            start=start,
            command=entrance.receiver.words,
            folder=entrance.receiver.working_folder,
            keys=invitation.keys,
            store_port=open_tunnel(),
            address=os.environ.get("THINWIRE_INTERFACE") or channel.local_address,
            ports=_ports(start, processes, stack),
            relay=first,
            first_address=first.host,
            import_folders=entrance.receiver.import_folders,
        )
        ranks = stack.enter_context(Ranks(placement, folder()))
        stack.callback((over := threading.Event()).set)
        probe = partial(_probe, channel, invitation, address, start.host, over)
        threading.Thread(target=probe, daemon=True).start()
        answers = partial(_answers, invitation, address, start.host)
        watching = [channel], False, start.silence, say, answers
        while isinstance(Watch(ranks, *watching).run(), Halt):
            ranks.end_for_restart()
            channel.send(Halt())
            # Only what is new or gone is sent, and this host's own results stay as they are.
            if (again := entrance.enter(ready, Start, in_use=lambda _: True)) is None:
                break
            # The first tunnel's spare connections lead to the store of the first attempt.
            placement = replace(
                placement, start=again, command=entrance.receiver.words, store_port=open_tunnel()
            )
            ranks = stack.enter_context(Ranks(placement, folder()))
    say(f"the run has ended well. Its results are on {start.names[0]}")


def _call(invitation: Invitation, address: str, silence: float, purpose: Purpose) -> ssl.SSLSocket:
    sock = call(invitation, address, purpose, silence)
    sock.settimeout(None)
    keep_alive(sock, lasting(silence))  # or a router may forget it while a rank loads its model
    return sock


def _ports(start: Start, processes: int, stack: contextlib.ExitStack) -> range | None:
    """Ranks call earlier hosts, so only a host before another machine needs fixed ports."""
    if set(start.machines[start.host :]) == {start.machines[start.host]}:
        return rank_ports(None, processes)
    block = open_listener(None, None)  # only held, so that no other run here takes these ports
    stack.callback(block.close)
    if ports := rank_ports(block.address.port, processes):
        explain(f"later machines call this one directly if they reach its TCP port {span(ports)}")
    return ports


def _answers(invitation: Invitation, address: str, host: int) -> bool:
    """Whether this run's first host takes a new connection. Blocks."""
    try:
        call(invitation, address, Purpose.SIGN_OF_LIFE + host, _PROBE_AFTER).close()
    except (OSError, WrongHostError):
        return False
    return True


def _probe(
    channel: Channel, invitation: Invitation, address: str, host: int, over: threading.Event
) -> None:
    """While the first host is silent, call it anew. An old connection may take a minute more to
    find out that the link is back."""
    while not over.wait(1.0):
        if time.monotonic() - channel.heard > _PROBE_AFTER:
            with contextlib.suppress(OSError):
                if source_address(channel.socket.getpeername()[0]) != channel.local_address:
                    continue  # the ranks' connections don't follow this PC to a new address
                if _answers(invitation, address, host):
                    channel.heard = time.monotonic()
