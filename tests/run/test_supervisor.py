"""What a host's supervisor says while torchrun waits."""

import socket

from thinwire.run._ssh._supervisor import _watch_master


def test_a_first_host_that_does_not_answer_is_named_with_its_port(capsys):
    with socket.socket() as first:  # bound throughout, so that nobody else answers at its port
        first.bind(("127.0.0.1", 0))
        port = first.getsockname()[1]
        _watch_master("127.0.0.1", port, 0.0)
        assert f"cannot reach the first one at 127.0.0.1:{port}" in capsys.readouterr().err
        first.listen()
        _watch_master("127.0.0.1", port, 0.0)
        assert capsys.readouterr().err == ""
