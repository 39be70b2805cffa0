"""TLS contexts that trust only what thinwire gives them."""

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
