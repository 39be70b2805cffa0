"""A script skips steps on one rank, or its ranks wait in different collectives; real ranks."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
import warnings

import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from framework_hosts import EVERY, X, network, vector
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.errors import DeadlockError, NonFiniteError, PeerDiedError
from thinwire.loop.core import _catching_up
from thinwire.loop.core._timing import StepTimer
from thinwire.testing.processes import Ended, run_processes
from thinwire.wire import _deadlock, _transport

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

STEPS = 8
ROUNDS = ("localsgd", "diloco", "streaming")


def loss_of(model, rank, index):
    x = X[rank, index]
    return (model(x)[:, 0] - x.sum(1)).square().mean()


def begin(method, own_loop=False, optimizer=torch.optim.SGD):
    model = network()
    optimizer = optimizer(model.parameters(), lr=0.05)
    settings = {"method": method} | pinned(method, {"every": EVERY} if method in ROUNDS else {})
    if own_loop:
        return (*tw.distribute(model, optimizer, **settings), None)
    ddp = DistributedDataParallel(model)
    return ddp, optimizer, tw.ddp_hook(ddp, **settings)


def train(
    method="localsgd", bad=(5,), skips="by the norm", waits="after the epoch", own_loop=False
):
    """Rank 1's batches `bad` give NaN. Returns the weights after the epoch, and at the end."""
    model, optimizer, hook = begin(method, own_loop)
    for index in range(STEPS):
        spoiled = tw.rank() == 1 and index in bad
        if spoiled and skips == "before forward":
            continue
        optimizer.zero_grad()
        loss = loss_of(model, tw.rank(), index) * (math.nan if spoiled else 1.0)
        if waits == "before backward":
            dist.all_reduce(loss.detach().clone())
        if skips == "by the loss" and spoiled:
            continue
        loss.backward()
        if waits == "after backward":
            dist.barrier()
        if torch.nn.utils.clip_grad_norm_(model.parameters(), 100.0).isfinite():
            optimizer.step()
    if waits == "in total":
        assert tw.total(ranks=1) == {"ranks": tw.size()}
    elif waits == "in save":
        assert tw.save("checkpoints")
    elif waits == "in shared":
        with hook.shared():
            pass
    elif waits != "never":
        dist.all_reduce(torch.ones(1))
    after_epoch = vector(model)
    tw.finish()
    return after_epoch, vector(model)


def local_sgd(*batches_by_rank):
    """The weights after rounds over these batches, of which None is an empty step."""
    models = [network() for _ in batches_by_rank]
    for step, batches in enumerate(zip(*batches_by_rank, strict=True), 1):
        for rank, (model, index) in enumerate(zip(models, batches, strict=True)):
            if index is not None:
                model.zero_grad()
                loss_of(model, rank, index).backward()
                torch.optim.SGD(model.parameters(), lr=0.05).step()
        for params in (
            zip(*(x.parameters() for x in models), strict=True) if not step % EVERY else ()
        ):
            mean = torch.stack(params).mean(0).detach()
            for param in params:
                param.data.copy_(mean)
    return vector(models[0])


ALL, AT_THE_END = list(range(STEPS)), [0, 1, 2, 3, 4, 6, 7, None]
LOCAL = {
    "by the norm": ({}, AT_THE_END),
    "by the loss": ({"skips": "by the loss"}, AT_THE_END),
    "before forward": ({"skips": "before forward"}, AT_THE_END),
    "the epoch's last step": ({"bad": (7,)}, [*range(7), None]),
    "more than a round": ({"bad": (0, 1, 2, 4, 5)}, [3, 6, 7, *[None] * 5]),
    "a collective before backward": ({"waits": "before backward"}, [0, 1, 2, 3, 4, None, 6, 7]),
    "a collective after backward": ({"waits": "after backward"}, [0, 1, 2, 3, 4, None, 6, 7]),
    "no collective": ({"waits": "never"}, AT_THE_END),
    "hook.shared": ({"waits": "in shared"}, AT_THE_END),
    "an own loop": ({"own_loop": True}, AT_THE_END),
    "tw.save": ({"own_loop": True, "waits": "in save", "bad": (7,)}, [*range(7), None]),
    "tw.total": ({"own_loop": True, "waits": "in total"}, AT_THE_END),
}
"""Arguments of `train`, and the batch of each of rank 1's steps."""

OTHERS = ["diloco", "streaming", "dpsgd", "powersgd"]


def steps_on_nan():
    model, optimizer, hook = begin("auto")

    def step(index):
        optimizer.zero_grad()
        (loss_of(model, tw.rank(), index) * (math.nan if tw.rank() == 1 else 1.0)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 100.0)
        optimizer.step()

    with pytest.raises((NonFiniteError, PeerDiedError)) as raised, hook:
        list(map(step, range(STEPS)))
    return str(raised.value)


