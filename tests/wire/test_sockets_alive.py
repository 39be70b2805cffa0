"""A wait lasts as long as something can still come, and ends by the deadline when nothing can."""

import ctypes
import logging
import os
import signal
import threading

import numba
import pytest
import torch

from thinwire.compress._native import kernels
from thinwire.errors import DeadlineError, PeerDiedError
from thinwire.testing.processes import run_processes
from thinwire.wire import ANY, Packet
from thinwire.wire.base import Posted
from thinwire.wire.sockets import connect

pytestmark = [pytest.mark.distributed, pytest.mark.slow]


def packet(*values):
    return Packet((torch.tensor(values, dtype=torch.float32),))


def lines_logged():
    """What is logged from now on; the meeting has said its own."""
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("thinwire.wire").addHandler(handler)
    return lines


def values(arrival):
    return arrival.packet.buffers[0].tolist()


def compute(seconds):
    """As an evaluation does, or a compiler: the interpreter goes on."""
    threading.Event().wait(seconds)


def evaluating(rank, size, deadlines):
    with connect(deadline=deadlines[rank]) as comm:
        if rank == 0:
            return values(comm.wait(1))
        # Behind this nothing leaves in its turn, but for signs of life.
        later = Posted()
        comm.post(0, packet(), "later", after=later)
        compute(4.0)
        later.mark_left()
        comm.post(0, packet(7))
        return None


@pytest.mark.support(
    "Starting and ending", "one rank evaluates for longer than `deadline`", "works"
)
@pytest.mark.parametrize("deadlines", [(1.0, 1.0), (1.0, 300.0)])
def test_a_peer_that_computes_for_longer_than_the_deadline_is_waited_for(deadlines):
    assert run_processes(evaluating, 2, deadlines) == [[7.0], None]


def compiling(rank, size):
    with connect(deadline=0.5) as comm:
        if rank == 0:
            return values(comm.wait(1))
        kernel = kernels().keep_top
        numba.njit(kernel.signatures[0])(kernel.py_func)
        comm.post(0, packet(7))
        return None


@pytest.mark.support(
    "Starting and ending", "one rank compiles its kernels for the first time", "works"
)
def test_the_first_compile_of_kernels_counts_against_nobody():
    assert run_processes(compiling, 2, deadline=300.0) == [[7.0], None]


def crossed(rank, size):
    with connect(deadline=1.5) as comm:
        comm.step = 3 + rank
        if rank == 2:
            compute(8.0)  # it has nothing to do with it
        comm.wait(1 - rank, ("grad", rank))


@pytest.mark.support(
    "Starting and ending",
    "ranks that wait for each other for ever: unequal numbers of exchanges",
    "refused",
)
def test_ranks_that_wait_for_each_other_end_by_the_deadline_and_say_for_whom():
    errors = run_processes(crossed, 3)[:2]
    (text,) = {str(e).partition("DeadlineError: ")[2] or str(e) for e in errors[:1]}
    assert any(isinstance(error, DeadlineError) for error in errors)
    assert all(isinstance(error, DeadlineError | PeerDiedError) for error in errors)
    assert "rank 0 (step 3) waits for rank 1 (tag ('grad', 0))" in text
    assert "rank 1 (step 4) waits for rank 0 (tag ('grad', 1))" in text
    assert "rank 2" not in text


def crossed_in_two_runs(rank, size):
    """As where two pairs of model and optimizer step in another order on one rank."""
    with connect(deadline=1.5) as first, connect(deadline=1.5) as second:
        (first, second)[rank].wait(1 - rank, "x")


def test_ranks_that_wait_for_each_other_in_different_runs_end_too():
    errors = run_processes(crossed_in_two_runs, 2)
    assert any(isinstance(error, DeadlineError) for error in errors)


def left_alone(rank, size):
    with connect(deadline=1.5) as comm:
        if rank:
            comm.start(lambda c: c.wait(0, "never"), "t").wait()
        comm.wait(ANY)


def test_tasks_that_wait_for_ever_end_too():
    errors = run_processes(left_alone, 2)
    assert any(isinstance(error, DeadlineError) for error in errors)
    assert all(isinstance(error, DeadlineError | PeerDiedError) for error in errors)


def stopped(rank, size):
    with connect(deadline=2.0) as comm:
        if rank == 1:
            comm.post(0, packet(os.getpid()), "pid")
            comm.wait(0, "end")
            return
        pid = int(values(comm.wait(1, "pid"))[0])
        os.kill(pid, signal.SIGSTOP)
        try:
            comm.wait(1, "never")
        finally:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.support(
    "Starting and ending", "a process is stopped (SIGSTOP) or swapped out for good", "refused"
)
def test_a_stopped_process_is_given_up_at_the_deadline():
    survivor, _ = run_processes(stopped, 2)
    assert isinstance(survivor, DeadlineError)
    assert "rank 1 (pid " in str(survivor)
    assert "has been silent for" in str(survivor)


def holding_the_interpreter(rank, size):
    with connect(deadline=1.5, warn_after=1.0) as comm:
        if rank == 1:
            comm.step = 7
            ctypes.PyDLL(None).sleep(6)  # as an extension that never lets go of the lock
            comm.post(0, packet(1))
            return None
        return values(comm.wait(1))


@pytest.mark.support(
    "Starting and ending",
    "one call of an extension that holds the interpreter's lock for longer than `deadline`",
    "works",
)
def test_a_process_whose_interpreter_is_held_is_waited_for():
    assert run_processes(holding_the_interpreter, 2) == [[1.0], None]


def told(rank, size):
    with connect(deadline=4.0, warn_after=1.2) as comm:
        lines = lines_logged()
        comm.step = 5
        if rank == 0:
            comm.wait(1, "slow")
            comm.post(2, packet())
        elif rank == 1:
            compute(3.0)
            comm.post(0, packet(), "slow")
        else:
            comm.wait(0)
    return lines


def test_a_warning_says_whether_the_other_computes_or_waits_itself():
    first, _, last = run_processes(told, 3)
    assert "Missing: rank 1 (pid " in first[0]
    assert "alive and busy, at step 5" in first[0]
    assert "alive, and itself waiting for rank 1 at step 5" in last[0]


def leaving_a_chain(rank, size, dies):
    # Rank 0 often asks whether its wait has hope, and rank 1 rarely says what it waits for.
    with connect(losses="elastic", deadline=16.0 if rank else 1.0) as comm:
        if rank == 0:
            return values(comm.wait(1))
        if rank == 1:
            comm.wait(2)
            compute(2.0)
            comm.post(0, packet(7))
        else:
            compute(3.0)
            if dies:
                os.kill(os.getpid(), signal.SIGKILL)
        return None


@pytest.mark.parametrize("dies", [True, False])
def test_a_wait_past_its_deadline_goes_on_when_an_elastic_rank_leaves_its_chain(dies):
    assert run_processes(leaving_a_chain, 3, dies)[0] == [7.0]
