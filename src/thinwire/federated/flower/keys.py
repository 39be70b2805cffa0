"""A federation's key files: one for the server, and one for each site."""

from __future__ import annotations

import re
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from thinwire._base.files import read_text
from thinwire._base.system.files import private_file
from thinwire._base.tls import TlsContext, new_certificate
from thinwire.errors import InputError
from thinwire.extras import needs

with needs("flwr==1.42.*", "a deployed run"):  # which brings cryptography
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

_PEM = serialization.Encoding.PEM


class ServerKeys(msgspec.Struct):
    """The TLS certificate, its private key, and each site's public key."""

    certificate: str
    key: str
    sites: dict[str, str]

    def context(self) -> ssl.SSLContext:
        """For listening."""
        context = TlsContext(ssl.PROTOCOL_TLS_SERVER)
        with private_file(self.certificate + self.key) as name:
            context.load_cert_chain(name)
        return context


class SiteKeys(msgspec.Struct):
    """The server's certificate, and a site's private key and name."""

    certificate: str
    key: str
    name: str

    def context(self) -> ssl.SSLContext:
        """Trusts this one certificate, at whatever address the server has."""
        context = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(cadata=self.certificate)
        return context

    def private(self) -> Any:
        """The key that signs requests."""
        return load_private(self.key)


_Keys = TypeVar("_Keys", ServerKeys, SiteKeys)


def read_keys(path: Path, kind: type[_Keys]) -> _Keys:
    """Read a key file. Raises `InputError` if it is damaged or of the other kind."""
    text = read_text(path)
    try:
        keys = msgspec.json.decode(text, type=kind)
        keys.context()
        serialization.load_pem_private_key(keys.key.encode(), None)
    except (msgspec.DecodeError, ValueError, ssl.SSLError):
        whose = "the server's" if kind is ServerKeys else "a site's"
        raise InputError(f"{path} is not {whose} file from `fed server --new-keys`") from None
    return keys


def new_keys(folder: Path, names: Sequence[str]) -> None:
    """Write NAME.key for each site, and add the sites to server.key, which is made if missing."""
    path = folder / "server.key"
    server = read_keys(path, ServerKeys) if path.exists() else ServerKeys(*new_certificate(), {})
    files: dict[Path, msgspec.Struct] = {}
    for name in names:
        if not re.fullmatch(r"\w[\w.-]{0,63}", name):
            raise InputError(f"site name {name!r}: use up to 64 letters, digits, '.', '-' and '_'")
        if name in server.sites or name.lower() == "server" or (folder / f"{name}.key").exists():
            raise InputError(f"site name {name!r} is taken in {folder}")
        server.sites[name] = public_pem(key := new_key())
        files[folder / f"{name}.key"] = SiteKeys(server.certificate, private_pem(key), name)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for file, keys in (files | {path: server}).items():
            file.touch(0o600)
            file.write_bytes(msgspec.json.format(msgspec.json.encode(keys)))
    except OSError as error:
        raise InputError(f"{folder} cannot be written: {error.strerror}") from None


def new_key() -> ec.EllipticCurvePrivateKey:
    """A private key on a curve that Flower accepts."""
    return ec.generate_private_key(ec.SECP256R1())


def public_pem(key: ec.EllipticCurvePrivateKey) -> str:
    """The text by which Flower knows a node."""
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_key().public_bytes(_PEM, form).decode()


def load_private(text: str) -> Any:
    """The inverse of `private_pem`."""
    return serialization.load_pem_private_key(text.encode(), None)


def private_pem(key: ec.EllipticCurvePrivateKey) -> str:
    """A private key as text, without a password."""
    form = serialization.PrivateFormat.PKCS8
    return key.private_bytes(_PEM, form, serialization.NoEncryption()).decode()
