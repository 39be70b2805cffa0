"""TLS contexts that trust only what thinwire gives them."""

from __future__ import annotations

import _ssl
import ssl
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ssl import SSLContext as _Standard
else:
    _Standard = next(kind for kind in ssl.SSLContext.__mro__ if kind.__module__ == "ssl")


class TlsContext(_Standard):
    """The standard library's `SSLContext`, also where a package has replaced that class.

    pip-system-certs and truststore put theirs in its place at every start of Python. It trusts the
    system's authorities too, and on Windows its server refuses a caller without a certificate.
    """

    # The standard class's setters look that class up by name, and then call themselves for ever.
    minimum_version = vars(_ssl._SSLContext)["minimum_version"]
    options = vars(_ssl._SSLContext)["options"]
    verify_flags = vars(_ssl._SSLContext)["verify_flags"]
    verify_mode = vars(_ssl._SSLContext)["verify_mode"]
