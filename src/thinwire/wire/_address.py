"""Addresses: which of this machine's the others can reach, listening there, and dialling theirs.

An address is text, IPv4 or IPv6. A link-local one has its interface behind it (`fe80::1%eth0`),
which has a name of its own on each host: whoever dials puts its own there.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import socket
from typing import Any

from thinwire._base.system import interfaces
from thinwire._base.system.sockets import reuse_address
from thinwire.errors import RendezvousError, nearest
from thinwire.wire._loopback import outer_master

HOW_TO_CHOOSE = (
    "choose another by THINWIRE_INTERFACE or --interface (a name such as eth0, or an address)"
)

PORTS = "THINWIRE_PORTS"
"""The variable that names the ports at which processes listen."""

ANY_PORT = range(1)
"""Leaves the choice of a port to the system, as gloo and NCCL do."""


def host_id() -> str:
    """The same for all processes that share loopback, different for any others; THINWIRE_HOST_ID
    overrules what the system says."""
    return os.environ.get("THINWIRE_HOST_ID") or interfaces.loopback_id()


def is_loopback(address: str) -> bool:
    """Whether only processes of the same host can reach it."""
    return ipaddress.ip_address(address).is_loopback


def numeric_address(host: str) -> str:
    """The address that a text spells, in its usual form; empty for a name. No DNS is asked.

    >>> numeric_address("127.1"), numeric_address("::ffff:10.0.0.1"), numeric_address("alice")
    ('127.0.0.1', '10.0.0.1', '')
    """
    with contextlib.suppress(ValueError):
        six = ipaddress.IPv6Address(host)
        return str(six.ipv4_mapped or six)
    with contextlib.suppress(OSError, ValueError):
        return socket.inet_ntoa(socket.inet_aton(host))
    return ""


def names_loopback(host: str) -> bool:
    """Whether a name or address means loopback on every machine."""
    if address := numeric_address(host):
        return is_loopback(address)
    names = r"(.+\.|ip6-)?localhost[46]?(\.localdomain[46]?)?|(ip6-)?loopback"
    return bool(re.fullmatch(names, host.lower().rstrip(".")))


def why_not_for_others(address: str) -> str:
    """Why no other host can reach an address; empty where one may.

    >>> why_not_for_others("0.0.0.0"), why_not_for_others("192.168.1.10")
    ('it stands for all addresses of a machine', '')
    """
    found = ipaddress.ip_address(address)
    if found.is_loopback:
        return "it is the loopback address, by which a machine reaches itself"
    if found.is_unspecified:
        return "it stands for all addresses of a machine"
    return "it is a group's address" if found.is_multicast or address == "255.255.255.255" else ""


# This machine's.


def choose_address(wanted: str | None, master: str) -> str:
    """An address of this machine.

    Args:
        wanted: an interface or address, or None: the one from which packets to `master` leave.
        master: host name or address of the run's meeting point.

    Raises:
        RendezvousError: no such interface or address here, or no route.
    """
    master = outer_master(master)
    if wanted:
        return _own_address(wanted) or _address_of_interface(wanted, master)
    try:
        return source_address(master)
    except OSError as error:
        raise RendezvousError(
            f"no route to MASTER_ADDR {master!r} ({error}); {HOW_TO_CHOOSE}"
        ) from (error)


def source_address(target: str) -> str:
    """The address of this machine from which packets to a host leave. Nothing is sent.

    Raises:
        OSError: its name means nothing here, or there is no route to it.
    """
    failed = OSError(f"{target!r} has no address")
    for family, _, _, _, there in socket.getaddrinfo(target, 9, type=socket.SOCK_DGRAM):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(there)  # only asks for the route
                return _text(probe.getsockname())
        except OSError as error:
            failed = error
    raise failed


def _text(name: Any) -> str:
    """The address in a socket's name."""
    if len(name) == 4 and name[3] and "%" not in name[0]:
        return f"{name[0]}%{interfaces.zone_name(name[3])}"
    return name[0]


def _own_address(wanted: str) -> str:
    """An address that is given as one; empty if it is none."""
    try:
        reason = why_not_for_others(wanted)
    except ValueError:
        return ""
    if reason and not is_loopback(wanted):  # on one host loopback is fine
        raise RendezvousError(
            f"interface = {wanted!r}: {reason}, so other hosts can't connect to it; here are "
            f"{_listed()}"
        )
    if wanted.startswith("fe80:") and "%" not in wanted:
        own = (address for found in _addresses().values() for address in found)
        wanted = next((a for a in own if a.partition("%")[0] == wanted), wanted)
    try:
        _bound(wanted, 0).close()
    except OSError as error:
        raise RendezvousError(
            f"interface = {wanted!r}: this machine has no such address ({error}); here are "
            f"{_listed()}"
        ) from error
    return wanted


