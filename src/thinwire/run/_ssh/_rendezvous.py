"""A rendezvous backend for torchrun that keeps torch's stores on the first host's loopback.

Agents and ranks unpickle what comes through a store, and a store admits anybody. So the first
host's agent holds every store, and its outer port admits only TLS with the launch's key. Each other
agent offers a port of its own loopback, and carries every connection to it there. Who takes part,
and as which rank, is still decided by torch's own backends.

Each host gets this file as text, with `wire/_loopback.py` and `_base/tls.py`, and torchrun finds
it by an entry point. It imports nothing else of thinwire, which a host may lack under `--no-tls`. A
torchrun that doesn't find it fails, and so never opens a store of its own.

ssh's forwarding is no substitute: a server may forbid it, or bind it to all interfaces unasked.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import socket
import ssl
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING or __package__:
    from thinwire._base.tls import TlsContext
    from thinwire.wire._loopback import LOOPBACK, OUTER_MASTER, loopback_address, relay
else:
    from thinwire_loopback import LOOPBACK, OUTER_MASTER, loopback_address, relay
    from thinwire_tls import TlsContext

if TYPE_CHECKING:  # the launcher imports this file, and needs no torch
    from torch.distributed.elastic.rendezvous import RendezvousInfo, RendezvousParameters

BACKEND, MODULE = "thinwire", "thinwire_rendezvous"

_AGENTS = bytes(16)
"""The name of the agents' store. A caller begins with the name of the store that it wants."""

_HANDSHAKE = 30.0
_FIRST_HOST_STARTS = 600.0
"""Seconds, as long as torch's static backend waits."""

_LAST_ANSWERS = 2.0
"""Seconds for which the first host's agent outlives its end, if others are still connected."""

_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, so that a host whose clock is behind admits the key."""


def plugin_files(pem: str, node: int, address: str, port: int, elastic: bool) -> dict[str, str]:
    """The texts, by path, of a folder that gives a host's torchrun this backend.

    Args:
        pem: the launch's certificate and private key, the same for all hosts.
        node: the host's number; the first is 0.
        address: of the first host.
        port: at which that host admits the others.
        elastic: whether hosts may come and go.
    """
    from thinwire._base import tls
    from thinwire.wire import _loopback

    order = {"node": node, "address": address, "port": port, "elastic": elastic}
    about = f"{MODULE}-0.dist-info"
    return {
        f"{MODULE}.py": Path(__file__).read_text("utf-8"),
        "thinwire_loopback.py": Path(_loopback.__file__).read_text("utf-8"),
        "thinwire_tls.py": Path(tls.__file__).read_text("utf-8"),
        f"{about}/METADATA": f"Metadata-Version: 2.1\nName: {MODULE}\nVersion: 0\n",
        f"{about}/entry_points.txt": f"[torchrun.handlers]\n{BACKEND} = {MODULE}:handler\n",
        "order.json": json.dumps(order),
        "key.pem": pem,
    }


def handler() -> type[_Handler]:
    """The entry point. A rank that imports torch's agent calls it too, so it starts nothing."""
    return _Handler


