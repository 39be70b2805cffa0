"""`thinwire run --hosts N`: invite the other machines, start this one's ranks, watch the run."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from thinwire._base.system.sockets import FIREWALL_NOTE, keep_alive
from thinwire.hosts._bundle import Bundle, make_bundle
from thinwire.hosts._channel import PATIENCE, Channel, EndedError
from thinwire.hosts._leftovers import removed_here
from thinwire.hosts._listing import counted
from thinwire.hosts._messages import Note, Ready, Start
from thinwire.hosts._ports import describe_ports, open_listener, rank_ports
from thinwire.hosts._ranks import (
    DEFAULTS,
    Placement,
    Ranks,
    check_processes,
    count_processes,
    lasting,
)
from thinwire.hosts._sending import ANSWER, announcement, greet, hand_out, host_name
from thinwire.hosts._tunnel import LOOPBACK, loopback_address, relay
from thinwire.hosts._watch import TRUST, Watch, describe_start, say, telling
from thinwire.run.program import Program
from thinwire.serve.address import Address
from thinwire.serve.invitation import Invitation
from thinwire.serve.invited import Inviter, Purpose
from thinwire.serve.listener import Listener
from thinwire.wire._address import choose_address, host_id, is_loopback
from thinwire.wire.keys import Keys, make_keys

_PROVING = 20.0
"""Seconds that a caller has for each step of showing its invitation."""

_REMIND_AFTER = 120.0


@dataclass(frozen=True, kw_only=True)
class Hosting:
    """The command line of `thinwire run --hosts`.

    Args:
        hosts: the number of machines, with this one.
        command: the program and its arguments.
        method: as `--method` gives it; None for the script's own, or else auto.
        options: further options of `thinwire run` for the ranks of all hosts.
        out: the folder for the record and the report.
        processes: this host's number of ranks; None for one a card.
        send: further files for the joiners; None to send nothing at all.
        listen: where to listen; None for all addresses, at the first free default port.
        addresses: what the invitation names in place of this machine's addresses.
        interface: the only interface or address to use.
        silence: the seconds of silence after which the run ends.
    """

    hosts: int
    command: Sequence[str]
    method: str | None = None
    options: Sequence[str] = ()
    out: Path | None = None
    processes: int | None = None
    send: Sequence[str] | None = ()
    listen: Address | None = None
    addresses: Sequence[str] = ()
    interface: str | None = None
    silence: float = 90.0


def host_run(request: Hosting) -> None:
    """Be the first host until the ranks of all hosts have ended well. Blocks.

    Raises:
        InputError: the command, a file or an option is wrong.
        EndedError: a rank has failed, or a host has left.
    """
    Program.of(request.command).check()
    check_processes(request.processes)
    _check_method(request.method)  # before an invitation is sent on in vain
    options = [*(["--method", request.method] if request.method else []), *request.options]
    bundle = Bundle(command=[])
    if request.hosts > 1:
        sends = request.send is not None
        bundle = make_bundle(
            request.command, request.send or (), request.out, options=options, files=sends
        )
    processes, keys, name = count_processes(request.processes), make_keys(), host_name()
    interface = request.interface or os.environ.get("THINWIRE_INTERFACE")
    only = choose_address(interface, "0.0.0.0") if interface else None
    with contextlib.ExitStack() as stack:
        listen = request.listen if request.hosts > 1 else Address("127.0.0.1", 0)
        listener = open_listener(listen, only)
        stack.callback(listener.close)
        lobby = _Lobby(request, bundle, name, keys, listener)
        stack.callback(lobby.close)
        ports = rank_ports(None if listen and not listen.port else listener.address.port, processes)
        with telling(lobby.channels, name):
            if request.hosts > 1:
                invitation = Invitation.to(listener.address, keys, request.addresses)
                say("\n".join(_directions(request, bundle, invitation, ports)))
                listener.start(lobby.admit)
            store = _open_store()  # imports torch, while the invitation travels
            lobby.store_port = store.port
            start = lobby.gather(Ready(processes=processes, machine=host_id()))
            channels = lobby.channels()
            placement = Placement(
                start=start,
                command=[
                    *options,
                    *(["--out", str(request.out)] if request.out else []),
                    *request.command,
                ],
                folder=Path.cwd(),
                keys=keys,
                store_port=store.port,
                address=only or _own_address(channels),
                ports=ports,
                listen=listener.address.host * (len({c.local_address for c in channels}) > 1),
            )
            ranks = stack.enter_context(Ranks(placement))
            Watch(ranks, channels, True, request.silence, say).run()


def _before_torch() -> None:
    for name, value in DEFAULTS.items():
        os.environ.setdefault(name, value)


def _check_method(method: str | None) -> None:
    if method is not None:
        _before_torch()
        from thinwire.run.unedited import check_method

        check_method(method)


def _open_store() -> Any:
    _before_torch()
    from thinwire.wire.store import host_store

    return host_store(LOOPBACK, at=loopback_address())


def _own_address(channels: Sequence[Channel]) -> str:
    """The address at which the joiners have reached this host. One on this machine may take any."""
    addresses = [channel.local_address for channel in channels]
    return min(addresses, key=is_loopback, default="127.0.0.1")


def _directions(
    request: Hosting, bundle: Bundle, invitation: Invitation, ports: range | None
) -> list[str]:
    others = counted(request.hosts - 1, "more machine")
    return [
        *announcement(bundle, "each machine that joins"),
        describe_ports(invitation, ports),
        *([FIREWALL_NOTE] if FIREWALL_NOTE else []),
        TRUST,
        f"waiting for {others}. On {'it' if request.hosts == 2 else 'each'}, run:",
        f"  thinwire join {invitation}{' SCRIPT ARGS' * (request.send is None)}",
    ]


class _Lobby:
    """Admits callers, each in a thread of the listener, and collects the joiners that are ready."""

    def __init__(self, request: Hosting, bundle: Bundle, name: str, keys: Keys, listener: Listener):
        self._request, self._bundle, self._name = request, bundle, name
        self._inviter, self._listener = Inviter(keys), listener
        self._lock = threading.Lock()
        self._places: list[Channel] = []
        self._ready: dict[Channel, Ready] = {}
        self._closed = threading.Event()
        self._started = False
        self.store_port = 0

    def channels(self) -> list[Channel]:
        """The connections to the joiners that are ready, which belong to the main thread."""
        with self._lock:
            return list(self._ready)

    def close(self) -> None:
        """Let go of all joiners."""
        for channel in self.channels():
            channel.close(linger=1.0)
        self._closed.set()

    def admit(self, sock: socket.socket, _: Address) -> None:
        """Serve one connection. A stranger's is closed without a word."""
        if (accepted := self._inviter.accept(sock, _PROVING)) is None:
            return
        self._listener.trust()
        encrypted, purpose = accepted
        if purpose == Purpose.FILES:
            self._welcome(Channel(encrypted, "a machine", PATIENCE))
            return
        with encrypted:
            if purpose == Purpose.STORE and self._started:
                with socket.create_connection((loopback_address(), self.store_port)) as store:
                    relay(store, encrypted)
            elif 0 < (host := purpose - Purpose.SIGN_OF_LIFE) <= len(channels := self.channels()):
                channels[host - 1].heard = time.monotonic()

    def _welcome(self, channel: Channel) -> None:
        keep_alive(channel.socket, lasting(self._request.silence))
        try:
            hello = greet(channel, self._name)
            self._reserve(channel)
            say(f"{channel.peer} has connected")
            hand_out(channel, hello, self._bundle, self._name, say)
            ready = channel.receive(Ready, ANSWER)
        except EndedError as error:
            self._release(channel)
            if not self._closed.is_set():
                say(f"{channel.peer} has not joined: {error}")
            channel.end(str(error))
            channel.close(linger=2.0)
            return
        with self._lock:
            self._ready[channel] = ready
        self._closed.wait()  # the listener closes the connection when this thread ends

    def _reserve(self, channel: Channel) -> None:
        with self._lock:
            if len(self._places) + 1 >= self._request.hosts:
                names = ", ".join([self._name, *(other.peer for other in self._places)])
                raise EndedError(f"the run already has its {self._request.hosts} machines: {names}")
            taken = [self._name, *(other.peer for other in self._places)]
            names = (channel.peer, *(f"{channel.peer}-{n}" for n in range(2, len(taken) + 2)))
            channel.peer = next(name for name in names if name not in taken)
            self._places.append(channel)

    def _release(self, channel: Channel) -> None:
        with self._lock:
            self._ready.pop(channel, None)
            if channel in self._places:
                self._places.remove(channel)

    def gather(self, own: Ready) -> Start:
        """Wait until all joiners are ready, and start them. Returns the first host's own place."""
        known: list[Channel] = []
        remind_at = time.monotonic() + _REMIND_AFTER
        while True:
            channels = [channel for channel in self.channels() if self._stays(channel)]
            if not (missing := self._request.hosts - 1 - len(channels)):
                break
            if channels != known:
                known, text = channels, f"waiting for {counted(missing, 'more machine')}"
                say(text)
                for channel in channels:
                    with contextlib.suppress(EndedError):
                        channel.send(Note(text=text))
            if time.monotonic() > remind_at and not self._places:
                remind_at = float("inf")
                say(
                    "nobody has connected yet. If this machine is behind NAT, as in WSL2 or "
                    "Docker, start the run on the other one and join from here"
                )
            time.sleep(0.05)
        return self._start(channels, own)

    def _stays(self, channel: Channel) -> bool:
        try:
            channel.poll()
        except EndedError as error:
            self._release(channel)
            say(f"{channel.peer} has left before the start: {error}")
            channel.close()
            return False
        return True

    def _start(self, channels: list[Channel], own: Ready) -> Start:
        request, self._started = self._request, True
        hosts = [own, *(self._ready[channel] for channel in channels)]
        starts = [
            Start(
                host=host,
                names=[self._name, *(channel.peer for channel in channels)],
                processes=[other.processes for other in hosts],
                machines=[other.machine for other in hosts],
                silence=request.silence,
                removed=removed_here(ready.checkpoints),
            )
            for host, ready in enumerate(hosts)
        ]
        for channel, start in zip(channels, starts[1:], strict=True):
            channel.send(start)
        say(describe_start(starts[0]))
        return starts[0]
