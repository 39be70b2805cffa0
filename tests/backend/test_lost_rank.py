"""What the script's collectives and thinwire's own exchanges give when a rank is lost."""

import itertools
import os
import signal
import threading
import time

import pytest
import torch
import torch.distributed as dist

from thinwire.collectives._backend import estimates
from thinwire.collectives._surviving import SurvivingSum
from thinwire.errors import DeadlockError, PeerDiedError
from thinwire.loop.runtime.control import share
from thinwire.testing.processes import Ended, run_processes
from thinwire.wire import Packet, _deadlock, _transport
from thinwire.wire._lost import Decider, allow_lost_hosts
from thinwire.wire._transport import Transport
from thinwire.wire.sockets import connect

pytestmark = [pytest.mark.distributed, pytest.mark.slow]


def on_hosts(program, hosts, *args):
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": host} for host in hosts]
    return run_processes(program, len(hosts), *args, env=env, env_of=env_of, deadline=120)


def die_unheard_by(deaf, after=0):
    """Only so many further packets reach that rank, and this process is killed in a moment."""
    post, count = Transport.post, itertools.count()

    def lossy(transport, src, dst, item, packet, posted, *rest):
        if dst != deaf or next(count) < after:
            post(transport, src, dst, item, packet, posted, *rest)

    Transport.post = lossy
    threading.Timer(2.0, os.kill, [os.getpid(), signal.SIGKILL]).start()


def gathered(x):
    parts = [torch.empty_like(x) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, x)
    return torch.stack(parts)


def reduced(values, op=dist.ReduceOp.SUM, group=None):
    dist.all_reduce(x := torch.tensor(values), op, group)
    return x.tolist()


def broadcast(rank, count, root):
    dist.broadcast(x := torch.full((count,), rank), root)
    return x.unique().tolist()


def refusal(function, *args):
    try:
        return function(*args)
    except PeerDiedError as error:
        return str(error)


def settled_by_a_barrier(rank):
    """The barrier's packets pass through rank 0, so they can overtake a long message."""
    x = torch.full((5_000_000,), rank)
    if rank:
        (dist.isend if rank == 2 else dist.irecv)(x, 3 - rank)
    dist.barrier()
    return rank == 0 or x[-1].item() == 2


class OwnRank:
    """The survivors disagree on what the lost rank would have sent."""

    is_agreed = False

    def complete(self, parts, rank, op):
        return [parts[0] * (10 + rank) if part is None else part for part in parts]


def collectives(rank, size):
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    pair, with_lost = dist.new_group([0, 1]), dist.new_group([0, 2])
    seen = {}
    dist.barrier()
    seen["settled"] = settled_by_a_barrier(rank)
    if rank == 2:
        die_unheard_by(1)
    seen["before"] = reduced([1.0 + rank])  # rank 0 passes rank 2's number on
    with estimates.repeating_for_lost() as repeats:  # rank 0 has all parts, and rank 1 doesn't
        seen["large"] = gathered(torch.full((9000,), rank))[:, 0].tolist(), repeats.ranks
    dist.barrier()
    seen["broadcasts"] = [broadcast(rank, n, root) for n in (1, 9000) for root in (0, 1)]
    seen["pair"] = reduced([1.0] * 99, group=pair)[0]
    with estimates.standing_in(OwnRank()):
        seen["agreed"] = reduced([1.0]), gathered(torch.tensor(5)).tolist()
    seen["refused"] = [
        refusal(gathered, torch.ones(1)),
        refusal(gathered, torch.ones(9000)),
        refusal(reduced, [1.0]),
        refusal(reduced, [1.0] * 9000),
        refusal(broadcast, rank, 1, 2),
        refusal(broadcast, rank, 9000, 2),
        refusal(dist.all_gather_object, [None] * 3, [1, 2]),
        refusal(dist.recv, torch.ones(1), 2),
        refusal(dist.all_to_all_single, torch.ones(3), torch.ones(3)),
    ]
    return seen, refusal(dist.barrier, with_lost) if rank == 0 else None


def test_survivors_get_rank_0s_stand_in_and_none_that_nobody_has_offered():
    (seen, of_subgroup), (other, _), victim = on_hosts(collectives, "abc")
    assert victim == Ended(-signal.SIGKILL)
    assert seen == other
    assert all("rank 2 is lost" in text for text in [*seen.pop("refused"), of_subgroup])
    assert seen == {
        "settled": True,
        "before": [6.0],
        "large": ([0, 1, 0], {2}),
        "broadcasts": [[0], [1], [0], [1]],
        "pair": 2.0,
        "agreed": ([12.0], [5, 5, 50]),
    }


