"""The meeting point of a run: torch's key-value store, and errors that say how to reach it."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from datetime import timedelta

from torch.distributed import TCPStore  # pyright: ignore[reportPrivateImportUsage]

from thinwire._base.system.kind import HAS_LIBUV
from thinwire.errors import RendezvousError
from thinwire.wire._address import is_loopback, names_loopback, source_address, why_no_connection
from thinwire.wire._channel import outlasting_silence
from thinwire.wire._place import Place, is_invited, torchrun_endpoint
from thinwire.wire._warning import warn

_WARN_AFTER = 10.0
_ADVISE_AFTER = 15.0
_TIMEOUT = 60.0
_AGENT_ANSWERS = 30.0

_LONGEST = timedelta(days=24)
"""The store, gloo and NCCL count a pause as waiting, since they read the system's clock. This is
the most that fits into the 31 bits of milliseconds in which the store waits."""

NO_WAY = (
    "If the hosts can't reach each other at all: put them in one VPN, such as Tailscale or "
    "WireGuard; under WSL2, set networkingMode=mirrored in .wslconfig; start the run on the other "
    "PC first; or use `thinwire serve` on a machine that all can reach"
)

_NAME_MASTER = (
    "give torchrun an address of the first host that others can reach: by --master-addr or, with "
    "--rdzv-backend c10d, by --local-addr on each host"
)

_hosted: dict[tuple[int, int], TCPStore] = {}
"""By process id and port. A store lives as long as its process: the other ranks may come for the
script's next training before rank 0 does."""

_invited: dict[int, TCPStore] = {}
"""By process id."""


def reachable_master(place: Place) -> str:
    """MASTER_ADDR, or an address of rank 0's host where that name doesn't lead there."""
    if found := master_by_endpoint(place):
        return found
    try:
        socket.getaddrinfo(place.master, place.port)
    except OSError as error:
        if place.one_host:
            return "127.0.0.1"
        raise RendezvousError(
            f"MASTER_ADDR = {place.master!r} cannot be resolved ({error}); {_NAME_MASTER}"
        ) from error
    return place.master


def master_by_endpoint(place: Place) -> str:
    """The address of rank 0's host, where torchrun has named it in a way that is of no use here.

    With `--rdzv-backend c10d`, MASTER_ADDR is the name that rank 0's host has for itself. Other
    hosts may not know that name, or have the same one. They all reach the rendezvous endpoint,
    though, so rank 0 leaves its address there. The result is empty where MASTER_ADDR has to do.
    """
    endpoint = torchrun_endpoint() if place.agent_store and not place.one_host else None
    if endpoint is None or endpoint[1] == place.port or _leads_elsewhere(place.master):
        return ""
    key, until = f"thinwire/master/{place.port}", time.monotonic() + _AGENT_ANSWERS
    with contextlib.suppress(OSError, RuntimeError):
        store = store_client(*endpoint, timedelta(seconds=10))
        source = source_address(endpoint[0])
        if place.rank == 0 and not is_loopback(source):
            store.set(key, source)
        if os.environ.get("GROUP_RANK") == "0":
            return ""
        if not why_no_connection(endpoint[0], place.port, source, 5.0):
            return endpoint[0]
        while time.monotonic() < until:
            if store.check([key]):
                return store.get(key).decode()
            time.sleep(0.2)
    return ""


def _leads_elsewhere(name: str) -> bool:
    """Whether a name has an address here, and that isn't loopback."""
    try:
        return not is_loopback(str(socket.getaddrinfo(name, None)[0][4][0]))
    except OSError:
        return False


def await_store(place: Place, deadline: float) -> str:
    """Wait until the store answers, and say so if that takes long; returns its address.

    Raises:
        RendezvousError: it doesn't in time. torchrun's own store is there before any rank starts,
            so that one gets only half a minute.
    """
    until = time.monotonic() + (min(deadline, _AGENT_ANSWERS) if place.agent_store else deadline)
    master = master_by_endpoint(place) or place.master
    _await_listener(place, master, f"MASTER_ADDR:MASTER_PORT = {place.master}:{place.port}", until)
    return master


def open_store(place: Place, master: str, until: float) -> TCPStore:
    """The run's key-value store, hosted by rank 0 where no launcher does.

    Raises:
        RendezvousError: nobody answers there in time, or the port is in use.
    """
    hosts = place.rank == 0 and not place.agent_store
    where = f"MASTER_ADDR:MASTER_PORT = {place.master}:{place.port}"
    if not hosts:
        _await_listener(place, master, where, until)
    left = max(2.0, until - time.monotonic())
    try:
        if hosts:
            key = os.getpid(), place.port
            if key not in _hosted:
                _hosted[key] = host_store(master, place.port, everywhere=_is_alias(place, master))
            return _hosted[key]
        timeout = timedelta(seconds=min(_TIMEOUT, left))
        return invited_store(master, place.port, timeout) or store_client(
            master, place.port, timeout
        )
    except RuntimeError as error:
        reason = str(error).splitlines()[0]
        if hosts:
            raise RendezvousError(
                f"rank 0 cannot listen at {where}: the port is in use, by another run or another "
                f"program, or the address is another machine's; choose another port by "
                f"--master-port or --rdzv-endpoint ({reason})"
            ) from error
        raise RendezvousError(
            f"rank {place.rank}: what answers at {where} is not this run's rendezvous store "
            f"({reason})"
        ) from error


