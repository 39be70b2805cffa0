"""`thinwire run --hosts N`: invite the other machines, start this one's ranks, watch the run."""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base import log
from thinwire._base.observing import explain
from thinwire._base.parts import parse_rank_parts
from thinwire._base.printing import printable, say
from thinwire._base.system.awake import staying_awake
from thinwire._base.system.sockets import keep_alive
from thinwire._base.system.terminal import has_terminal
from thinwire.hosts._channel import Channel, EndedError
from thinwire.hosts._files.bundle import Bundle, make_bundle
from thinwire.hosts._files.hub import FirstHostsFolder
from thinwire.hosts._files.leftovers import removed_here
from thinwire.hosts._files.listing import counted, send_options, some, total
from thinwire.hosts._files.on_demand import Offers
from thinwire.hosts._files.sending import ANSWER, announcement, hand_out, host_name
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._meeting.ports import rank_ports
from thinwire.hosts._messages import Halt, Hello, Note, Ready, Start
from thinwire.hosts._ranks.kernels import compiling_ahead
from thinwire.hosts._ranks.lacking import Lacking, without_advice
from thinwire.hosts._ranks.placement import DEFAULTS, Placement, lasting
from thinwire.hosts._ranks.ranks import Ranks, check_processes, readiness, seed_in
from thinwire.hosts._ranks.relaying import open_relay
from thinwire.hosts._ranks.watch import (
    TOGETHER_AGAIN,
    TRUST,
    UNENCRYPTED,
    Setback,
    Watch,
    describe_start,
    telling,
)
from thinwire.hosts._version import code_version
from thinwire.run._unedited.restarts.restart import HAS_WORK
from thinwire.run.program import Program
from thinwire.wire._address import is_loopback
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.invitation import Kind
from thinwire.wire._invitations.invited import Purpose
from thinwire.wire._invitations.listener import hang_up
from thinwire.wire._loopback import LOOPBACK, loopback_address, relay

_REMIND_AFTER = 120.0
_MAX_UPDATES = 3


@dataclass(frozen=True, kw_only=True)
class Hosting:
    """The command line of `thinwire run --hosts`.

    Args:
        hosts: the number of machines, with this one.
        command: the program and its arguments.
        method: as `--method` gives it; None for the script's own, or else auto.
        parts: as `--parts` gives them; None without the flag.
        options: further options of `thinwire run` for the ranks of all hosts.
        out: the folder for the record and the report.
        processes: this host's number of ranks; None for one a card.
        send: further files for the joiners; None to send nothing at all.
        listen: where to listen; None for all addresses, at the first free default port.
        addresses: what the invitation names in place of this machine's addresses.
        interface: the only interface or address to use.
        silence: the seconds of silence after which a host is lost.
        require_all: whether a lost joiner always ends the run.
        pair: whether joiners may stay for this host's later runs.
        tls: whether the training's traffic is encrypted.
    """

    hosts: int
    command: Sequence[str]
    method: str | None = None
    parts: str | None = None
    options: Sequence[str] = ()
    out: Path | None = None
    processes: int | None = None
    send: Sequence[str] | None = ()
    listen: Address | None = None
    addresses: Sequence[str] = ()
    interface: str | None = None
    silence: float = 90.0
    require_all: bool = False
    pair: bool = False
    tls: bool = True


def host_run(request: Hosting) -> None:
    """Be the first host until the ranks of all hosts have ended well. Blocks.

    Raises:
        InputError: the command, a file or an option is wrong.
        EndedError: a rank has failed, or a host has left.
    """
    Program.of(request.command).check()
    check_processes(request.processes)
    # Before an invitation is sent on in vain.
    _check_method("split" if "--split" in request.options else request.method, request.parts)
    options = [*(["--method", request.method] if request.method else []), *request.options]
    if request.parts is not None:
        options += ["--parts", request.parts]
    list_files = partial(_list_files, request, options)
    bundle = list_files()
    own = readiness(request.processes)
    log.start("run", code_version(), say)
    with contextlib.ExitStack() as stack:
        stack.enter_context(staying_awake())
        stack.enter_context(compiling_ahead())
        listen = request.listen if request.hosts > 1 else Address("127.0.0.1", 0)
        lobby = Lobby(Kind.RUN, listen, request.addresses, request.interface, request.pair)
        stack.callback(lobby.close)
        joiners = _Joiners(request, lobby, bundle, list_files)
        stack.callback(joiners.close)
        ports = rank_ports(
            None if listen and not listen.port else lobby.address.port, own.processes
        )
        with telling(joiners.channels, lobby.name, is_first=True):
            if request.hosts > 1:
                explain(TRUST)
                say("\n".join(_directions(request, bundle, lobby)))
                lobby.open(joiners)
            store = _open_store()  # imports torch, while the invitation travels
            joiners.store = store
            start = joiners.gather(own)
            channels = joiners.channels()
            placement = Placement(
                start=start,
                command=[
                    *options,
                    *(["--out", str(request.out)] if request.out else []),
                    *request.command,
                ],
                folder=Path.cwd(),
                keys=lobby.keys,
                store_port=store.port,
                address=lobby.only or _own_address(channels),
                ports=ports,
                relay=lobby.from_here,
                listen=lobby.address.host * (len({c.local_address for c in channels}) > 1),
            )
            ranks = stack.enter_context(Ranks(placement, joiners.folders[-1]))
            watch = partial(Watch, channels=channels, is_first=True, silence=request.silence)
            while isinstance(setback := watch(ranks, say=say, files=joiners).run(), Setback):
                # The joiners are told first, or they would take their ranks' end for a failure.
                joiners.halt(setback)
                ranks.end_for_restart()
                store = joiners.store = _open_store()  # the old one has the first attempt's keys
                start = joiners.restart(setback)
                placement = replace(placement, start=start, store_port=store.port)
                ranks = stack.enter_context(Ranks(placement, joiners.folders[-1]))


