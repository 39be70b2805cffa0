"""What the script's collectives and thinwire's own exchanges give when a rank is lost."""

import itertools
import os
import signal
import threading

import pytest
import torch
import torch.distributed as dist

from thinwire.collectives._backend import estimates
from thinwire.collectives._surviving import SurvivingSum
from thinwire.errors import PeerDiedError
from thinwire.loop.runtime.control import share
from thinwire.testing.processes import Ended, run_processes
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