def invited_store(master: str, port: int, timeout: timedelta) -> TCPStore | None:
    """This process's one connection to the store of `run --hosts`; None for another store. Blocks.

    That store outlives the ranks and doesn't count them, which saves a round trip.
    """
    if os.environ.get("THINWIRE_STORE") != f"{master}:{port}":
        return None
    if (pid := os.getpid()) not in _invited:
        _invited[pid] = store_client(master, port, lasting_timeout(timeout))
    return _invited[pid]


def launchers_store() -> TCPStore | None:
    """A new connection to the store of `run --hosts`; None under another launcher. Blocks."""
    master, _, port = os.environ.get("THINWIRE_STORE", "").rpartition(":")
    timeout = lasting_timeout(timedelta(seconds=_TIMEOUT))
    return store_client(master, int(port), timeout) if master else None


def lasting_timeout(timeout: timedelta) -> timedelta:
    """A timeout for torch, raised so that no allowed silence, download or pause runs into it."""
    lasting = timedelta(seconds=outlasting_silence(timeout.total_seconds()))
    return max(lasting, _LONGEST) if is_invited() else lasting


def store_client(master: str, port: int, timeout: timedelta, size: int | None = None) -> TCPStore:
    """A connection to the store that another process hosts. Blocks."""
    return TCPStore(
        master, port, size, timeout=timeout, wait_for_workers=False, use_libuv=HAS_LIBUV
    )


def host_store(master: str, port: int = 0, *, everywhere: bool = False, at: str = "") -> TCPStore:
    """A store that listens at this address only; torch's own listens at all of a machine's.

    Where the address can't be bound, torch listens as it would: the address may be a router's that
    forwards the port, or `init_process_group` may host a store there already, which is then shared.
    That never happens with `at`, the one of `master`'s addresses that must be bound.
    """
    descriptor = None
    if not everywhere:
        with contextlib.nullcontext() if at else contextlib.suppress(OSError):
            family, *_, name = min(socket.getaddrinfo(at or master, port, type=socket.SOCK_STREAM))
            listener = socket.create_server(name, family=family, backlog=socket.SOMAXCONN)
            port, descriptor = listener.getsockname()[1], listener.detach()
    return TCPStore(
        master,
        port,
        is_master=True,
        timeout=timedelta(seconds=_TIMEOUT),
        wait_for_workers=False,
        multi_tenant=True,
        use_libuv=HAS_LIBUV,
        master_listen_fd=descriptor,
    )


def _is_alias(place: Place, master: str) -> bool:
    """Whether MASTER_ADDR is loopback here, though other hosts may come: Debian resolves a host's
    own name to 127.0.1.1."""
    found = str(min(socket.getaddrinfo(master, place.port))[4][0])
    return is_loopback(found) and not place.one_host and not names_loopback(master)


def _await_listener(place: Place, master: str, where: str, until: float) -> None:
    """Wait until somebody listens there: torch's own waiting fills the terminal with traces."""
    began = time.monotonic()
    warn_at, pause = began + _WARN_AFTER, 0.1
    while True:
        try:
            left = min(10.0, max(0.5, until - time.monotonic()))
            socket.create_connection((master, place.port), timeout=left).close()
            return
        except OSError as error:
            now = time.monotonic()
            text = (
                f"rank {place.rank} finds no rendezvous store at {where}: is rank 0 running, and "
                f"is the port open? ({error}){_loopback_hint(place, master)}"
            )
            # Not at once: usually the first host just hasn't been started yet.
            advice = f". {NO_WAY}" * (now - began > _ADVISE_AFTER and not names_loopback(master))
            if now > until:
                raise RendezvousError(text + advice) from error
            if now > warn_at:
                warn_at = now + (now - began)
                warn(f"{text}; retrying for {until - now:.0f} s{advice}")
            time.sleep(pause)
            pause = min(0.5, 1.5 * pause)


def _loopback_hint(place: Place, master: str) -> str:
    try:
        found = socket.getaddrinfo(master, place.port)[0][4][0]
    except OSError:
        return f"; {_NAME_MASTER}"
    if place.one_host or not is_loopback(str(found)):
        return ""
    return f"; {found} is this host itself: if rank 0 is on another, {_NAME_MASTER}"