def _list_files(request: Hosting, options: Sequence[str], more: Sequence[Path] = ()) -> Bundle:
    if request.hosts == 1:
        return Bundle(command=[])
    return make_bundle(
        request.command,
        [*(request.send or ()), *map(str, more)],
        request.out,
        options=options,
        files=request.send is not None,
        for_ranks=True,
    )


def _before_torch() -> None:
    for name, value in DEFAULTS.items():
        os.environ.setdefault(name, value)


def _check_method(method: str | None, parts: str | None) -> None:
    if method not in (None, "split") or parts is not None:
        _before_torch()
        from thinwire.run._unedited.rank import check_method, check_parts

        check_method(method or "auto")
        if parts is not None:
            check_parts(parts, method, None)


def _open_store() -> Any:
    _before_torch()
    from thinwire.wire.store import host_store

    return host_store(LOOPBACK, at=loopback_address())


def _own_address(channels: Sequence[Channel]) -> str:
    """The address at which the joiners have reached this host. One on this machine may take any."""
    addresses = [channel.local_address for channel in channels]
    return min(addresses, key=is_loopback, default="127.0.0.1")


def _directions(request: Hosting, bundle: Bundle, lobby: Lobby) -> list[str]:
    others = counted(request.hosts - 1, "more machine")
    headline = f"waiting for {others}. On {'it' if request.hosts == 2 else 'each'}, run:"
    return [
        *announcement(bundle, "each machine that joins"),
        *([] if request.tls else [UNENCRYPTED]),
        *lobby.directions(headline, request.send is not None),
    ]


def _common_seed(variable: str) -> int:
    given = seed_in(variable)
    return secrets.randbits(31) if given is None else given