def exchanges(rank, size):
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    with connect(may_lose=True) as comm:
        share(comm, None, "start")
        if rank == 2:  # a value, and all but the ring's last part, so that rank 1 has the sum
            die_unheard_by(0, after=4)
        values = share(comm, 10 * rank, "values")
        total = SurvivingSum()(comm, torch.full((200_000,), 1.0 + rank))
        return values, total.unique().tolist(), share(comm, 10 + rank, "values"), comm.lost


def test_a_sum_that_breaks_off_is_repeated_and_a_host_is_lost_with_all_its_ranks():
    first, second, victim, sibling = on_hosts(exchanges, "abcc")
    assert first == second == ([0, 10, 20, 30], [6.0], [10, 11, 10, 10], (2, 3))
    assert isinstance(sibling, PeerDiedError)
    assert victim == Ended(-signal.SIGKILL)


def needed_by_a_joiner(rank, size, is_copied):
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    with connect(may_lose=True) as comm:
        share(comm, None, "start")
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        share(comm, None, "lost")
        if rank == 1:
            future = torch.futures.Future()
            future.set_result(None)
            if is_copied:  # into a RuntimeError
                future.then(lambda _: estimates.refuse("recv", 2)).wait()
            estimates.refuse("recv", 2)
        share(comm, None, "end")


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_survivor_that_needs_the_lost_ranks_values_is_not_lost_too(is_copied):
    first, _, _ = on_hosts(needed_by_a_joiner, "abc", is_copied)
    assert isinstance(first, PeerDiedError)
    assert "the script's recv needs the lost rank's values" in str(first)


def never_summed(rank, size, goes_on):
    allow_lost_hosts(Decider(lambda: goes_on, lambda *_: None))
    with connect(may_lose=True) as comm:
        share(comm, None, "start")
        if rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        SurvivingSum()(comm, torch.ones(9))


@pytest.mark.parametrize(("hosts", "goes_on"), [("abcd", False), ("abac", True)])
def test_a_death_ends_the_run_if_rank_0_says_so_or_it_is_on_the_first_host(hosts, goes_on):
    first, second, _, last = on_hosts(never_summed, hosts, goes_on)
    for error in first, second, last:
        assert (type(error), error.rank) == (PeerDiedError, 2)


def hang_until_lost(comm, decider):
    """The last rank hangs. As after Ctrl-C, rank 0 hears of its end from the launcher, so that
    nothing moves on the wire."""
    if comm.rank == 0:
        threading.Timer(3.0, decider.lose, ([comm.size - 1], "Ctrl-C", False)).start()
    if comm.rank == comm.size - 1:
        time.sleep(5.0)
        os.kill(os.getpid(), signal.SIGKILL)


def beat_before_the_waits_wake(rank, size, then_crossed):
    _deadlock.STANDSTILL, _transport._EVERY = 1.0, 0.25
    leave_behind = Transport.leave_behind

    def leave_and_beat(transport, lost):
        transport.loop.after(0.0, transport.heartbeat._beat)
        leave_behind(transport, lost)

    Transport.leave_behind = leave_and_beat
    decider = Decider(lambda: True, lambda *_: None)
    allow_lost_hosts(decider)
    with connect(may_lose=True) as comm:
        comm.watch_script()
        hang_until_lost(comm, decider)
        comm.wait(size - 1, "hung")
        if then_crossed:
            comm.wait(1 - rank, "never")
        return comm.lost


@pytest.mark.parametrize("hosts", ["ab", "abc"])
def test_ranks_that_have_waited_for_a_hung_one_are_not_deadlocked_when_it_is_lost(hosts):
    *survivors, _ = on_hosts(beat_before_the_waits_wake, hosts, False)
    assert survivors == [(len(survivors),)] * len(survivors)


def test_a_deadlock_of_the_survivors_is_still_found():
    errors = on_hosts(beat_before_the_waits_wake, "abc", True)[:2]
    found = [error for error in errors if isinstance(error, DeadlockError)]
    assert "wait for each other in different collectives" in str(found[0])


def waiting_in_a_chain(rank, size):
    decider = Decider(lambda: True, lambda *_: None)
    allow_lost_hosts(decider)
    # Rank 0 often asks whether its wait has hope, and rank 1 rarely says what it waits for.
    with connect(may_lose=True, deadline=16.0 if rank else 1.0) as comm:
        hang_until_lost(comm, decider)
        comm.wait(rank + 1, "chain")
        if rank == 1:
            time.sleep(2.0)
            comm.post(0, Packet(()), "chain")
        return comm.lost


def test_a_wait_past_its_deadline_goes_on_when_the_end_of_its_chain_is_lost():
    assert on_hosts(waiting_in_a_chain, "abc")[:2] == [(2,), (2,)]
