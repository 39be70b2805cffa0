"""The live page: read-only HTML that reloads itself, without scripts, under a secret path.

The path keeps out other users of the machine, and web sites that point their name at loopback.
"""

from __future__ import annotations

import hmac
import socket
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from typing import Any

from thinwire.report.charts import Axis, chart_pair
from thinwire.report.curves import Curve
from thinwire.report.pages import fill
from thinwire.report.table import Table
from thinwire.run.serve.status import COLUMNS, Status
from thinwire.units import format_time
from thinwire.wire._invitations.address import Address
from thinwire.wire._invitations.listener import Listener
from thinwire.wire.keys import Keys


class LivePage:
    """Serves the page until `close`.

    Attributes:
        path: derived from the token, which it does not reveal.
        address: where it listens.
    """

    def __init__(self, address: Address, keys: Keys, status: Callable[[], Status]):
        self.path = f"/{keys.sign('page')[:20]}"
        self.status = status
        self._listener = Listener(address, "--page")
        self.address = self._listener.address
        self._listener.start(self._handle)

    def close(self) -> None:
        """Stop serving."""
        self._listener.close()

    def _handle(self, sock: socket.socket, peer: Address) -> None:
        page: Any = self
        _Request(sock, peer, page)


class _Request(BaseHTTPRequestHandler):
    timeout = 10
    server: Any

    def do_GET(self) -> None:
        if not hmac.compare_digest(self.path.encode(), self.server.path.encode()):
            self.send_error(404, explain="Open the full URL that thinwire serve printed")
            return
        body = _html(self.server.status()).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """A reload every two seconds would fill the server's log."""


def _html(status: Status) -> str:
    charts = []
    if len(status.losses) > 1:
        curve = Curve.through("loss", status.losses)
        x = Axis.along([curve], "time", format_time)
        y = Axis(low=min(0.0, *curve.mean), high=max(1e-9, *curve.mean), words="{:.3g}".format)
        charts = chart_pair([curve], None, x, y, (260, 220), name="loss over time")
    table = Table(*COLUMNS, rows=status.rows())
    return fill("serve.html", status=status, table=table, charts=charts)
