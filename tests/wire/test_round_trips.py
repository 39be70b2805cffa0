"""The round trips of a run's start, each of which costs a distant host a tenth of a second."""

import math
import os
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import msgspec
import pytest
import torch.distributed as dist

from thinwire.loop.hooks._group import share
from thinwire.testing.processes import run_processes
from thinwire.wire import _connections, handshake, rendezvous
from thinwire.wire._generation import Card, Generation, Notes, own_card
from thinwire.wire._place import Place
from thinwire.wire.sockets import connect


def counting_relay(port, requests):
    """A port that leads to the store, and notes each answered request but for repeated ones."""
    listener = socket.create_server(("127.0.0.1", 0))

    def carry():
        near, request = listener.accept()[0], b""
        threading.Thread(target=carry, daemon=True).start()
        with near, socket.create_connection(("127.0.0.1", port)) as far:
            while piece := (source := select.select([near, far], [], [])[0][0]).recv(1 << 16):
                if source is far and not (requests and requests[-1].endswith(request)):
                    requests.append(request)
                request = request + piece if source is near else b""
                (far if source is near else near).sendall(piece)

    threading.Thread(target=carry, daemon=True).start()
    return listener.getsockname()[1]


def start_as_invited(rank, size):
    port = counting_relay(int(os.environ["MASTER_PORT"]), requests := [])
    os.environ.update(MASTER_PORT=str(port), THINWIRE_STORE=f"127.0.0.1:{port}")
    os.environ.update(THINWIRE_HOSTS="1", THINWIRE_HOST_ID=str(rank), LOCAL_WORLD_SIZE="1")
    rendezvous._ADMITTED_SOON = rendezvous._VERDICT_EVERY = math.inf  # as if no rank were late
    dist.init_process_group("gloo")
    for_group = len(requests)
    with connect():
        for_wire = len(requests) - for_group
    with patch.object(dist, "all_gather_object", wraps=dist.all_gather_object) as by_two:
        assert share((False, None, rank)) == [(False, None, 0), (False, None, 1)]
        assert by_two.call_count == 0
        assert share("long" * 100 * rank) == ["", "long" * 100]
    dist.destroy_process_group()
    return for_group, for_wire


@pytest.mark.distributed
@pytest.mark.slow
def test_a_joiner_asks_the_store_seven_times_for_torchs_group_and_twice_for_the_wire():
    assert run_processes(start_as_invited, 2)[1] == (7, 2)


def test_a_caller_is_admitted_while_an_earlier_one_has_not_yet_answered(monkeypatch):
    monkeypatch.setattr(_connections, "_PROVING", 60.0)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        ThreadPoolExecutor(1) as pool,
        socket.create_connection(listener.getsockname()) as first,
        socket.create_connection(listener.getsockname()) as second,
    ):
        accepted = pool.submit(_connections._accept_together, listener, b"a", 4)
        handshake.prove(second, b"a", 3, 30)
        handshake.prove(first, b"a", 1, 30)
        assert [number for number, _ in accepted.result()] == [1, 3]
        for _, sock in accepted.result():
            sock.close()


def test_an_invited_rank_that_assumes_the_first_start_finds_a_later_one(monkeypatch):
    monkeypatch.setenv("THINWIRE_HOSTS", "1")
    store = dist.HashStore()

    def come(rank):
        place = Place(rank=rank, size=2, master="localhost", port=1)
        generation = Generation(Notes(store, place), place, "run")
        holder = generation.come(f"rank/{rank}", msgspec.json.encode(Card(**own_card(place))))
        return generation.number, bool(holder)

    assert [come(rank) for rank in (1, 0, 0, 1)] == [(1, False)] * 2 + [(2, False)] * 2
    assert come(1) == (2, True)
