"""This host's identity, and its network interfaces with their addresses."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import struct
import uuid
from pathlib import Path

import psutil

from thinwire._base.system import kind

_SIOCGIFADDR = 0x8915
_IF_INET6 = Path("/proc/net/if_inet6")
_UNUSABLE = 0x08 | 0x40  # a duplicate, or not yet known to be none
_PASSING = 0x01 | 0x20  # given up after a while, or soon


def loopback_id() -> str:
    """The same for all processes that share loopback, and different for any others."""
    if kind.LINUX:
        with contextlib.suppress(OSError):
            boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
            # Containers and namespaces of one machine share the boot but not the loopback.
            return f"{boot}/{os.stat('/proc/self/ns/net').st_ino}"
    return f"{socket.gethostname()}/{uuid.getnode():x}"


def zone_name(index: int) -> str:
    """What follows the % of a link-local address."""
    return str(index) if kind.WINDOWS else socket.if_indextoname(index)


def interface_names() -> list[str]:
    """All interfaces, also those without an address."""
    return list(psutil.net_if_addrs())


def addresses_by_interface() -> dict[str, list[str]]:
    """IPv4, then IPv6: the ones that last before those that don't, and link-local ones last."""
    return _of_linux() if kind.LINUX else _of_others()


def _of_linux() -> dict[str, list[str]]:
    import fcntl

    addresses: dict[str, list[str]] = {}
    for _, name in socket.if_nameindex():
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
            answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
            addresses[name] = [socket.inet_ntoa(answer[20:24])]
    six: list[tuple[bool, int, str, str]] = []
    with contextlib.suppress(OSError):
        for line in _IF_INET6.read_text("utf-8").splitlines():
            digits, _, _, _, flags, name = line.split()
            address = str(ipaddress.IPv6Address(int(digits, 16)))
            on_link = ipaddress.ip_address(address).is_link_local
            if not int(flags, 16) & _UNUSABLE:
                address += f"%{name}" if on_link else ""
                six.append((on_link, int(flags, 16) & _PASSING, name, address))
    for _, _, name, address in sorted(six):
        addresses.setdefault(name, []).append(address)
    return addresses


def _of_others() -> dict[str, list[str]]:
    # Windows lists adapters without a cable too, with an address that they gave themselves.
    down = {name for name, state in psutil.net_if_stats().items() if not state.isup}
    addresses: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        families = (socket.AF_INET, socket.AF_INET6)
        own = [ipaddress.ip_address(e.address) for e in entries if e.family in families]
        # Without its zone, nothing can be bound to a link-local IPv6 address.
        own = [a for a in own if a.version == 4 or not a.is_link_local or "%" in str(a)]
        if own and name not in down:
            own.sort(key=lambda address: (address.version, address.is_link_local))
            addresses[name] = list(map(str, own))
    return addresses