def _address_of_interface(name: str, master: str) -> str:
    """Its address of the kind by which `master` is reached; any, where it has none of that kind."""
    known = _addresses()
    found = known.get(name, [])
    if not found and name in interfaces.interface_names():
        raise RendezvousError(f"interface = {name!r} has no address; here are {_listed()}")
    if not found:
        raise RendezvousError(
            f"interface = {name!r}: this machine has no such interface; {nearest(name, known)}"
        )
    with contextlib.suppress(OSError):
        families = [entry[0] for entry in socket.getaddrinfo(master, None)]
        found.sort(key=lambda address: _family(address) not in families)
    return found[0]


def interface_addresses() -> dict[str, str]:
    """This machine's interfaces by name, each with its address; IPv4 where it has both kinds, and
    those without any are left out."""
    return {name: addresses[0] for name, addresses in _addresses().items()}


def interface_of(address: str) -> str | None:
    """The name of the interface that has an address; None where it can't be told."""
    for name, addresses in _addresses().items():
        if address in addresses:
            return name
    # The whole of 127.0.0.0/8 is one interface's.
    return "lo" if is_loopback(address) else None


def _addresses() -> dict[str, list[str]]:
    return interfaces.addresses_by_interface()


def _listed() -> str:
    return ", ".join(f"{name} ({', '.join(found)})" for name, found in _addresses().items())


# Listening and dialling.


def open_ports() -> range:
    """The ports that THINWIRE_PORTS names; port 0, any that is free, where it isn't set.

    Raises:
        RendezvousError: it names none.
    """
    text = os.environ.get(PORTS, "").strip()
    if not text:
        return ANY_PORT
    low, dash, high = text.partition("-")
    with contextlib.suppress(ValueError):
        ports = range(int(low), int(high if dash else low) + 1)
        if ports and ports[0] > 0 and ports[-1] < 1 << 16:
            return ports
    raise RendezvousError(f"{PORTS} = {text!r}: a range of ports such as 29600-29631 is needed")


def listen(address: str, backlog: int, ports: range | None = None) -> socket.socket:
    """A socket that listens at an address of this machine, at the first free one of `ports`. By
    default those are the ones that THINWIRE_PORTS names, or else one of the system's choice.

    Raises:
        RendezvousError: none is free.
    """
    ports, failed = ports or open_ports(), None
    for port in ports:
        try:
            listener = _bound(address, port)
        except OSError as error:
            failed = error
            continue
        try:
            listener.listen(backlog)
        except OSError as error:  # another process has been faster
            listener.close()
            failed = error
        else:
            return listener
    if not ports[0]:
        raise RendezvousError(f"cannot listen on any port of {address} ({failed})")
    raise RendezvousError(
        f"{PORTS} = {os.environ.get(PORTS)}: none of these {len(ports)} ports is free at {address} "
        f"({failed}); each process on a host needs its own: widen the range"
    )


def dial(address: str, port: int, source: str, timeout: float) -> socket.socket:
    """A connection to another process.

    Args:
        address: at which it listens, as it says itself.
        port: likewise.
        source: this machine's address to dial from.
        timeout: in seconds.

    Raises:
        OSError: it can't be reached.
    """
    if "%" in address:
        zone = source.partition("%")[2] or interface_of(source)
        address = f"{address.partition('%')[0]}%{zone}"
    own = _name(source, 0) if _family(source) == _family(address) else None
    return socket.create_connection((address, port), timeout=timeout, source_address=own)


def why_no_connection(address: str, port: int, source: str, timeout: float) -> str:
    """Why `dial` fails with these arguments; empty if it succeeds."""
    try:
        dial(address, port, source, timeout).close()
    except TimeoutError:
        return f"no answer within {timeout:g} s"
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _bound(address: str, port: int) -> socket.socket:
    sock = socket.socket(_family(address), socket.SOCK_STREAM)
    try:
        if port:
            reuse_address(sock)
        sock.bind(_name(address, port))
    except BaseException:
        sock.close()
        raise
    return sock


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _name(address: str, port: int) -> Any:
    """What a socket is bound to: for IPv6 with the number of the interface."""
    return socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0][4]


def free_port() -> int:
    """A port of the loopback address that nothing listens at now."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
