"""The files of a `thinwire serve` with a script: an invited worker gets them as a joiner does."""

from __future__ import annotations

import contextlib
import os
import ssl
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from thinwire._base.printing import say
from thinwire._base.system.sockets import keep_alive
from thinwire.errors import InputError, RendezvousError
from thinwire.hosts._channel import PATIENCE, Channel, EndedError
from thinwire.hosts._files.bundle import Bundle, make_bundle
from thinwire.hosts._files.receiving import Receiver
from thinwire.hosts._files.sending import announcement, greet, hand_out, host_name
from thinwire.hosts._meeting.entering import connect
from thinwire.hosts._ranks.watch import telling
from thinwire.hosts._version import code_version
from thinwire.wire._invitations.invitation import Invitation
from thinwire.wire._invitations.invited import WrongHostError


class Handout:
    """The server's side; see `thinwire.run.serve.launch.Files`.

    Args:
        command: the script and its arguments.
        send: further files; None to send nothing at all.
        out: the run folder.
    """

    def __init__(self, command: Sequence[str], send: Sequence[str] | None, out: Path | None):
        self._bundle = Bundle(command=[])
        try:
            if send is not None:
                self._bundle = make_bundle(command, send, out)
        except InputError as error:
            if send:
                raise
            # Workers with their own copies need no files, so the server still starts.
            self._bundle = Bundle(command=[], remarks=[f"no files are sent: {error}"])
        self._version = code_version()
        self.sends = bool(self._bundle.command)
        self.lines = announcement(self._bundle, "each invited worker")

    def hand_out(self, sock: ssl.SSLSocket) -> None:
        """Serve one worker that has come for the files. Blocks."""
        channel, name = Channel(sock, "a worker", PATIENCE), host_name()
        keep_alive(sock, PATIENCE)
        try:
            hand_out(channel, greet(channel, name, self._version), self._bundle, name, say)
        except EndedError as error:
            say(f"{channel.peer} has not joined: {error}")
            channel.end(str(error))
        channel.close(linger=PATIENCE)


def fetch_served(invitation: Invitation, name: str | None, yes: bool, patience: float) -> list[str]:
    """Get the server's files, and make their folder the working folder. Returns the command.

    Args:
        invitation: as the server has printed it.
        name: this worker's; None for the machine's name.
        yes: whether to run the server's code without asking.
        patience: the seconds for which a server that doesn't answer is called again.
    """
    channel, name = _connect_patiently(invitation, patience), host_name(name)
    receiver = Receiver(name, (), yes, say)
    with (
        contextlib.closing(channel),
        telling(lambda: [channel], name),
        contextlib.closing(receiver),
    ):
        receiver.fetch(channel)
    folder = receiver.folder
    sys.path[1:1] = receiver.import_folders  # the caller runs the script in this process
    sys.path[:] = [str(folder) if entry == os.getcwd() else entry for entry in sys.path]
    os.chdir(folder)
    return receiver.words


def _connect_patiently(invitation: Invitation, patience: float) -> Channel:
    until, told = time.monotonic() + patience, False
    while True:
        try:
            return connect(invitation)[0]
        except RendezvousError as error:
            if isinstance(error, WrongHostError) or time.monotonic() > until:
                raise
            if not told:
                say(f"{error}. Trying again for {patience:g} s")
            told = True
            time.sleep(1.0)
