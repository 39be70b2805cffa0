"""The network of torch's own process group, which frameworks make beside thinwire's connections.

Left alone, gloo listens at the address of the host's name, which is loopback on Debian and Ubuntu.
NCCL takes the first interface it finds. A host with a GPU starts NCCL and one without starts gloo.
Each of these ends in a silent wait of half an hour. So before the group is made, the ranks meet in
its store, name thinwire's interface to both libraries, try the way between their hosts, and agree
on one of them or on thinwire's own backend. `_process_groups.py` calls this
inside torch.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore  # pyright: ignore[reportPrivateImportUsage]

from thinwire._base.observing import explain, tell
from thinwire.errors import RendezvousError, nearest
from thinwire.wire._address import (
    ANY_PORT,
    choose_address,
    dial,
    interface_addresses,
    interface_of,
    is_loopback,
    listen,
    source_address,
    why_no_connection,
)
from thinwire.wire._connections import Contact
from thinwire.wire._place import Place, is_invited
from thinwire.wire._warning import warn
from thinwire.wire.backend_choice import (
    BACKEND,
    WIRE,
    Choice,
    Offer,
    choose,
    own_offer,
    resolved,
    shown_backend,
)
from thinwire.wire.rendezvous import Meeting, Share, confer, meet_in
from thinwire.wire.store import await_store

GLOO, NCCL = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"

_REPLACEABLE = ("gloo", "nccl", "xccl", WIRE)
"""A script that asks for another backend, such as MPI, has a network of its own."""

_ANSWER = 6.0
"""Seconds in which another host's call must arrive. TCP tries three times meanwhile."""

_LATE = 30.0

_set_by_us: dict[str, str] = {}


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """What the ranks have decided.

    Args:
        backend: that all take in place of the one that they asked for; empty if they keep theirs.
        meeting: the connections for thinwire's backend, if they take that.
        shown: what `get_backend()` then returns; empty for the backend that a group was given.
    """

    backend: str = ""
    meeting: Meeting | None = None
    shown: str = WIRE


def agree(
    store: Any, rank: int, size: int, backend: str, interface: str | None, deadline: float
) -> Agreement:
    """Prepare the default process group. All ranks call, before they make it. Blocks.

    Args:
        store: of the group.
        rank: of this process.
        size: of the group.
        backend: as `init_process_group` got it.
        interface: that the script has named to thinwire.
        deadline: seconds until all ranks must have come.

    Raises:
        RendezvousError: on every rank, naming the address that can't be reached, or the interface
            that doesn't exist.
    """
    place = _place_in(store, rank, size)
    offer = own_offer(backend, across_hosts=place is not None)
    if not any(name in offer.backend for name in _REPLACEABLE):
        if offer.tls:
            tell(f"torch.distributed is not encrypted, because the script asks for {offer.backend}")
        return Agreement()
    if place is None:  # ranks of one host are alike, so each can decide for all
        offers, choice, speaks = [offer], choose([offer]), rank == 0
        if is_invited() and os.environ.get("GROUP_WORLD_SIZE") == "1":
            _name_interface("127.0.0.1")  # gloo and NCCL accept any caller
        place = _place_at("127.0.0.1", 0, rank, size)
        if offer.tls and not place.one_host:  # several hosts that meet in a file
            place = _place_at(os.environ.get("MASTER_ADDR", place.master), 0, rank, size)
    else:
        note = msgspec.json.encode(offer)
        talk = partial(_talk, rank)
        offers, choice, speaks = confer(store, place, interface, deadline, note, talk)
        # gloo then reads all addresses in two round trips, where it takes three for each rank.
        os.environ.setdefault("GLOO_ENABLE_STORE_V2_API", "1")
    if speaks and choice.backend and size > 1:
        taken = "thinwire's own connections" if choice.backend == WIRE else choice.backend
        # With TLS that is the usual way. Otherwise the script may not get the backend it names.
        say = explain if offer.tls and choice.backend == WIRE else tell
        say(f"torch.distributed runs on {taken}, because {choice.reason}")
    if choice.backend != WIRE:
        if speaks and offer.tls:
            tell(
                f"torch.distributed is not encrypted, and its ports accept any caller, because "
                f"{BACKEND}=torch asks for gloo or NCCL: use a trusted network or a VPN"
            )
        return Agreement(backend=choice.backend)
    meeting = meet_in(store, place, interface, deadline) if size > 1 else Meeting()
    return Agreement(backend=WIRE, meeting=meeting, shown=shown_backend(offers))


