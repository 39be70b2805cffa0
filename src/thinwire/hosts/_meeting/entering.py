"""A joiner's way into a run of either kind: the route, the files, and the wait for the start."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from thinwire._base.printing import say
from thinwire._base.system.job_control import stop_again
from thinwire._base.system.sockets import keep_alive
from thinwire.errors import RendezvousError
from thinwire.hosts._channel import PATIENCE, Channel, EndedError, LostError
from thinwire.hosts._files.leftovers import leftovers_in, set_aside
from thinwire.hosts._files.receiving import ChangedError, Receiver
from thinwire.hosts._meeting.routes import fastest_first, measure_routes
from thinwire.hosts._messages import Done, File, Help, Offer, Ready, Start
from thinwire.hosts._ranks.placement import lasting
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.invited import Purpose, WrongHostError, find_host

M = TypeVar("M", Start, Help)

CONNECTING = 10.0

_FRUITLESS = 3
"""Connections in a row that may end without bringing the files any further."""

_REFUSALS = 5
"""Calls in a row, a second apart, at which the host says that no such run is there."""


class GoneError(RendezvousError):
    """The first host's PC answers, and the run is no longer there."""


def connect(invitation: Invitation, purpose: int = Purpose.FILES) -> tuple[Channel, str]:
    """A connection to the invitation's host, and the address that led there. Blocks."""
    try:
        sock, address = find_host(invitation, purpose, CONNECTING)
    except ConnectionRefusedError as error:
        raise GoneError(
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


def reconnect(
    invitation: Invitation, purpose: int, first: str, patience: float
) -> tuple[Channel, str]:
    """`connect` to the host `first`, which was reached before, for `patience` seconds. Blocks."""
    waited = 0.0
    refusals = 0
    while True:
        began = time.monotonic()
        try:
            channel, address = connect(invitation, purpose)
        except RendezvousError as error:
            refusals = refusals + 1 if isinstance(error, GoneError | WrongHostError) else 0
        else:
            channel.peer = first
            return channel, address
        if refusals >= _REFUSALS:
            raise GoneError(f"the run on {first} is over")
        if waited >= patience:
            raise RendezvousError(f"{first} could not be reached for {patience:g} s")
        if not waited and not refusals:
            say(f"{first} can't be reached. Trying again for {patience:g} s")
        time.sleep(1.0)
        waited += min(time.monotonic() - began, 3 * CONNECTING)  # this PC may have slept


class Entrance:
    """Connects at once, by the fastest route. `Receiver` and `reconnect` have the arguments.

    Attributes:
        invitation: With the fastest address first.
        channel: The latest connection to the first host's launcher.
        address: The address that led there.
        receiver: Has the folder and the command.
        done: What the first host has said in place of the start, if `enter` has returned None.
    """

    def __init__(
        self, invitation: Invitation, name: str, script: Sequence[str], yes: bool, patience: float
    ):
        rates = measure_routes(invitation)
        self.invitation = fastest_first(invitation, rates)
        self.channel, self.address = connect(self.invitation)
        if rates:
            routes = ", ".join(f"{at} {rate * 8e-6:,.0f} Mbit/s" for at, rate in rates.items())
            say(f"taking the route to {self.address} (measured: {routes})")
        self.receiver = Receiver(name, script, yes, say)
        self.done = Done()
        self._patience = patience
        self._has_greeted = False

    def close(self) -> None:
        """Let go of the connection and the folder."""
        self.channel.close()
        self.receiver.close()

    def enter(
        self, ready: Ready, kind: type[M], in_use: Callable[[Offer], bool] = lambda _: False
    ) -> M | None:
        """Get the files, also over a link that breaks, and wait for the start. Blocks.

        `in_use` is asked before an offer is taken, whether a script goes on running in the folder.

        Returns:
            The message that starts this host; None if the run has ended well before that.
        """
        fruitless = 0
        while True:
            received = self.receiver.received
            try:
                return self._converse(ready, kind, in_use)
            except (LostError, ChangedError) as error:
                has_moved = isinstance(error, LostError) and self.receiver.received > received
                fruitless = 0 if has_moved else fruitless + 1
                if fruitless >= _FRUITLESS:
                    raise
                say(f"{error}. Connecting again")
                self.call_again(str(error))

    def call_again(self, reason: str = "") -> None:
        """Replace the connection. A reason is told over the old one, if that works. Blocks."""
        if reason:
            self.channel.end(reason, may_return=True)
        self.channel.close()
        stop_again()
        self._has_greeted = False
        self.channel, self.address = reconnect(
            self.invitation, Purpose.FILES, self.channel.peer, self._patience
        )

    def _converse(self, ready: Ready, kind: type[M], in_use: Callable[[Offer], bool]) -> M | None:
        channel = self.channel
        receiver = self.receiver
        leftovers: list[File] = []
        folders: list[str] = []
        if not self._has_greeted:
            channel.send(receiver.hello)
            self._has_greeted = True
        while isinstance(message := channel.await_turn(say), Offer):
            is_running = in_use(message)
            receiver.take(channel, message, is_running)
            if not (receiver.hello.has_script or is_running):
                leftovers = leftovers_in(receiver.folder, message.files, receiver.undecided)
                folders = message.folders
            channel.send(msgspec.structs.replace(ready, leftovers=leftovers))
        if isinstance(message, Done):
            self.done = message
            return None
        runs_script = not (isinstance(message, Help) and message.coded)
        if not isinstance(message, kind) or (runs_script and not receiver.words):
            raise EndedError(f"{channel.peer} sent {type(message).__name__} out of turn")
        positions = set(message.removed)
        if removed := [file.name for index, file in enumerate(leftovers) if index in positions]:
            say(set_aside(receiver.folder, removed, channel.peer))
            for name in folders:
                with contextlib.suppress(OSError):
                    (receiver.folder / name).mkdir(parents=True, exist_ok=True)
        return message
