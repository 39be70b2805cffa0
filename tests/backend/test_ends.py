"""A script on thinwire's backend ends as it would on gloo. These need Python's real end."""

import os
import subprocess
import sys
import textwrap

import pytest

from thinwire.wire.store import host_store

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

START = """
import datetime, os, threading, torch, torch.distributed as dist
import thinwire
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=600))
rank = dist.get_rank()
"""


def ends(script, before=""):
    """For each of two ranks, its exit code, its output, and the tracebacks' last lines."""
    store = host_store("127.0.0.1")
    env = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port)}
    env |= {"WORLD_SIZE": "2", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    env |= {"THINWIRE_BACKEND": "thinwire"}
    command = [sys.executable, "-c", textwrap.dedent(before) + START + textwrap.dedent(script)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    ranks = [subprocess.Popen(command, env=env | {"RANK": str(r)}, **pipes) for r in range(2)]
    try:
        outputs = [process.communicate(timeout=120) for process in ranks]
    finally:
        for process in ranks:
            process.kill()
    return [
        (process.returncode, out.strip(), err.splitlines()[-1] if "Traceback" in err else "")
        for process, (out, err) in zip(ranks, outputs, strict=True)
    ]


def test_a_function_that_atexit_got_first_may_use_the_group():
    before = """
        import atexit

        @atexit.register
        def finish():
            work = dist.all_reduce(x := torch.ones(1), async_op=True)
            print(work.get_future().wait()[0].item())
            dist.barrier()
    """
    assert ends("", before) == [(0, "2.0", "")] * 2


@pytest.mark.parametrize("last_line", ["", "dist.destroy_process_group()"])
def test_open_receives_and_daemon_threads_dont_hold_the_end_up(last_line):
    script = f"""
        from thinwire.collectives._backend.connections import _open

        groups = [dist.new_group(), dist.new_group()]
        dist.irecv(torch.ones(1), 1 - rank, tag=1).get_future()
        waits = [
            lambda: dist.recv(torch.ones(1), 1 - rank),
            lambda: dist.recv(torch.ones(1)),
            lambda: dist.barrier(groups[rank]),
        ]
        for wait in waits:
            threading.Thread(target=wait, daemon=True).start()
        while len(_open[0].calls) < 4:
            threading.Event().wait(0.01)
        dist.barrier()
        {last_line}
    """
    assert ends(script) == [(0, "", "")] * 2


def test_a_collective_whose_wait_was_interrupted_doesnt_hold_the_end_up():
    script = """
        import signal

        groups = [dist.new_group(), dist.new_group()]
        work = dist.barrier(groups[rank], async_op=True)
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.5)
            work.wait()
        except KeyboardInterrupt:
            pass
        dist.barrier()
    """
    assert ends(script) == [(0, "", "")] * 2


def test_an_unawaited_collective_is_finished_for_the_others():
    script = """
        store = dist.distributed_c10d._get_default_store()
        if rank:
            store.wait(["ending"])
            dist.all_reduce(x := torch.ones(100_000))
            print(x.unique().item())
        else:
            dist.all_reduce(torch.ones(100_000), async_op=True)
            store.set("ending", "")
    """
    assert ends(script) == [(0, "", ""), (0, "2.0", "")]


def test_a_method_ends_well_if_a_rank_destroys_the_group_in_a_handler():
    script = """
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        optimizer = torch.optim.SGD(ddp.parameters(), 0.1)
        thinwire.ddp_hook(ddp, method="localsgd", every=2)
        try:
            for _ in range(3):
                ddp(torch.ones(1)).sum().backward()
                optimizer.step()
            if rank:
                raise StopIteration
        except StopIteration:
            dist.destroy_process_group()
        else:
            dist.destroy_process_group()
    """
    assert [(code, error) for code, _, error in ends(script)] == [(0, "")] * 2


def heard_of(script):
    """The error of rank 0's wait for rank 1, and the end of rank 1, which runs this script."""
    waiting = """
        group = dist.new_group(timeout=datetime.timedelta(seconds=0.1))
        if rank == 0:
            try:
                dist.recv(torch.ones(1), 1)
            except RuntimeError as error:
                print(type(error).__name__, error)
            raise SystemExit
    """
    (_, heard, _), end = ends(textwrap.dedent(waiting) + textwrap.dedent(script))
    return heard, end


def test_handled_errors_are_forgotten():
    script = """
        try:
            dist.barrier(group)
        except RuntimeError:
            dist.destroy_process_group()
    """
    heard, other = heard_of(script)
    assert heard.startswith("PeerFinishedError")
    assert other == (0, "", "")


def test_an_error_that_passes_through_finally_is_told_to_the_others():
    script = """
        try:
            raise KeyError("no such column")
        finally:
            dist.destroy_process_group()
    """
    heard, other = heard_of(script)
    assert heard.startswith("PeerDiedError rank 1 (")
    assert "KeyError: 'no such column'" in heard
    assert other[0] == 1