class _Joiners:
    """Collects the joiners that are ready. Until then, each has a thread of the lobby.

    Attributes:
        store: torch's, for the present start of the ranks.
        folders: The common folder of each start.
    """

    def __init__(
        self, request: Hosting, lobby: Lobby, bundle: Bundle, list_files: Callable[..., Bundle]
    ):
        self._request = request
        self._lobby = lobby
        self.bundle = bundle
        self._list_files = list_files
        self._lock = threading.Lock()
        self._listing = threading.Lock()
        self._places: dict[Channel, Hello] = {}
        self._ready: dict[Channel, Ready] = {}
        self._given: dict[Channel, Bundle] = {}
        self._gathering = threading.Event()
        self._started = False
        self._starts: list[Start] = []
        self._began = 0
        self._lacking: Lacking | None = None
        self._agreed: list[Path] = []
        self._asked: set[Path] = set()
        self._used_here: list[Path] = []
        self.store: Any = None
        self.folders: list[FirstHostsFolder] = []

    def channels(self) -> list[Channel]:
        """The connections to the joiners that are ready, which belong to the main thread."""
        with self._lock:
            return list(self._ready)

    def close(self) -> None:
        """Let go of all joiners."""
        for folder in self.folders:
            folder.close()
        for channel in self.channels():
            channel.close(linger=1.0)

    def serve(self, sock: ssl.SSLSocket, purpose: int) -> None:
        """See `Run`."""
        if purpose == Purpose.STORE and self._started:
            with socket.create_connection((loopback_address(), self.store.port)) as store:
                relay(store, sock)
        elif purpose == Purpose.FOLDER and self.folders:
            keep_alive(sock, lasting(self._request.silence))
            sock.settimeout(None)
            self.folders[-1].serve(sock)
        elif 0 < (host := purpose - Purpose.SIGN_OF_LIFE) <= len(channels := self.channels()):
            channels[host - 1].heard = time.monotonic()

    def welcome(self, channel: Channel, hello: Hello) -> None:
        """See `Run`."""
        keep_alive(channel.socket, lasting(self._request.silence))
        try:
            self._reserve(channel, hello)
            say(f"{channel.peer} has connected")
            # Python 3.11 can't parse code in two threads at once, and importing torch parses some.
            while not self._gathering.wait(0.1):
                channel.poll()
            bundle = self.bundle  # `gather` looks for further files
            self._supply(channel, bundle if bundle.is_intact() else self._current())
        except Exception:
            self._release(channel)
            raise
        self._lobby.closed.wait()  # the lobby closes the connection when this thread ends

    def _current(self) -> Bundle:
        """The files as they are now. The user may have edited some during the wait."""
        with self._listing:
            bundle = self._list_files(self._agreed)
            if changed := sorted({file.name for file in {*bundle.files} ^ {*self.bundle.files}}):
                say(f"changed since the list above, and sent as it is now: {some(changed)}")
            self.bundle = bundle
            return bundle

    def _supply(self, channel: Channel, bundle: Bundle) -> None:
        if (hello := self._places.get(channel)) is None:
            return
        if channel not in self._given or not hello.has_script:
            hand_out(channel, hello, bundle, self._lobby.name, say)
            ready = channel.receive(Ready, ANSWER)
            with self._lock:
                if channel in self._places:
                    self._given[channel] = bundle
                    self._ready[channel] = ready

    def _reserve(self, channel: Channel, hello: Hello) -> None:
        with self._lock:
            for old, known in list(self._places.items()):
                if known.ticket == hello.ticket and not self._started:  # it has lost that one
                    del self._places[old]
                    self._ready.pop(old, None)
                    hang_up(old.socket)
            if self._started:
                raise EndedError(self._too_late(host_name(hello.name)))
            if len(self._places) + 1 >= self._request.hosts:
                names = ", ".join([self._lobby.name, *(other.peer for other in self._places)])
                raise EndedError(f"the run already has its {self._request.hosts} machines: {names}")
            channel.peer = self._lobby.name_for(hello)
            self._places[channel] = hello

    def _too_late(self, name: str) -> str:
        """What a PC hears that comes after the start, such as a lost joiner that returns."""
        first = self._lobby.name
        if any(channel.has_ended and channel.peer == name for channel in self._places):
            state = f"the run has gone on without {name}"
        else:
            names = ", ".join([first, *(channel.peer for channel in self._places)])
            state = f"the run already has its {self._request.hosts} machines: {names}"
        return f"{state}. No machine can join after the start. {TOGETHER_AGAIN.format(first=first)}"

    def _release(self, channel: Channel) -> None:
        with self._lock:
            self._ready.pop(channel, None)
            if hello := self._places.pop(channel, None):
                self._lobby.forget(hello)

    def gather(self, own: Ready) -> Start:
        """Wait until all joiners are ready, and start them. Returns the first host's own place."""
        self._gathering.set()
        known: list[Channel] = []
        updates = 0
        remind_at = time.monotonic() + _REMIND_AFTER
        while True:
            channels = [channel for channel in self.channels() if self._stays(channel)]
            if not (missing := self._request.hosts - 1 - len(channels)):
                bundle = self.bundle if self.bundle.is_current() else self._current()
                outdated = [channel for channel in channels if self._lacks(channel, bundle)]
                for channel in outdated:
                    self._stays(channel, bundle)
                updates += bool(outdated)
                with self._lock:
                    # A file that never rests, such as a log, must not keep the run from starting.
                    is_settled = not outdated or updates >= _MAX_UPDATES
                    self._started = is_settled and channels == list(self._ready)
                if self._started:
                    break
                continue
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

    def _lacks(self, channel: Channel, bundle: Bundle) -> bool:
        given = self._given[channel]
        return (given.files, given.command) != (bundle.files, bundle.command)

    def _stays(self, channel: Channel, update: Bundle | None = None) -> bool:
        try:
            channel.poll()
            if update is not None:
                self._supply(channel, update)
        except EndedError as error:
            self._release(channel)
            say(f"{channel.peer} has left before the start: {error}")
            channel.close()
            return False
        return True

    def _start(self, channels: list[Channel], own: Ready) -> Start:
        hosts = [own, *(self._ready[channel] for channel in channels)]
        first_ranks = [0, *itertools.accumulate(ready.processes for ready in hosts)]
        if self._request.parts is not None:
            parse_rank_parts(self._request.parts, first_ranks[-1])
        hash_seed = _common_seed("PYTHONHASHSEED")
        seed = _common_seed("THINWIRE_SEED")
        self._starts = starts = [
            Start(
                host=host,
                names=[self._lobby.name, *(channel.peer for channel in channels)],
                processes=[other.processes for other in hosts],
                machines=[other.machine for other in hosts],
                silence=self._request.silence,
                removed=removed_here(
                    ready.leftovers, self.bundle.top, range(*first_ranks[host : host + 2])
                ),
                devices=[other.devices for other in hosts],
                hash_seed=hash_seed,
                seed=seed,
                top=str(self.bundle.top),
                depth=len(Path(self.bundle.working_folder).parts),
                tls=self._request.tls and bool(channels),
                # gloo and NCCL can't lose a member.
                goes_on=self._request.tls and bool(channels) and not self._request.require_all,
            )
            for host, ready in enumerate(hosts)
        ]
        self._lobby.relay = open_relay(self._lobby.keys, starts[0])
        self._began = time.time_ns()
        self._send_starts(channels, starts)
        say(describe_start(starts[0]))
        log.note(describe_start(starts[0]))
        return starts[0]

    def lacking(self, error: str, channel: Channel | None, may_guess: bool) -> list[Path]:
        """See `Files`."""
        assert self._lacking is not None
        paths = self._lacking.note_error(error)
        channels = [channel] if channel else self.channels()
        takes_files = not all(self._places[joiner].has_script for joiner in channels)
        if not takes_files or self.store.check([HAS_WORK]):
            return []
        self._used_here = [x for x in self.folders[-1].held_with(paths) if x not in self._asked]
        if self._used_here or not has_terminal():
            return self._used_here
        if may_guess and not paths:
            paths = self._lacking.offers.missed()
        return [place for place in self._lacking.data_sets(paths) if place not in self._asked]

    def advice(self) -> str:
        """See `Files`."""
        return self._lacking.offers.advice() if self._lacking else ""

    def halt(self, setback: Setback) -> None:
        """Say why, and have the joiners end their ranks."""
        if setback.lacking:
            error = without_advice(setback.error)
            outcome = f"The user of {self._lobby.name} is asked to send further files"
            if self._used_here:
                outcome = f"The script on {self._lobby.name} reads that file too"
            self._tell(f"{error}. {outcome}")
        elif setback.fallback is not None:
            self._tell(setback.fallback.announcement())
        for channel in self.channels():
            channel.send(Halt())

    def restart(self, setback: Setback) -> Start:
        """After `halt`, bring the joiners' files up to date, and have their ranks start again.

        Returns:
            The first host's own place.

        Raises:
            EndedError: A joiner has left, or lacks files that the user doesn't send.
        """
        fallbacks = self._starts[0].fallbacks
        if setback.lacking and self._offer_more(setback.lacking):
            # The missing files may be why the script has failed before, too.
            fallbacks = tuple(x for x in fallbacks if not x.reminder())
        elif setback.fallback is None:
            raise EndedError(f"{without_advice(setback.error)}. {self.advice()}")
        else:
            fallbacks += (setback.fallback,)
            if setback.lacking:
                self._tell(setback.fallback.announcement())
        bundle = self.bundle if self.bundle.is_intact() else self._current()
        for channel in self.channels():
            # All that comes before its answer is about the ranks that have ended.
            while not isinstance(message := channel.poll(), Halt):
                time.sleep(0.01 if message is None else 0.0)
            self._supply(channel, bundle)
        starts = [msgspec.structs.replace(start, fallbacks=fallbacks) for start in self._starts]
        self._starts = starts
        self._send_starts(self.channels(), starts)
        return starts[0]

    def _offer_more(self, places: Sequence[Path]) -> bool:
        """Ask the user, unless rank 0 uses these too. After a yes, list the files anew. Blocks."""
        assert self._lacking is not None
        self._asked.update(places)
        if not self._used_here and not self._lacking.ask(places):
            return False
        self._agreed += filter(os.path.lexists, places)
        earlier = self.bundle
        self.bundle = self._list_files(self._agreed)
        known = set(earlier.files)
        files = [file for file in self.bundle.files if file not in known]
        remarks = [line for line in self.bundle.remarks if line not in earlier.remarks]
        lines = announcement(replace(self.bundle, files=files, remarks=remarks), "each joiner also")
        if lines:
            say("\n".join(lines))
        self._tell(f"{self._lobby.name} sends {total(files)}, and the script starts again")
        options = send_options(list(map(os.path.relpath, self._agreed)))
        say(f"to send that at once next time, give {options}")
        return True

    def _tell(self, text: str) -> None:
        text = printable(text)
        say(text)
        log.said(text)
        for channel in self.channels():
            channel.send(Note(text=text))

    def _send_starts(self, channels: list[Channel], starts: list[Start]) -> None:
        offers = Offers(self.bundle, self._began, is_restarted=bool(self.folders))
        self._lacking = Lacking(offers, self.bundle, self._began)
        self.folders.append(FirstHostsFolder(offers, starts[0].names, say))
        for channel, start in zip(channels, starts[1:], strict=True):
            channel.send(start)
