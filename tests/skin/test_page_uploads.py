"""The page holds only a few uploads in memory."""

import http.client
import threading
from types import SimpleNamespace

from thinwire.skin import page


def test_an_upload_beyond_the_limit_is_not_read(monkeypatch):
    entered, leave = threading.Event(), threading.Event()

    def predict(photos):
        entered.set()
        leave.wait(60)
        return [{"error": "no photo"}]

    def post(body):
        connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=60)
        connection.request("POST", "/predict", body, {"Content-Length": "1"})
        return connection

    monkeypatch.setattr(page, "MAX_UPLOADS", 1)
    monkeypatch.setattr(page, "_PATIENCE", 0.01)
    with page.page_server(SimpleNamespace(classes=["a"], predict=predict), 0) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        first = post(b"x")
        assert entered.wait(60)
        second = post(b"")  # its body never comes, so reading it would block
        assert second.getresponse().status == 503
        leave.set()
        assert first.getresponse().status == 400
        for connection in first, second:
            connection.close()
        server.shutdown()
