"""Our TLS trusts one certificate, also where truststore has replaced the class of contexts."""

import importlib
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import thinwire
from thinwire._base import tls
from thinwire.wire import keys
from thinwire.wire._encrypted import own_identity


@pytest.fixture(params=["before thinwire's import", "after it"])
def with_truststore(request, monkeypatch):
    truststore = pytest.importorskip("truststore")
    monkeypatch.setattr(ssl, "SSLContext", truststore.SSLContext)
    if request.param.startswith("before"):
        monkeypatch.setattr(keys, "TlsContext", importlib.reload(tls).TlsContext)


def shake_hands(server, client):
    near, far = socket.socketpair()
    with ThreadPoolExecutor() as pool, near, far:
        accepted = pool.submit(server.wrap_socket, far, server_side=True)
        with client.wrap_socket(near) as encrypted, accepted.result():
            return encrypted.version()


def test_a_worker_trusts_its_servers_certificate_and_no_authority(with_truststore):
    own, other = keys.make_keys(), keys.make_keys()
    client = own.client_tls()
    assert shake_hands(own.server_tls(), client) == "TLSv1.3"
    assert shake_hands(own.server_tls(), keys.pinning_tls()) == "TLSv1.3"
    assert client.cert_store_stats()["x509"] == 1
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(other.server_tls(), client)


def test_no_file_makes_a_context_in_another_way():
    for file in Path(thinwire.__file__).parent.rglob("*.py"):
        text = file.read_text("utf-8")
        assert "SSLContext(" not in text, file
        assert "create_default_context" not in text, file


def connected():
    """Both ends of a connection with TLS."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        caller = socket.create_connection(listener.getsockname())
        answer = pool.submit(own_identity()[0].wrap_socket, listener.accept()[0], server_side=True)
        return keys.pinning_tls().wrap_socket(caller), answer.result()


def test_a_broken_connection_leaves_the_threads_other_ones_alone():
    (broken, gone), (healthy, peer) = connected(), connected()
    gone.close()
    with broken, pytest.raises(OSError):  # noqa: PT012
        while True:
            broken.send(b"x")
    with healthy, peer:
        healthy.settimeout(0.01)
        with pytest.raises(TimeoutError):
            healthy.recv(1)
