"""Processes that a launcher starts anew meet again; those of an earlier start don't get in."""

import os
import signal
import subprocess
import sys
import threading

import pytest
from torch.distributed import TCPStore

from thinwire.errors import PeerDiedError, RendezvousError
from thinwire.testing.processes import Ended, run_processes
from thinwire.wire.sockets import connect

pytestmark = [pytest.mark.distributed, pytest.mark.slow]


@pytest.fixture
def launcher():
    """The variables of processes whose launcher keeps one store for all starts."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield {"MASTER_PORT": str(store.port)}
    del store


def meet(rank, size, late=0.0, deadline=30.0):
    threading.Event().wait(late)
    with connect(meeting_deadline=deadline) as comm:
        return comm.size


def die(rank, size):
    with connect(meeting_deadline=30.0) as comm:
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        comm.wait(1)


def meet_from_launchers_of_their_own(rank, size):
    """Each rank is the child of another process; rank 0 comes last."""
    child = os.fork()
    if child == 0:
        os._exit(meet(rank, size, late=0.0 if rank else 1.5))
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_processes_that_are_started_anew_meet_whatever_their_launchers_have_counted(launcher):
    survivor, killed = run_processes(die, 2, env=launcher)
    assert isinstance(survivor, PeerDiedError)
    assert killed == Ended(-signal.SIGKILL)
    counts = [{"TORCHELASTIC_RESTART_COUNT": count} for count in ("1", "0")]
    again = meet_from_launchers_of_their_own
    assert run_processes(again, 2, env=launcher, env_of=counts) == [2, 2]


def wait_in_vain(rank, size):
    killer = threading.Timer(2.0, os.kill, (os.getpid(), signal.SIGKILL))
    killer.daemon = True
    killer.start()
    meet(rank, size)


def test_a_process_that_died_before_the_meeting_leaves_its_place(launcher):
    assert run_processes(wait_in_vain, 2, ranks=[1], env=launcher) == [Ended(-signal.SIGKILL)]
    assert run_processes(meet, 2, env=launcher) == [2, 2]


def come_as_told(rank, size):
    """The process of the earlier start is there first, waits, and is never ended."""
    stale = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    return meet(rank, size, late=0.0 if stale else 2.0, deadline=6.0 if stale else 30.0)


def test_a_process_of_the_start_before_does_not_get_into_the_new_one(launcher):
    counts = [{"TORCHELASTIC_RESTART_COUNT": count} for count in ("0", "1", "1")]
    stale, *fresh = run_processes(come_as_told, 2, ranks=[1, 0, 1], env=launcher, env_of=counts)
    assert fresh == [2, 2]
    assert isinstance(stale, RendezvousError)
    assert "another process has already joined as rank 1" in str(stale)


def test_a_process_that_comes_after_the_run_has_ended_is_told_who_had_its_place(launcher):
    assert run_processes(meet, 2, env=launcher) == [2, 2]
    (late,) = run_processes(meet, 2, 0.0, 1.0, ranks=[1], env=launcher)
    assert "another process has already joined as rank 1" in str(late)


def test_two_runs_on_one_port_are_found_out(launcher):
    first, second = run_processes(meet, 2, 0.0, 4.0, ranks=[0, 0], env=launcher)
    texts = sorted(map(str, (first, second)), key=len)
    assert "these ranks never joined: 1" in texts[0]
    assert "a newer process has joined as rank 0" in texts[1]
    assert f"another run uses MASTER_PORT = {launcher['MASTER_PORT']}" in texts[1]


SCRIPT = """
import os, signal, sys
import torch
from thinwire.wire import Packet
from thinwire.wire.sockets import connect

first_start = not os.path.exists(sys.argv[1])
with connect(deadline=20, meeting_deadline=60) as comm:
    for i in range(2):
        for peer in range(comm.size):
            if peer != comm.rank:
                comm.post(peer, Packet((torch.ones(1),)), i)
        for _ in range(comm.size - 1):
            comm.wait(tag=i)
        if first_start and comm.rank == int(sys.argv[2]):
            open(sys.argv[1], "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
print("MET AGAIN: count", os.environ["TORCHELASTIC_RESTART_COUNT"], flush=True)
"""


def static(port, host):
    """Options by which torchrun is told of the hosts beforehand."""
    return ["--node-rank", str(host), "--master-addr", "127.0.0.1", "--master-port", str(port)]


def c10d(port, host):
    """Options by which torchrun's hosts find each other."""
    return [
        *("--rdzv-backend", "c10d", "--rdzv-endpoint", f"127.0.0.1:{port}", "--rdzv-id", "again"),
        *("--local-addr", "127.0.0.1"),
    ]


@pytest.mark.support(
    "Starting and ending",
    "`torchrun --max-restarts` on hosts with unequal numbers of processes, a worker killed",
    "works",
)
@pytest.mark.parametrize(("rendezvous", "victim"), [(static, 0), (c10d, 2)])
def test_torchrun_on_unequal_hosts_goes_on_after_a_worker_was_killed(
    tmp_path, rendezvous, victim, reserved_port
):
    (tmp_path / "script.py").write_text(SCRIPT)
    env, port, counts = {**os.environ, "OMP_NUM_THREADS": "1"}, reserved_port, (1, 2)
    agents = []
    try:
        for host, count in enumerate(counts):
            command = [
                *(sys.executable, "-m", "torch.distributed.run", "--nnodes", str(len(counts))),
                *("--nproc-per-node", str(count), *rendezvous(port, host)),
                *("--max-restarts", "3", "--monitor-interval", "0.5"),
                *(str(tmp_path / "script.py"), str(tmp_path / "killed"), str(victim)),
            ]
            pipe = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            agents.append(subprocess.Popen(command, env=env, **pipe))
        said = [agent.communicate(timeout=200)[0].decode() for agent in agents]
    finally:
        for agent in agents:
            agent.kill()
    assert [agent.returncode for agent in agents] == [0, 0], said
    assert "".join(said).count("MET AGAIN") == sum(counts)
