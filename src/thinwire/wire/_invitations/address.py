"""HOST:PORT as users write it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from thinwire.errors import InputError

DEFAULT_PORT = 29600

_FORM = re.compile(
    r"(?:\[(?P<ipv6>[0-9a-fA-F:.]+(?:%\w+)?)\]|(?P<name>[\w-]{1,63}(?:\.[\w-]{1,63})*\.?))"
    r"(?::(?P<port>\d{1,5}))?",
    re.ASCII,
)


class Address(NamedTuple):
    """A host name or IP address, and a TCP port."""

    host: str
    port: int

    @staticmethod
    def parse(text: str, default_port: int = DEFAULT_PORT) -> Address:
        """Read HOST or HOST:PORT, with an IPv6 address in brackets.

        >>> Address.parse("[::1]:80"), str(Address.parse("lab"))
        (Address(host='::1', port=80), 'lab:29600')
        """
        found = _FORM.fullmatch(text.strip())
        if found is None or text.strip().isdigit() or int(found["port"] or 0) > 65535:
            raise InputError(
                f"address {text!r}: write HOST or HOST:PORT with a port up to 65535, "
                f"such as 0.0.0.0:{DEFAULT_PORT} or [::1]:{DEFAULT_PORT}"
            )
        return Address(found["ipv6"] or found["name"], int(found["port"] or default_port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_outer(texts: Sequence[str], own_port: int) -> tuple[tuple[str, ...], int]:
    """The hosts and the port that the values of `--address` give an invitation.

    >>> parse_outer(["example.org:40022"], 29600), parse_outer(["::1", "[::2]"], 29600)
    ((('example.org',), 40022), (('::1', '::2'), 29600))
    """
    # More than one colon without brackets is an IPv6 address.
    bracketed = [f"[{x}]" if x.count(":") > 1 and "[" not in x else x for x in texts]
    addresses = [Address.parse(text, own_port) for text in bracketed]
    ports = sorted({address.port for address in addresses}) or [own_port]
    if ports[0] == 0:
        raise InputError("--address needs the port that the others call, which can't be 0")
    if len(ports) > 1:
        raise InputError(
            f"--address names the ports {ports[0]} and {ports[1]}, and an invitation has only one. "
            "Give all addresses the same port, and choose this machine's own with --listen"
        )
    return tuple(address.host for address in addresses), ports[0]


def parse_addresses(text: str) -> tuple[Address, ...]:
    """The addresses of a server's shards, separated by commas."""
    addresses = tuple(Address.parse(part) for part in text.split(","))
    if len(set(addresses)) < len(addresses):
        raise InputError(f"addresses {text!r}: each shard needs an address of its own")
    return addresses
