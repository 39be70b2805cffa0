"""Certificates, and TLS contexts that trust only what thinwire gives them.

`launch --ssh` sends this file to hosts that may lack thinwire, and may have Python 3.10. So its top
imports only what such a Python has.
"""

from __future__ import annotations

import _ssl
import contextlib
import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ssl import SSLContext as _Standard
else:
    _Standard = next(kind for kind in ssl.SSLContext.__mro__ if kind.__module__ == "ssl")


def _forgetting(method: Callable[..., Any]) -> Callable[..., Any]:
    """The method, whose broken connection doesn't break the thread's other ones.

    From OpenSSL 3.4 on, such an error stays in the thread's queue, and Python raises it again for
    each connection that has to wait (https://github.com/python/cpython/issues/148594).
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except OSError as error:
            if error.errno and not isinstance(error, ssl.SSLError):
                with contextlib.suppress(ssl.SSLError):
                    TlsContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("")  # its failure empties it
            raise

    return call


class _Socket(ssl.SSLSocket):
    do_handshake = _forgetting(ssl.SSLSocket.do_handshake)
    read = _forgetting(ssl.SSLSocket.read)
    send = _forgetting(ssl.SSLSocket.send)


class TlsContext(_Standard):
    """The standard library's `SSLContext`, also where a package has replaced that class.

    pip-system-certs and truststore put theirs in its place at every start of Python. It trusts the
    system's authorities too, and on Windows its server refuses a caller without a certificate.
    """

    sslsocket_class = _Socket

    # The standard class's setters look that class up by name, and then call themselves for ever.
    minimum_version = vars(_ssl._SSLContext)["minimum_version"]
    options = vars(_ssl._SSLContext)["options"]
    verify_flags = vars(_ssl._SSLContext)["verify_flags"]
    verify_mode = vars(_ssl._SSLContext)["verify_mode"]


def new_certificate() -> tuple[str, str]:
    """A self-signed certificate and its private key, as PEM."""
    from datetime import UTC, datetime, timedelta

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "thinwire")])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))  # another machine's clock may be behind
        .not_valid_after(now + timedelta(days=3650))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.public_bytes(pem).decode(), private.decode()
