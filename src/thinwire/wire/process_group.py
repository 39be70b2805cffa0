"""The network of torch's own process group, which frameworks make beside thinwire's connections.

Left alone, gloo listens at the address of the host's name, which is loopback on Debian and Ubuntu.
NCCL takes the first interface it finds. A host with a GPU starts NCCL and one without starts gloo.
Each of these ends in a silent wait of half an hour. So before the group is made, the ranks meet in
its store, name thinwire's interface to both libraries, agree on one of them, and try the way
between their hosts. `thinwire._process_groups` calls this module from inside torch.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore  # pyright: ignore[reportPrivateImportUsage]

from thinwire.errors import RendezvousError, nearest
from thinwire.wire._address import (
    ANY_PORT,
    choose_address,
    interface_addresses,
    interface_of,
    is_loopback,
    listen,
    source_address,
    why_no_connection,
)
from thinwire.wire._connections import Contact
from thinwire.wire._place import Place
from thinwire.wire.rendezvous import Share, confer
from thinwire.wire.store import await_store

__all__ = [
    "OPEN_PORTS",
    "Agreement",
    "agree",
    "catch_up",
    "failed_calls",
    "gloo_address",
    "reaching_store",
]

T = TypeVar("T")

logger = logging.getLogger("thinwire.wire")

GLOO, NCCL = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"

OPEN_PORTS = (
    "gloo and NCCL listen at ports of the system's choice, whatever THINWIRE_PORTS says: allow all "
    "TCP ports between these hosts, or name another network in THINWIRE_INTERFACE (a name such as "
    f"wg0, or an address; {GLOO} and {NCCL} overrule it). `thinwire serve` and `join` need only "
    "one open port"
)

_ANSWER = 10.0
"""Seconds in which another host must accept a connection."""

_GLOO_CONNECTS = 20.0
_LATE = 30.0

_set_by_us: dict[str, str] = {}


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """What the ranks have found.

    Args:
        to_gloo: whether all take gloo in place of the backend that they asked for.
        blocked: which host can't call which, if that holds in one direction only.
    """

    to_gloo: bool = False
    blocked: str = ""

    def make(self, group: Callable[[], T]) -> T:
        """Make the group. Where one direction is blocked, gloo may or may not need that one.

        Raises:
            RendezvousError: it does.
        """
        if not self.blocked:
            return group()
        outcome: Future[T] = Future()

        def attempt() -> None:
            try:
                outcome.set_result(group())
            except BaseException as error:
                outcome.set_exception(error)

        # A thread, because gloo's wait can't be interrupted.
        threading.Thread(target=attempt, daemon=True).start()
        try:
            return outcome.result(_GLOO_CONNECTS)
        except (TimeoutError, RuntimeError):
            raise RendezvousError(f"{self.blocked}; {OPEN_PORTS}") from None


class _Offer(msgspec.Struct, kw_only=True):
    """A rank's backend, and where that will listen; the address is empty if it can't be told."""

    backend: str
    accelerator: bool
    address: str
    port: int


def agree(
    store: Any, rank: int, size: int, backend: str, interface: str | None, deadline: float
) -> Agreement:
    """Prepare the default process group. All ranks call, before they make it.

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
    place, backend = _place_in(store, rank, size), _resolved(backend)
    if place is None or not ("gloo" in backend or "nccl" in backend):
        return Agreement()
    return confer(store, place, interface, deadline, partial(_talk, rank, backend))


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


def _resolved(backend: str) -> str:
    """The backend that torch takes when it is given this one, or none."""
    if backend != "undefined":
        return backend.lower()
    found = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return dist.Backend.default_device_backend_map.get(found.type if found else "cpu", backend)


def _talk(rank: int, backend: str, cards: list[Contact], share: Share) -> Agreement:
    spans_hosts = any(card.host != cards[0].host for card in cards)
    address = _choose_network(cards[rank], backend) if spans_hosts else ""
    with listen(address or "127.0.0.1", len(cards), ANY_PORT) as listener:
        mine = _Offer(
            backend=backend,
            accelerator=torch.accelerator.is_available(),
            address=address,
            port=listener.getsockname()[1],
        )
        notes = share("offer", msgspec.json.encode(mine))
        offers = [msgspec.json.decode(note, type=_Offer) for note in notes]
        notes = share("calls", msgspec.json.encode(_call_hosts(rank, cards, offers)))
    failed = [msgspec.json.decode(note, type=dict[int, str]) for note in notes]
    blocked = ""
    for caller, problems in enumerate(failed):
        for callee, problem in problems.items():
            if caller in failed[callee]:
                raise RendezvousError(f"{problem}, and {failed[callee][caller]}; {OPEN_PORTS}")
            blocked = blocked or problem
    reason = _why_gloo(offers, blocked)
    if reason and "nccl" in backend:
        logger.warning("thinwire: torch.distributed takes gloo in place of NCCL: %s", reason)
    return Agreement(to_gloo=bool(reason), blocked=blocked)


def _why_gloo(offers: list[_Offer], blocked: str) -> str:
    """Why the ranks can't use NCCL, although one of them would; otherwise empty."""
    if not any("nccl" in offer.backend for offer in offers):
        return ""
    without = [str(rank) for rank, offer in enumerate(offers) if not offer.accelerator]
    if 0 < len(without) < len(offers):
        return f"rank {', '.join(without)} has no GPU"
    for rank, offer in enumerate(offers):
        if offer.backend != offers[0].backend:
            return f"rank 0 asks for {offers[0].backend}, and rank {rank} for {offer.backend}"
    return blocked and f"{blocked}, and NCCL needs both directions"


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


def _call_hosts(rank: int, cards: list[Contact], offers: list[_Offer]) -> dict[int, str]:
    """The first rank of each host calls the first of every other. Returns the failures by rank."""
    firsts = {card.host: card.rank for card in reversed(cards)}.values()
    source = offers[rank].address
    if rank not in firsts or not source:
        return {}
    others = [other for other in sorted(firsts) if other != rank and offers[other].address]
    calls = {other: (offers[other].address, offers[other].port) for other in others}
    return failed_calls(rank, source, calls, _ANSWER)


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
    timer = threading.Timer(_LATE, logger.warning, [text])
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
    if place is None or "nccl" not in _resolved(dist.get_backend()):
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
            logger.warning(
                "thinwire: rank %s has not come past init_process_group. If its host has no GPU, "
                "it waits there for gloo while this one uses NCCL. Import thinwire at the top of "
                "the script, so that the hosts can agree on a backend",
                ", ".join(absent),
            )