def _place_in(store: Any, rank: int, size: int) -> Place | None:
    """None where all ranks are known to be on one host, or meet by other means than an address."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    if not isinstance(store, TCPStore):
        return None
    place = _place_at(store.host, store.port, rank, size)
    return None if place.one_host else place


def _place_at(master: str, port: int, rank: int, size: int) -> Place:
    env = os.environ
    by_agent = env.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return Place(
        rank=rank,
        size=size,
        master=master,
        port=port,
        attempt=int(env.get("TORCHELASTIC_RESTART_COUNT", "0")),
        agent_store=by_agent and env.get("MASTER_PORT") == str(port),
        one_host=size == 1 or env.get("LOCAL_WORLD_SIZE") == str(size),
        launcher="the launcher",
    )


def _talk(rank: int, cards: list[Contact], share: Share) -> tuple[list[Offer], Choice, bool]:
    """All offers, the choice, and whether this is the first rank of its host."""
    offers = [msgspec.json.decode(card.note, type=Offer) for card in cards]
    choice, speaks = choose(offers), rank in _first_ranks(cards)
    if choice.backend == WIRE:
        return offers, choice, speaks
    if any(card.host != cards[0].host for card in cards):
        address = _choose_network(cards[rank], choice.backend or offers[rank].backend)
        if choose(offers, "blocked").backend == WIRE:  # otherwise the answer changes nothing
            return offers, choose(offers, _blocked_call(rank, address, cards, share)), speaks
    share("end", b"agreed")  # or rank 0 could begin the next conference before all are in this one
    return offers, choice, speaks


def _first_ranks(cards: list[Contact]) -> list[int]:
    return sorted({card.host: card.rank for card in reversed(cards)}.values())


def _choose_network(mine: Contact, backend: str) -> str:
    """Name thinwire's interface where the user has named none. Returns the address at which the
    backend will listen, or nothing if that can't be told."""
    _name_interface(mine.address)
    if "gloo" in backend:
        return gloo_address(mine.rank, mine.address)
    # The user's own value may be a pattern.
    return mine.address if os.environ.get(NCCL) == _set_by_us.get(NCCL) else ""


def gloo_address(rank: int, address: str) -> str:
    """Where gloo listens on this host, if thinwire listens at `address`.

    Raises:
        RendezvousError: the user has named an interface that isn't here.
    """
    here = interface_addresses()  # gloo takes an interface's first address
    names = [name for name in os.environ.get(GLOO, "").split(",") if name]
    for name in names:
        if name not in here:
            raise RendezvousError(
                f"rank {rank}: {GLOO} = {name!r}, but its host has no such interface with an "
                f"address; {nearest(name, here)}. Without that variable, thinwire chooses one"
            )
    return here.get(names[0] if names else interface_of(address) or "", address)


def _name_interface(address: str) -> None:
    name = interface_of(address)
    if name is None:
        return
    # Without the sign, NCCL takes the name as a prefix: eth1 would match eth10.
    wanted = {GLOO: name, NCCL: f"={name}"}
    if ":" in address:
        wanted["NCCL_SOCKET_FAMILY"] = "AF_INET6"
    for variable, value in wanted.items():
        if os.environ.get(variable, "") in ("", _set_by_us.get(variable)):
            os.environ[variable] = _set_by_us[variable] = value


def _blocked_call(rank: int, address: str, cards: list[Contact], share: Share) -> str:
    """Which host can't call which at a port of the system's choice; empty if all can.

    The first rank of each host calls the first of every other. A call counts only if it arrives:
    Docker Desktop and some VPNs accept every connection themselves.
    """
    firsts = _first_ranks(cards)
    with listen(address or "127.0.0.1", 2 * len(cards), ANY_PORT) as listener:
        own = msgspec.json.encode((address, listener.getsockname()[1]))
        places = [msgspec.json.decode(n, type=tuple[str, int]) for n in share("listener", own)]
        hosts = [first for first in firsts if places[first][0]]
        others = [other for other in hosts if other != rank] if rank in hosts else []
        with ThreadPoolExecutor(len(others) + 1) as pool:
            for other in others:
                pool.submit(_greet, *places[other], address, cards[rank].token)
            unheard = _unheard(listener, {cards[other].token: other for other in others})
    notes = share("unheard", msgspec.json.encode(unheard))
    pairs = [(caller, r) for r, note in enumerate(notes) for caller in msgspec.json.decode(note)]
    if not pairs:
        return ""
    caller, callee = pairs[0]
    return (
        f"rank {caller} can't call rank {callee} at {places[callee][0]} on the ports that gloo and "
        "NCCL would use (NAT or a firewall)"
    )


