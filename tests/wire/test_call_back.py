"""A rank that can't be dialled calls back."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from thinwire.errors import RendezvousError
from thinwire.wire._connections import Contact, connect_all

pytestmark = pytest.mark.slow


def connected(size, unreachable):
    """Each rank's connections, or its error. The unreachable ones publish a closed port."""
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(size)]
    (closed := socket.socket()).bind(("127.0.0.1", 0))
    card = {"pid": 1, "born": "", "launcher": 1, "attempt": 0, "chosen": False, "settings": {}}
    contacts = [
        Contact(
            rank=rank,
            host=str(rank),
            token=bytes([rank]),
            address=f"127.0.0.{1 + rank * (rank in unreachable)}",
            port=(closed if rank in unreachable else listener).getsockname()[1],
            **card,
        )
        for rank, listener in enumerate(listeners)
    ]
    written, errors = {}, []
    notes = SimpleNamespace(get=written.get, set=written.__setitem__)

    def check():
        if errors:
            raise errors[0]

    def connect(rank):
        try:
            until = time.monotonic() + 60
            return connect_all(contacts, rank, listeners[rank], until, check, notes, str)
        except RendezvousError as error:
            errors.append(error)
            return error
        finally:
            listeners[rank].close()

    with closed, ThreadPoolExecutor(size) as pool:
        return list(pool.map(connect, range(size)))


@pytest.mark.parametrize("unreachable", [0, 1, 3])
def test_all_pairs_connect_though_one_rank_cannot_be_called(unreachable):
    ranks = connected(4, [unreachable])
    for rank, (messages, lines) in enumerate(ranks):
        assert sorted(messages) == sorted(lines) == [r for r in range(4) if r != rank]
        for other in messages:
            assert messages[other].getpeername() == ranks[other][0][rank].getsockname()
            assert lines[other].getpeername() == ranks[other][1][rank].getsockname()
    for sock in [sock for pair in ranks for sockets in pair for sock in sockets.values()]:
        sock.close()


def test_two_ranks_that_cannot_be_called_hear_of_both_directions():
    for error in connected(2, [0, 1]):
        assert "cannot reach rank 0" in str(error)
        assert "cannot reach rank 1" in str(error)
