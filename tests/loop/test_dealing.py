"""ASHL and ADSP deal an unedited loop's batches by speed, or say why they can't.

Each sample moves a weight of its own, so a saved model shows which samples it has learnt from. The
speeds are given, and not measured.
"""

import contextlib
import io
import warnings
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import thinwire as tw
from thinwire.loop.dealing._epoch import Epoch
from thinwire.loop.dealing._source import why_line_counts
from thinwire.loop.interface import DealtLoaders


def on_hosts(test):
    return pytest.mark.distributed(pytest.mark.usefixtures("on_hosts")(test))


def gathered(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@contextlib.contextmanager
def script(method="ashl", rows=120, fast=0, **loading):
    """A script's objects, under what `thinwire run` adds. Afterwards `told` has rank 0's words."""
    rank, meet = dist.get_rank(), Epoch._meet
    data = range(rows * dist.get_world_size())
    s = SimpleNamespace(layer=nn.Embedding(len(data), 1), seen=[], steps=0)
    nn.init.zeros_(s.layer.weight)
    model = nn.parallel.DistributedDataParallel(s.layer)
    s.optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    s.loader = DataLoader(data, sampler=DistributedSampler(data), **loading)

    def train(batch, steps=True):
        loaders.follow(hook)
        s.seen += batch.tolist()
        (model(batch) - 1).square().sum().backward()
        if steps:
            s.optimizer.step()
            s.optimizer.zero_grad()
            s.steps += 1

    def with_given_speed(epoch, step_time=0.0, *more):
        return meet(epoch, step_time and (1.0 if rank == fast else 3.0), *more)

    s.train, loaders = train, DealtLoaders()
    with (
        loaders.undo,
        pytest.MonkeyPatch.context() as monkeypatch,
        warnings.catch_warnings(record=True, action="always") as caught,
        contextlib.redirect_stderr(io.StringIO()) as printed,
        tw.ddp_hook(model, method=method, deadline=60) as hook,
    ):
        monkeypatch.setattr(Epoch, "_meet", with_given_speed)
        yield s
        saved = s.layer.state_dict()["weight"].clone() if rank == 0 else None
    words = printed.getvalue() + "".join(str(warning.message) for warning in caught)
    s.told, s.saved = gathered((words, saved))[0]


FINE = tw.methods.ASHL(threshold=9.0, bound=0, density=1.0, coarse=1)
"""Holds ranks back as early and as often as it can."""


@on_hosts
@pytest.mark.parametrize(("method", "fast", "num_hosts"), [("adsp", 0, 2), (FINE, 1, 3)])
def test_the_saved_model_holds_every_ranks_batches(method, fast, num_hosts):
    with script(method, fast=fast) as s:
        for batch in s.loader:
            s.train(batch)
    share = (3 if dist.get_rank() == fast else 1) / (2 + num_hosts)
    assert s.steps == pytest.approx(4 + 116 * num_hosts * share, abs=2)  # four are watched first
    assert s.saved.count_nonzero() == 120 * num_hosts
    assert torch.equal(s.saved, s.layer.weight)


@on_hosts
@pytest.mark.parametrize("loading", [{}, {"num_workers": 1, "multiprocessing_context": "fork"}])
def test_epochs_accumulation_and_the_schedule_are_those_of_ddp(loading):
    with script(rows=61, **loading) as s:
        schedule = torch.optim.lr_scheduler.OneCycleLR(s.optimizer, 0.1, total_steps=3 * 31)
        for epoch in range(3):
            s.loader.sampler.set_epoch(epoch)
            s.seen = []
            for count, batch in enumerate(s.loader, 1):
                s.train(batch, steps := count % 2 == 0 or count == len(s.loader))
                if steps:
                    schedule.step()
            fast, slow = gathered(s.seen)
            assert sorted(fast + slow) == list(range(122))
            assert len(fast) > 2 * len(slow)
            assert (len(s.loader), schedule.last_epoch) == (count, 31 * (epoch + 1))
            if dist.get_rank() == 0:  # a pass that only evaluates is this rank's own
                assert [int(batch) for batch in s.loader] == list(s.loader.sampler)
    assert "never began" not in s.told


def with_a_collective(s):
    for batch in s.loader:
        s.train(batch)
        dist.all_reduce(torch.ones(1))


def with_its_own_rate(s):
    for batch in s.loader:
        s.optimizer.param_groups[0]["lr"] = 1 / (9 + s.steps)
        s.train(batch)


def with_a_last_step(s):
    for batch in s.loader:
        s.train(batch)
        if s.steps == 40:
            break


def without_a_loader(s):
    for index in s.loader.sampler:
        s.train(torch.tensor([index]))


def with_its_own_seed(s):
    s.loader.sampler.seed = dist.get_rank()
    for batch in s.loader:
        s.train(batch)


@on_hosts
@pytest.mark.parametrize(
    ("loop", "reason"),
    [
        ("with_a_collective", "collective"),
        ("with_its_own_rate", "learning rate"),
        ("with_a_last_step", "can stop before"),
        ("without_a_loader", "DistributedSampler"),
        ("with_its_own_seed", "loaders differ"),
    ],
)
def test_a_loop_that_cant_be_dealt_says_so_and_saves_everybodys_training(loop, reason):
    with script(FINE, rows=40) as s:
        globals()[loop](s)
    assert s.told.count("can't give faster ranks more batches") == 1
    assert reason in s.told
    assert s.seen == list(s.loader.sampler)
    assert s.saved[s.seen].all()


@on_hosts
@pytest.mark.parametrize(("every", "num_hosts"), [(25, 2), (70, 3)])
def test_a_collective_that_shows_late_still_meets_its_partner(every, num_hosts):
    with script(FINE, rows=40) as s:
        for epoch in range(3):
            s.loader.sampler.set_epoch(epoch)
            for batch in s.loader:
                s.train(batch)
                if s.steps % every == 0:
                    assert gathered(s.steps) == [s.steps] * num_hosts
            assert gathered("end") == ["end"] * num_hosts
    assert "equally many from now on" in s.told


@on_hosts
def test_a_rate_that_is_set_by_hand_later_is_warned_of():
    with script(rows=40) as s:
        for batch in s.loader:
            s.train(batch)
            s.optimizer.param_groups[0]["lr"] = 0.1 if s.steps < 20 else 0.01
    assert "learning rates differ" in s.told


@on_hosts
def test_a_loop_that_is_left_unforeseen_ends_on_all_ranks():
    with script(FINE, rows=40) as s:
        with contextlib.suppress(TimeoutError):
            for batch in s.loader:
                s.train(batch)
                if s.steps == 30:
                    raise TimeoutError
        assert gathered(s.steps) == [30, 30]
    assert "left the loop early" in s.told


@pytest.mark.parametrize(
    ("source", "line", "counts"),
    [
        ("for e in E:\n for x in tqdm(\n  loader): f(x)\n if stop: break", 2, False),
        ("for x in loader:\n for p in x: break\n def closure(): return 1", 1, False),
        ("def f():\n for x in loader:\n  for p in x: return", 2, True),
        ("for x in itertools.islice(loader, 9): f(x)", 1, True),
        ("while step < 9:\n for x in loader: step += 1", 2, True),
        ("for step in steps:\n x = next(batches)", 2, True),
        ("for x in", 1, True),
    ],
)
def test_a_loop_that_counts_its_steps_is_known_by_its_source(source, line, counts):
    assert bool(why_line_counts(source, line)) == counts
