"""The invitation: one word that says where a host listens, who it is, and what admits a joiner.

The word is "tw1" and then these bytes in base 32. It has only small letters and digits, so no shell
or chat program changes it, and a double click selects it.

    size  field
    1     the `Kind`
    2     the port
    16    the secret
    16    the start of the certificate's SHA-256
    …     each address: 0 and 4 bytes, 1 and 16 bytes, or 1 + a name's length and the name
    2     the start of the SHA-256 of all that, which shows a word that was cut or mistyped
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import ipaddress
import re
import ssl
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from thinwire._version import __version__
from thinwire.errors import InputError
from thinwire.wire._address import interface_addresses, source_address
from thinwire.wire._invitations.address import Address, parse_outer
from thinwire.wire.keys import Keys

MAX_ADDRESSES = 8

_PREFIX = "tw1"
_HEAD = struct.Struct(">BH16s16s")
_AROUND = "\"'`‘’“”<>().,;*_ "
"""What a message may put around the word."""


class Kind(IntEnum):
    """What the host runs."""

    RUN = 0
    SERVED_TASK = 1
    SERVED_SCRIPT = 2
    SHARE = 3


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """What a joiner needs to reach a host, to recognize it, and to be admitted.

    Args:
        addresses: the host's addresses or names, of which a joiner takes the first that answers.
        port: the one that joiners call.
        keys: the secret, as a token of 32 hexadecimal digits.
        fingerprint: the `fingerprint_of` the host's certificate.
        kind: what the host runs.
    """

    addresses: tuple[str, ...]
    port: int
    keys: Keys = field(repr=False)
    fingerprint: bytes
    kind: Kind = Kind.RUN

    @staticmethod
    def to(
        listen: Address, keys: Keys, addresses: Sequence[str] = (), kind: Kind = Kind.RUN
    ) -> Invitation:
        """The invitation to a listener with these keys, by default at this machine's addresses.

        Other addresses may have a port, which a router or a tunnel maps to the listener's.
        """
        hosts, port = parse_outer(addresses, listen.port)
        return Invitation(
            addresses=tuple(hosts or _own_addresses(listen.host))[:MAX_ADDRESSES],
            port=port,
            keys=Keys(keys.token),
            fingerprint=fingerprint_of(ssl.PEM_cert_to_DER_cert(keys.certificate)),
            kind=kind,
        )

    @staticmethod
    def parse(text: str) -> Invitation:
        """Read the word. Raises an InputError if it is damaged."""
        letters = _bare(text).removeprefix(_PREFIX).upper()
        is_newer = False
        with contextlib.suppress(ValueError, struct.error, InputError):
            data = base64.b32decode(letters + "=" * (-len(letters) % 8))
            is_newer = data[-2:] == _checksum(data[:-2]) and data[:1] > bytes([max(Kind)])
            kind, port, secret, fingerprint = _HEAD.unpack_from(data)
            addresses = tuple(_unpacked(data[_HEAD.size : -2]))
            if data[-2:] == _checksum(data[:-2]) and 0 < len(addresses) <= MAX_ADDRESSES:
                return Invitation(
                    addresses=addresses,
                    port=port,
                    keys=Keys(secret.hex()),
                    fingerprint=fingerprint,
                    kind=Kind(kind),
                )
        if is_newer:
            raise InputError(
                f"the invitation is of a newer thinwire than this PC's {__version__}. Install the "
                "same version on both"
            )
        raise InputError(
            "the invitation is cut off or mistyped; copy the whole word again from the first host"
        )

    def __str__(self) -> str:
        data = _HEAD.pack(self.kind, self.port, bytes.fromhex(self.keys.token), self.fingerprint)
        data += b"".join(map(_packed, self.addresses))
        return _PREFIX + base64.b32encode(data + _checksum(data)).decode().rstrip("=").lower()


def is_invitation(text: str, has_token: bool = True) -> bool:
    """Whether a word is meant as an invitation, though it may be damaged, and not as an address.

    Its first few letters could be a server's name, which is of use only to one who has a token.

    >>> is_invitation("tw1" + "a" * 40), is_invitation("tw1"), is_invitation("tw1.example.org")
    (True, False, False)
    """
    if not has_token and re.fullmatch(rf"{_PREFIX}(a[a-z0-9]*)?…?", _bare(text)):
        return True
    return bool(re.match(rf"{_PREFIX}[a-z0-9]{{20}}", _bare(text)))


def fingerprint_of(certificate: bytes) -> bytes:
    """128 bits that identify a certificate, which is given in DER."""
    return hashlib.sha256(certificate).digest()[:16]


def _bare(text: str) -> str:
    """Without the line breaks, invisible marks, quotes and capitals that a message may add."""
    return re.sub(r"[\s\u00ad\u200b-\u200f\u2060\ufeff]", "", text).strip(_AROUND).lower()


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:2]


def _packed(address: str) -> bytes:
    with contextlib.suppress(ValueError):
        ip = ipaddress.ip_address(address)
        return bytes([ip.version == 6]) + ip.packed
    if len(address) > 253:
        raise InputError(f"a host's name has at most 253 characters, and this one {len(address)}")
    return bytes([1 + len(address)]) + address.encode("ascii")


def _unpacked(data: bytes) -> Iterator[str]:
    while data:
        kind, size = data[0], {0: 4, 1: 16}.get(data[0], data[0] - 1)
        value, data = data[1 : 1 + size], data[1 + size :]
        yield str(ipaddress.ip_address(value)) if kind < 2 else Address.parse(value.decode()).host


def _own_addresses(listen: str) -> list[str]:
    """Where others may reach a listener. The address of the default route comes first."""
    if listen not in ("0.0.0.0", "::"):
        return [listen]
    version, addresses = ipaddress.ip_address(listen).version, list(interface_addresses().values())
    with contextlib.suppress(OSError):  # addresses reserved for examples; nothing is sent
        addresses.insert(0, source_address("192.0.2.1" if version == 4 else "2001:db8::1"))
    ips = [ipaddress.ip_address(address) for address in dict.fromkeys(addresses)]
    usable = [ip for ip in ips if ip.version == version and not ip.is_loopback]
    # Two PCs on one cable have link-local addresses only. Those of IPv6 can't be passed on.
    usable = [ip for ip in usable if not (ip.is_link_local and version == 6)]
    usable.sort(key=lambda ip: ip.is_link_local)
    return [str(ip) for ip in usable] or ["127.0.0.1" if version == 4 else "::1"]