@contextlib.contextmanager
def fast_link():
    """Within, `auto` finds the link so fast that it takes exact steps."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("thinwire.loop.base._links.time_all_reduce", lambda *_: (1e-9, 1e-9))
        clock = itertools.count(step=10.0)
        patch.setattr(StepTimer, "_busy", lambda _: next(clock))
        yield


def scenarios(rank, size, names, folder):
    os.chdir(folder)
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    results = {name: train(**LOCAL[name][0]) for name in names}
    pair = dist.new_group([0, 1])
    if size > 2:
        begin("localsgd")
        dist.all_reduce(ones := torch.ones(1), group=pair)  # rank 2 is no member, and goes on
        tw.finish()
        return results | {"smaller group": float(ones)}
    for method in OTHERS:
        results[method] = train(method, bad=(2, 7), waits="before backward")
    results["auto at the first step"] = train("auto", bad=(0, 6), waits="before backward")
    with fast_link():
        results["exact by the norm"] = train("auto")
        results["exact by the loss"] = train("auto", skips="by the loss", bad=(2,))
        results["steps on NaN"] = steps_on_nan()
    return results


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    results = run_processes(
        scenarios, 2, list(LOCAL), tmp_path_factory.mktemp("skipping"), deadline=400
    )
    assert all(isinstance(result, dict) for result in results), results
    return results


@pytest.mark.support("Frameworks", "a step that only one rank skips", "works")
@pytest.mark.parametrize("name", LOCAL)
def test_the_rounds_meet_although_one_rank_skips(ranks, name):
    assert ranks[0][name][1] == ranks[1][name][1]
    assert ranks[0][name][1] == pytest.approx(local_sgd(ALL, LOCAL[name][1]), abs=1e-6)


def test_three_ranks_meet_and_a_smaller_group_waits_for_no_other(tmp_path):
    results = run_processes(scenarios, 3, ["by the norm"], tmp_path, deadline=400)
    assert all(isinstance(result, dict) for result in results), results
    assert [result["smaller group"] for result in results] == [2, 2, 1]
    for result in results:
        assert result["by the norm"][1] == pytest.approx(local_sgd(ALL, AT_THE_END, ALL), abs=1e-6)


def test_with_exact_steps_all_ranks_skip_as_under_ddp(ranks):
    model = network()
    for index in (0, 1, 2, 3, 4, 6, 7):
        model.zero_grad()
        ((loss_of(model, 0, index) + loss_of(model, 1, index)) / 2).backward()
        torch.optim.SGD(model.parameters(), lr=0.05).step()
    for results in ranks:
        assert results["exact by the norm"][1] == pytest.approx(vector(model), abs=1e-6)


@pytest.mark.parametrize(
    ("name", "when"),
    [("exact by the loss", 0), ("auto at the first step", 1), *((name, 1) for name in OTHERS)],
)
def test_other_methods_keep_one_model_where_a_rank_skips_alone(ranks, name, when):
    assert ranks[0][name][when] == ranks[1][name][when] != vector(network())
    assert all(map(math.isfinite, ranks[0][name][when]))


def test_a_step_along_nan_still_ends_the_run(ranks):
    assert all("is not finite" in results["steps on NaN"] for results in ranks)


def mismatched(rank, size, kind):
    """Rank 1 makes a call that rank 0 never makes."""
    torch.set_num_threads(1)
    _deadlock.STANDSTILL, _deadlock._GRACE, _transport._EVERY = 1.0, 1.0, 0.2
    _catching_up._PATIENCE = 0.0
    dist.init_process_group("gloo")
    model, optimizer, hook = begin("ssgd" if kind == "buckets" else "localsgd")
    with hook:
        for index in range(40):
            if rank == 1 and index == 2:
                if kind == "returns at once":  # as NCCL does; the script then blocks elsewhere
                    dist.all_reduce(torch.ones(1), async_op=True)
                    dist.ProcessGroup.name = lambda _: "nccl"
                    NEVER.wait()
                dist.all_reduce(torch.ones(1))
            optimizer.zero_grad()
            loss_of(model, rank, index).backward()
            optimizer.step()


NEVER = threading.Event()


@pytest.mark.parametrize(
    ("kind", "lines"),
    [
        ("blocking", ("optimizer.step()", "dist.all_reduce(torch.ones(1))")),
        ("buckets", ("loss_of(model, rank, index).backward()", "dist.all_reduce(torch.ones(1))")),
        ("returns at once", ("optimizer.step()", "NEVER.wait()")),
    ],
)
def test_ranks_in_different_collectives_end_with_both_places(kind, lines):
    results = run_processes(mismatched, 2, kind, deadline=200)
    assert Ended(None) not in results
    assert any(isinstance(result, DeadlockError) for result in results), results
    message = str(next(result for result in results if isinstance(result, DeadlockError)))
    for rank, (text, line) in enumerate(zip(message.splitlines()[1:], lines, strict=False)):
        assert text.startswith(f"  rank {rank} waits"), message
        assert "test_skipping.py:" in text, message
        assert text.endswith(line), message


def slow_but_right(rank, size):
    """Each rank keeps the other waiting for five times the limit."""
    torch.set_num_threads(1)
    _deadlock.STANDSTILL, _transport._EVERY = 0.3, 0.1
    dist.init_process_group("gloo")
    model, optimizer, _ = begin("localsgd")
    for index in range(EVERY):
        optimizer.zero_grad()
        loss_of(model, rank, index).backward()
        if index == EVERY - 1 and rank:
            threading.Event().wait(1.5)
        optimizer.step()
    if not rank:
        threading.Event().wait(1.5)
    dist.barrier()
    tw.finish()
    return tw.stats().steps


def test_a_rank_that_only_takes_long_is_waited_for():
    assert run_processes(slow_but_right, 2, deadline=200) == [EVERY] * 2