class _Handler:
    """Wraps torch's static or c10d handler, and has it meet at a port of loopback. Blocks."""

    use_agent_store = True
    """Otherwise rank 0 would open a store of its own, on all interfaces."""

    def __init__(self, given: RendezvousParameters):
        from torch.distributed.elastic.rendezvous import RendezvousParameters
        from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

        order = json.loads(Path(__file__).with_name("order.json").read_text("utf-8"))
        node, self._first, self._elastic = order["node"], order["address"], order["elastic"]
        key = Path(__file__).with_name("key.pem")
        tls = _tls(key, is_server=node == 0)
        key.unlink()
        if node:
            self._stores = _Tunnels(tls, self._first, order["port"])
        else:
            self._stores = _Stores(tls)
            if given.max_nodes > 1:
                self._stores.admit_at(order["port"])
        # With another value, the c10d handler opens a store for the ranks on all interfaces.
        if self._elastic:
            os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        # The static handler of node 0 asks to host the store, and gets the one that has its port.
        role: dict[str, Any] = {"is_host": False} if self._elastic else {"rank": node}
        self._inner = get_rendezvous_handler(
            RendezvousParameters(
                backend="c10d" if self._elastic else "static",
                endpoint=f"{LOOPBACK}:{self._stores.port_of(_AGENTS)}",
                run_id=given.run_id,
                min_nodes=given.min_nodes,
                max_nodes=given.max_nodes,
                local_addr=given.local_addr,
                **{**given.config, **role},
            )
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def get_backend(self) -> str:
        """torch compares this with `--rdzv-backend`."""
        return BACKEND

    def next_rendezvous(self) -> RendezvousInfo:
        """Meet the other agents, and name the store of the ranks that start next. Blocks."""
        from torch.distributed.elastic.rendezvous import RendezvousInfo, RendezvousStoreInfo

        met = self._inner.next_rendezvous()
        name, master = _AGENTS, self._first
        if self._elastic:
            assert met.bootstrap_store_info is not None
            # Restarted ranks need an empty store, or they would read the addresses of dead ones.
            # The agents' keys are those of this round, and the first proposal wins.
            chosen = met.store.compare_set("thinwire/store", "", uuid.uuid4().hex)
            name, master = bytes.fromhex(chosen.decode()), met.bootstrap_store_info.master_addr
        os.environ[OUTER_MASTER] = master if met.world_size > 1 else LOOPBACK  # the ranks inherit
        store = RendezvousStoreInfo(LOOPBACK, self._stores.port_of(name))
        return RendezvousInfo(met.store, met.rank, met.world_size, store)


class _Stores:
    """The first host's side: the stores, and the port at which the other hosts reach them."""

    def __init__(self, tls: ssl.SSLContext):
        self._tls = tls
        self._lock = threading.Lock()
        self._stores: dict[bytes, Any] = {}
        self._admitted: list[ssl.SSLSocket] = []
        self._has_refused = False

    def port_of(self, name: bytes) -> int:
        """The port of loopback at which a store listens. The first call opens that store."""
        from torch.distributed import TCPStore  # pyright: ignore[reportPrivateImportUsage]

        with self._lock:
            if name not in self._stores:
                listener = _listen_on_loopback()
                self._stores[name] = TCPStore(
                    LOOPBACK,
                    listener.getsockname()[1],
                    is_master=True,
                    wait_for_workers=False,
                    multi_tenant=True,
                    master_listen_fd=listener.detach(),  # without one, torch binds all interfaces
                )
            return self._stores[name].port

    def admit_at(self, port: int) -> None:
        """Listen on all interfaces, since the host's `address` may be a router's."""
        both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        try:
            listener = socket.create_server(
                ("", port), family=family, dualstack_ipv6=both, backlog=socket.SOMAXCONN
            )
        except OSError as error:
            sys.exit(
                f"this host cannot listen at port {port} ({os.strerror(error.errno or 0)}). End "
                "the program that has it, or give the run another `port` in the hosts file"
            )
        _accept(listener, self._admit)
        atexit.register(self._linger)

    def _admit(self, caller: socket.socket) -> None:
        caller.settimeout(_HANDSHAKE)
        if not caller.recv(1, socket.MSG_PEEK):  # it has only looked whether anybody listens
            return
        address = caller.getpeername()[0].removeprefix("::ffff:")
        try:
            remote = self._tls.wrap_socket(caller, server_side=True)
        except ssl.SSLError:
            self._note_refusal(address)
            return
        with remote:
            name = remote.recv(len(_AGENTS))  # it was sent as one record
            if len(name) < len(_AGENTS):
                return
            with socket.create_connection((loopback_address(), self.port_of(name))) as store:
                self._admitted.append(remote)
                try:
                    relay(store, remote)
                finally:
                    self._admitted.remove(remote)

    def _note_refusal(self, address: str) -> None:
        if not self._has_refused:
            self._has_refused = True
            print(
                f"refused a caller from {address} without this launch's key. If that is your "
                "script, let it keep MASTER_ADDR and MASTER_PORT as torchrun sets them",
                file=sys.stderr,
                flush=True,
            )

    def _linger(self) -> None:
        """The answers of the agents' last barrier pass through threads that end with Python."""
        until = time.monotonic() + _LAST_ANSWERS
        while self._admitted and time.monotonic() < until:
            time.sleep(0.02)


class _Tunnels:
    """Another host's side: ports of its loopback that lead to the stores. Blocks."""

    def __init__(self, tls: ssl.SSLContext, address: str, port: int):
        self._tls, self._first = tls, (address, port)
        until = time.monotonic() + _FIRST_HOST_STARTS
        while True:  # the supervisor says meanwhile what is missing
            try:
                self._call(_AGENTS).close()
                return
            except OSError as error:
                # A proxy that maps the port hangs up until the first host listens.
                is_another = isinstance(error, ssl.SSLError) and error.errno == ssl.SSL_ERROR_SSL
                if is_another or time.monotonic() > until:
                    sys.exit(
                        f"this launch's first host doesn't answer at {address}:{port} ({error}). "
                        "Give it another `address`, or the run another `port`, in the hosts file"
                    )
            time.sleep(0.2)

    def port_of(self, name: bytes) -> int:
        """A new port of loopback that leads to a store."""

        def carry(local: socket.socket) -> None:
            if local.recv(1, socket.MSG_PEEK):  # or a rank has only looked whether anybody listens
                with self._call(name) as remote:
                    relay(local, remote)

        listener = _listen_on_loopback()
        _accept(listener, carry)
        return listener.getsockname()[1]

    def _call(self, name: bytes) -> ssl.SSLSocket:
        with socket.create_connection(self._first, _HANDSHAKE) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            remote = self._tls.wrap_socket(plain)
        remote.sendall(name)
        return remote


def _tls(key: Path, is_server: bool) -> ssl.SSLContext:
    """Both sides show the launch's certificate, and trust no other."""
    context = TlsContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME
    context.load_cert_chain(key)
    context.load_verify_locations(key)
    if is_server:
        context.num_tickets = 0  # a ticket would wake `relay` with nothing to read, and block it
    return context


def _listen_on_loopback() -> socket.socket:
    address = loopback_address()
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)


def _accept(listener: socket.socket, serve: Callable[[socket.socket], None]) -> None:
    """Serve each connection in a thread of its own, for as long as the process lives."""

    def serve_one(sock: socket.socket) -> None:
        with contextlib.suppress(OSError), sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            serve(sock)

    def accept_all() -> None:
        while True:
            try:
                threading.Thread(target=serve_one, args=listener.accept()[:1], daemon=True).start()
            except (OSError, RuntimeError):  # no descriptor or thread is free just now
                time.sleep(0.1)

    threading.Thread(target=accept_all, daemon=True).start()
