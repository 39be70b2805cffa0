"""The first host's port, for `share` and `run --hosts`: who is let in, and under which name."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import secrets
import socket
import ssl
import threading
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from thinwire._base import log
from thinwire._base.observing import is_verbose, one_line
from thinwire._base.printing import say
from thinwire._base.system.sockets import FIREWALL_NOTE, keep_alive
from thinwire._version import __version__
from thinwire.errors import ThinwireError
from thinwire.hosts._channel import PATIENCE, Channel, EndedError
from thinwire.hosts._files.sending import greet, host_name
from thinwire.hosts._meeting.ports import describe_port, open_listener
from thinwire.hosts._meeting.routes import send_burst
from thinwire.hosts._messages import Hello, Invite
from thinwire.hosts._version import code_version
from thinwire.hosts.pairs import Pairing, keys_for_run, pairings
from thinwire.wire._address import choose_address
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import MAX_ADDRESSES, Invitation, Kind
from thinwire.wire._invitations.invited import Inviter, Purpose
from thinwire.wire._invitations.listener import Listener
from thinwire.wire._relay import Relay, asks_for_relay
from thinwire.wire.keys import Keys

_PROVING = 20.0
"""Seconds that a caller has for each step of showing its invitation."""


class Run(Protocol):
    """What a lobby admits to. Each call has a thread, and its connection ends when it returns."""

    def welcome(self, channel: Channel, hello: Hello) -> None:
        """Serve a joiner that has come for the files. An error is told on both PCs."""
        ...

    def serve(self, sock: ssl.SSLSocket, purpose: int) -> None:
        """Serve a further connection of a joiner."""
        ...


class Lobby:
    """Listens at once, and admits callers from `open` until `close`.

    Args:
        kind: What this host runs.
        listen: Where to listen; None for all addresses, at the first free default port.
        addresses: What the invitation names in place of this machine's addresses.
        interface: The only interface or address to use.
        pairs: Whether the user agrees that joiners of this run stay for later runs.
        taken_over: What `pause` has returned in another process, whose run this one continues.

    Attributes:
        name: This host's name.
        only: The address of `interface`.
        closed: Set when the run is over.
        training: The number of trainings that have begun, for those who stay.
        relay: Serves the ranks of `run --hosts` that call this port, once they have been started.
    """

    def __init__(
        self,
        kind: Kind,
        listen: Address | None,
        addresses: Sequence[str],
        interface: str | None,
        pairs: bool,
        taken_over: tuple[Keys, socket.socket] | None = None,
    ):
        interface = interface or os.environ.get("THINWIRE_INTERFACE")
        self.name = host_name()
        self.keys = taken_over[0] if taken_over else keys_for_run(pairs)
        self.training = 0
        self.relay: Relay | None = None
        self.only = choose_address(interface, "0.0.0.0") if interface else None
        self.closed = threading.Event()
        self._inviter = Inviter(self.keys, paired=_lasting_secrets)
        if taken_over:
            self._listener = Listener(taken_over[1], "--listen")
        else:
            self._listener = open_listener(listen, self.only)
        self.address = self._listener.address
        self.invitation = Invitation.to(self.address, self.keys, addresses, kind)
        self._is_forwarded = bool(addresses)
        self._goes_by_name = not addresses and self.address.host in ("0.0.0.0", "::")
        self._pairs = pairs
        self._version = code_version()  # now, since the user may update the package during the run
        self._names: dict[str, str] = {}
        self._lock = threading.Lock()

    @property
    def from_here(self) -> Address:
        """Where a process of this host reaches the port."""
        host = self.address.host
        return Address({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), self.address.port)

    def open(self, run: Run) -> None:
        """Begin to admit callers."""
        self._listener.start(lambda sock, _: self._admit(run, sock))

    def pause(self) -> tuple[Keys, socket.socket]:
        """Admit nobody until the next `open`. Returns what another lobby takes over. Blocks."""
        return self.keys, self._listener.pause()

    def close(self) -> None:
        """End all connections, and wait for their threads."""
        self.closed.set()
        self._listener.close()

    def directions(self, headline: str, sends: bool) -> list[str]:
        """The lines that tell the user how others join. The command follows the headline."""
        paired = _paired_names()
        version = f"the other PCs need thinwire {__version__}, from the same commit or wheel"
        return [
            describe_port(self.invitation, self.address.port, self._is_forwarded),
            *([FIREWALL_NOTE] if FIREWALL_NOTE else []),
            *([f"paired, and joining without an invitation: {paired}"] if paired else []),
            *([version] if self.invitation.kind is Kind.SHARE or is_verbose() else []),
            headline,
            f"  {self._join_command(sends)}",
        ]

    def short_directions(self, headline: str, sends: bool) -> str:
        """The same in one line, for a run that may need no other PC."""
        paired = _paired_names()
        note = f"{paired} may join without an invitation; " if paired else ""
        return f"{note}{headline} {self._join_command(sends)}"

    def _join_command(self, sends: bool) -> str:
        stay = " --stay" if self._pairs else ""
        script = "" if sends else " SCRIPT ARGS"
        return f"thinwire join {self.invitation}{stay}{script}"

    def name_for(self, hello: Hello) -> str:
        """A name that no other host has. A joiner that calls again gets the same one."""
        wish = host_name(hello.name)
        with self._lock:
            taken = {self.name, *self._names.values()}
            names = itertools.chain([wish], (f"{wish}-{n}" for n in itertools.count(2)))
            return self._names.setdefault(hello.ticket, next(x for x in names if x not in taken))

    def forget(self, hello: Hello) -> None:
        """Free the name of a joiner that has left."""
        with self._lock:
            self._names.pop(hello.ticket, None)

    def _admit(self, run: Run, plain: socket.socket) -> None:
        """Serve one connection. A stranger's is closed without a word."""
        if self.relay is not None and asks_for_relay(plain):
            self.relay.serve(plain, self._listener.trust)
            return
        if (accepted := self._inviter.accept(plain, _PROVING)) is None:
            return
        self._listener.trust()
        sock, purpose = accepted
        with sock, contextlib.suppress(EndedError):
            if purpose == Purpose.SPEED:
                send_burst(sock)
            elif purpose == Purpose.NEXT_RUN:
                self._invite(Channel(sock, "a paired machine", PATIENCE), self.invitation)
            elif purpose in (Purpose.FILES, Purpose.PAIR):
                keep_alive(sock, PATIENCE)
                self._converse(run, Channel(sock, "a machine", PATIENCE), purpose)
            else:
                run.serve(sock, purpose)

    def _converse(self, run: Run, channel: Channel, purpose: int) -> None:
        try:
            hello = greet(channel, self.name, self._version)
            if purpose == Purpose.PAIR:
                self._pair(channel)
            else:
                run.welcome(channel, hello)
        except Exception as error:
            reason = str(error) if isinstance(error, ThinwireError) else one_line(error)
            if not self.closed.is_set():
                if isinstance(error, OSError):  # a connection may break at any time
                    log.tolerated(f"admitting {channel.peer}", error)
                elif not isinstance(error, ThinwireError):
                    log.survived(f"admitting {channel.peer}", error)
                outcome = "is not paired" if purpose == Purpose.PAIR else "has not joined"
                say(f"{channel.peer} {outcome}: {reason}")
            channel.end(reason)
            channel.close(linger=2.0)

    def _pair(self, channel: Channel) -> None:
        if not self._pairs:
            raise EndedError(
                f"the user of {self.name} must agree too, by starting a run with --pair"
            )
        # Its name finds this host after the router has given it another address.
        has_name = self._goes_by_name and re.fullmatch(r"[A-Za-z][A-Za-z0-9-]*", self.name)
        names = (self.name, f"{self.name}.local") if has_name else ()
        lasting = replace(
            self.invitation,
            addresses=(*self.invitation.addresses[: MAX_ADDRESSES - len(names)], *names),
            keys=Keys(secrets.token_hex(16)),
        )
        pairing = Pairing(name=channel.peer, role="joiner", word=str(lasting))
        pairing.store()
        say(
            f"{channel.peer} is paired: it joins this PC's later runs by itself, and gets their "
            f"files. To end that: thinwire pairs --revoke {pairing.mark}"
        )
        self._invite(channel, lasting)

    def _invite(self, channel: Channel, invitation: Invitation) -> None:
        channel.send(Invite(host=self.name, invitation=str(invitation), training=self.training))
        channel.close(linger=2.0)


def _paired_names() -> str:
    return ", ".join(dict.fromkeys(pairing.name for pairing in pairings("joiner")))


def _lasting_secrets() -> list[Keys]:
    return [pairing.invitation.keys for pairing in pairings("joiner")]