def _greet(address: str, port: int, source: str, token: bytes) -> None:
    with contextlib.suppress(OSError), dial(address, port, source, _ANSWER) as sock:
        sock.sendall(token)


def _unheard(listener: socket.socket, callers: dict[bytes, int]) -> list[int]:
    """The ranks whose tokens don't arrive in time."""
    until = time.monotonic() + _ANSWER
    while callers and (left := until - time.monotonic()) > 0:
        listener.settimeout(left)
        with contextlib.suppress(OSError), listener.accept()[0] as sock:
            sock.settimeout(left)
            callers.pop(sock.recv(64), None)
    return sorted(callers.values())


def failed_calls(
    rank: int, source: str, calls: Mapping[int, tuple[str, int]], timeout: float
) -> dict[int, str]:
    """Call all these ranks at once, each at its address and port, and describe what fails."""

    def problem(other: int) -> str:
        address, port = calls[other]
        why = why_no_connection(address, port, source, timeout)
        there = f"rank {other} at {address}:{port}"
        return why and f"rank {rank} ({source}) cannot reach {there} ({why})"

    with ThreadPoolExecutor(len(calls) + 1) as pool:
        found = dict(zip(calls, pool.map(problem, calls), strict=True))
    return {other: text for other, text in found.items() if text}


# Before the store is open.


@contextlib.contextmanager
def reaching_store(master: str, port: int, rank: int, size: int, deadline: float) -> Iterator[str]:
    """Surrounds torch's opening of the store, which waits without a word. Gives its address.

    Raises:
        RendezvousError: the store doesn't answer in time.
    """
    place = _place_at(master, port, rank, size)
    if place.one_host or rank or place.agent_store:
        yield master if place.one_host else await_store(place, deadline)
        return
    text = (
        f"rank 0 has waited {_LATE:g} s for the other ranks at MASTER_ADDR:MASTER_PORT = "
        f"{master}:{port}: are they started, and can their hosts reach that address and port?"
    )
    timer = threading.Timer(_LATE, warn, [text])
    timer.daemon = True
    timer.start()
    try:
        yield master
    finally:
        timer.cancel()


# After the group is made.


def catch_up(store: Any, interface: str | None) -> None:
    """Do what is still possible for a default group that was made before thinwire was imported.

    A gloo group that exists has connected. NCCL connects at its first collective, so its interface
    can still be named; the backend can't be changed any more.
    """
    place = _place_in(store, dist.get_rank(), dist.get_world_size())
    if place is None or "nccl" not in resolved(dist.get_backend()):
        return
    keys = [f"thinwire-late/{rank}" for rank in range(place.size)]
    address = choose_address(interface or os.environ.get("THINWIRE_INTERFACE"), place.master)
    store.set(keys[place.rank], address)
    until = time.monotonic() + _LATE
    # The first host knows MASTER_ADDR as loopback, and learns its network from another's address.
    while is_loopback(address) and time.monotonic() < until:
        known = [store.get(key).decode() for key in keys if store.check([key])]
        if away := [each for each in known if not is_loopback(each)]:
            address = source_address(away[0])
        elif len(known) == place.size:
            return
        else:
            time.sleep(0.2)
    if not is_loopback(address):
        _name_interface(address)
    timer = threading.Timer(until - time.monotonic(), _warn_of_absent, [store, keys])
    timer.daemon = True
    timer.start()


def _warn_of_absent(store: Any, keys: list[str]) -> None:
    with contextlib.suppress(RuntimeError):  # the run has ended
        if absent := [str(rank) for rank, key in enumerate(keys) if not store.check([key])]:
            warn(
                f"thinwire: rank {', '.join(absent)} has not come past init_process_group. If its "
                "host has no GPU, it waits there for gloo while this one uses NCCL. Import "
                "thinwire at the top of the script, so that the hosts can agree on a backend"
            )
