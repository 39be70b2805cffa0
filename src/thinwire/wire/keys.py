"""The shared token and the TLS keys.

A key file has the token on its first line. For TLS the server's certificate follows, and in the
server's own file its private key. A worker trusts that one certificate, under any host name.
"""

from __future__ import annotations

import hmac
import os
import re
import secrets
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from thinwire._base.files import read_text
from thinwire._base.system.files import private_file
from thinwire._base.tls import TlsContext, new_certificate
from thinwire.errors import InputError

TOKEN, TOKEN_FILE = "THINWIRE_TOKEN", "THINWIRE_TOKEN_FILE"

_SHORTEST_TOKEN = 16

_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME. The certificate is pinned, so its dates add nothing, and a
worker whose clock is behind would refuse a new one."""


@dataclass(frozen=True)
class Keys:
    """What one side needs to be accepted by the other.

    Args:
        token: the shared secret, 16 characters or more. It is never sent.
        pem: the certificate, and a server's private key; empty for plain TCP.
    """

    token: str = field(repr=False)
    pem: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        if len(self.token) < _SHORTEST_TOKEN:
            raise InputError(
                f"the token has {len(self.token)} characters and needs {_SHORTEST_TOKEN} or more; "
                "thinwire serve --new-keys FOLDER makes one"
            )

    @property
    def certificate(self) -> str:
        """The public part of `pem`."""
        block = re.search(
            r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n", self.pem, re.S
        )
        return block[0] if block else ""

    def sign(self, *words: str) -> str:
        """HMAC-SHA256 of the words under the token, in hex."""
        return hmac.new(os.fsencode(self.token), "\0".join(words).encode(), "sha256").hexdigest()

    def verify(self, signature: str, *words: str) -> bool:
        """Whether the words were signed with this token; compares in constant time."""
        return hmac.compare_digest(signature.encode(), self.sign(*words).encode())

    def server_tls(self) -> ssl.SSLContext | None:
        """For accepting connections; None for plain TCP."""
        if not self.pem:
            return None
        context = TlsContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        with private_file(self.pem) as name:  # ssl reads private keys only from files
            try:
                context.load_cert_chain(name, password="")
            except ssl.SSLError:
                raise InputError(
                    "--keys: the file lacks a certificate with its private key; a server needs "
                    "server.key, not worker.key"
                ) from None
        return context

    def client_tls(self) -> ssl.SSLContext | None:
        """For opening connections; None for plain TCP."""
        if not self.pem:
            return None
        context = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_flags |= _NO_CHECK_TIME
        try:
            context.load_verify_locations(cadata=self.pem)
        except (ssl.SSLError, TypeError):  # TypeError: not ASCII
            raise InputError(
                "--keys: the text after the token is not a certificate; copy the file again"
            ) from None
        return context


NO_SECRET = Keys("a job without a token")
"""Lets jobs with and without a token use one handshake."""


def pinning_tls() -> ssl.SSLContext:
    """For a caller that compares the certificate with a fingerprint itself, before it sends."""
    context = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def keys_from_environment() -> Keys | None:
    """The keys of THINWIRE_TOKEN or else THINWIRE_TOKEN_FILE; None if neither is set.

    Raises:
        InputError: the token is short or empty, or the file can't be read.
    """
    if TOKEN in os.environ:
        if len(token := os.environ[TOKEN].strip()) < _SHORTEST_TOKEN:
            raise InputError(
                f"{TOKEN} has {len(token)} characters and needs {_SHORTEST_TOKEN} or more; "
                "thinwire serve --new-keys FOLDER makes one, in the first line of each file"
            )
        return Keys(token)
    if TOKEN_FILE not in os.environ:
        return None
    try:
        return read_keys(Path(os.environ[TOKEN_FILE]).expanduser())
    except InputError as error:
        raise InputError(f"{TOKEN_FILE}: {error}") from None


def token_environment() -> dict[str, str]:
    """The variable for all processes of a job: the user's token, or a new one."""
    keys = keys_from_environment()
    return {TOKEN: keys.token if keys else secrets.token_hex(16)}


def read_keys(path: Path) -> Keys:
    """Read a key file."""
    token, *pem = read_text(path).strip().splitlines() or [""]
    if token.startswith("-----"):
        raise InputError(
            f"{path} must begin with the token; thinwire serve --new-keys FOLDER makes key files"
        )
    return Keys(token.strip(), "".join(f"{line}\n" for line in pem))


def new_token(path: Path) -> None:
    """Write a key file with a random token and no TLS."""
    _write_private(path, f"{secrets.token_hex(16)}\n")


def make_keys() -> Keys:
    """A server's keys: a random token, and a new self-signed certificate with its private key."""
    return Keys(secrets.token_hex(16), "".join(new_certificate()))


def stored_keys(path: Path) -> Keys:
    """A server's keys from this file, which is written first if it doesn't exist."""
    if not path.exists():
        keys = make_keys()
        _write_private(path, f"{keys.token}\n{keys.pem}")
    return read_keys(path)


def new_keys(folder: Path) -> tuple[Path, Path]:
    """Write the server's and the workers' key files.

    Raises:
        InputError: the files exist or can't be written.
    """
    server, worker = folder / "server.key", folder / "worker.key"
    if server.exists() or worker.exists():
        raise InputError(f"--new-keys {folder} already holds keys; give another folder")
    keys = stored_keys(server)
    _write_private(worker, f"{keys.token}\n{keys.certificate}")
    return server, worker


def _write_private(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(text.encode())
    except OSError as error:
        raise InputError(f"{path} cannot be written: {error.strerror}") from None
