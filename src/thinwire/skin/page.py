"""A page on loopback that classifies a dropped photo. Photos stay in memory and aren't logged."""

from __future__ import annotations

import json
import re
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from thinwire.errors import InputError
from thinwire.skin.encoders import open_image
from thinwire.skin.model import SkinModel
from thinwire.skin.report import data_url, render

MAX_BYTES = 100_000_000
MAX_UPLOADS = 4
"""Photos that are in memory at a time. Further ones wait unread, for `_PATIENCE` seconds."""

_PATIENCE = 120
_TOO_LARGE = f"larger than the limit of {MAX_BYTES // 10**6} MB"


def page_server(model: SkinModel, port: int) -> ThreadingHTTPServer:
    """A server that listens on 127.0.0.1; port 0 takes a free one. Call its `serve_forever`."""
    page = render(
        "skin_page.html", model=model, classes=model.classes, limit=MAX_BYTES, too_large=_TOO_LARGE
    )
    one_at_a_time, uploads = threading.Lock(), threading.BoundedSemaphore(MAX_UPLOADS)

    class Handler(BaseHTTPRequestHandler):
        timeout = 30

        def do_GET(self) -> None:
            if self._admit("/"):
                self._send(200, page)

        def do_POST(self) -> None:
            length = self.headers.get("Content-Length", "")
            if not self._admit("/predict"):
                return
            if not re.fullmatch(r"[0-9]{1,18}", length):
                return self._send(411, {"error": "send the image as the body, with its length"})
            if int(length) > MAX_BYTES:
                return self._send(413, {"error": _TOO_LARGE})
            if not uploads.acquire(timeout=_PATIENCE):
                return self._send(503, {"error": "busy with other photos; try again"})
            try:
                result = self._answer(self.rfile.read(int(length)))
            finally:
                uploads.release()
            self._send(400 if "error" in result else 200, result)

        def _answer(self, photo: bytes) -> dict[str, Any]:
            with one_at_a_time:
                (result,) = model.predict([photo])
                if "error" not in result:  # browsers can't show every format that is read
                    result["picture"] = data_url(open_image(photo, model.encoders.levels), 768)
            return result

        def _admit(self, path: str) -> bool:
            """Other sites that are open in the browser can reach loopback too."""
            host = self.headers.get("Host", "")
            local = host.partition(":")[0] in ("127.0.0.1", "localhost")
            if not local or self.headers.get("Origin") not in (None, f"http://{host}"):
                self._send(403, {"error": "open this page at 127.0.0.1 or localhost"})
            elif self.path.partition("?")[0] != path:
                self._send(404, {"error": "there are only GET / and POST /predict"})
            else:
                return True
            return False

        def _send(self, status: int, body: str | dict[str, Any]) -> None:
            kind = "text/html" if isinstance(body, str) else "application/json"
            data = (body if isinstance(body, str) else json.dumps(body)).encode(errors="replace")
            with suppress(ConnectionError):
                self.send_response(status)
                self.send_header("Content-Type", f"{kind}; charset=utf-8")
                self.send_header("Content-Length", str(len(data)))
                self.send_header("Cache-Control", "no-store")
                self.end_headers()
                self.wfile.write(data)

        def log_message(self, format: str, *args: Any) -> None:
            pass

    try:
        return ThreadingHTTPServer(("127.0.0.1", port), Handler)
    except OSError as error:
        raise InputError(f"--port {port}: {error.strerror}. Give another, or 0 for any") from None
