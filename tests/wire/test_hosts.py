"""Real processes learn at the rendezvous which of them share a host."""

import time

import msgspec
import pytest
import torch

from thinwire import collectives
from thinwire.testing.processes import run_processes
from thinwire.wire import Packet, _address
from thinwire.wire.entrance import Contact
from thinwire.wire.sockets import connect

ADDRESS = next(
    (
        a
        for a in _address.interface_addresses().values()
        if not _address.is_loopback(a) and "%" not in a
    ),
    "",
)

pytestmark = [
    pytest.mark.distributed,
    pytest.mark.skipif(not ADDRESS, reason="needs a network interface"),
]


def on(hosts):
    return [{"THINWIRE_HOST_ID": host, "THINWIRE_INTERFACE": ADDRESS} for host in hosts]


def add_up(rank, size):
    with connect() as comm:
        task = comm.start(lambda c: collectives.all_reduce(c, torch.full((9,), 2.0**rank)), "sum")
        total = float(task.wait()[0])
        return comm.hosts, total, sorted(r for r, m in comm.meter.peers.items() if m.sent)


def test_only_the_first_rank_of_a_host_sends_to_other_hosts():
    found = run_processes(add_up, 3, env_of=on("aba"))
    assert found == [((0, 1, 0), 7.0, peers) for peers in ([1, 2], [0], [0])]


def join_late(rank, size, begun):
    while rank == 2 and not begun.exists():
        time.sleep(0.02)
    with connect(losses="elastic", capacity=3) as comm:
        before, entrance = comm.hosts, comm.entrance
        if rank:
            data = comm.wait(0, "newcomer").packet.buffers[0].numpy().tobytes()
            entrance.meet(msgspec.json.decode(data, type=Contact), range(3), 0.0)
        else:
            begun.touch()
            while (newcomer := entrance.admit([2])) is None:
                time.sleep(0.02)
            data = torch.frombuffer(bytearray(msgspec.json.encode(newcomer)), dtype=torch.uint8)
            for other in (1, 2):
                comm.post(other, Packet.of(data), "newcomer")
        return before, comm.hosts, float(collectives.all_reduce(comm, torch.ones(1)))


def test_all_ranks_know_the_host_of_one_that_joins_late(tmp_path):
    env_of = on("abb")
    env_of[2]["WORLD_SIZE"] = "3"
    found = run_processes(join_late, 2, tmp_path / "begun", env_of=env_of, ranks=[0, 1, 2])
    assert found == [(None, (0, 1, 1), 3.0)] * 3
