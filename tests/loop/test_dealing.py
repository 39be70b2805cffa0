"""ASHL, ADSP and `auto` deal an unedited loop's batches by speed, or say why they can't.

Each sample moves a weight of its own, so a saved model shows which samples it has learnt from. The
speeds are given, and not measured.
"""

import contextlib
import io
import itertools
import random
import time
import warnings
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import thinwire as tw
from thinwire.loop.auto import _links
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.dealing._on_demand import Desk, Request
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
    rank, answer = dist.get_rank(), Desk.answer
    torch.manual_seed(0)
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

    def with_given_speed(desk, asking, request):
        return answer(desk, asking, request._replace(step_time=1.0 if asking == fast else 3.0))

    clock = itertools.count(step=1 if rank == fast else 3)
    s.train, s.model, loaders = train, model, DealtLoaders()
    s.follow = lambda: loaders.follow(hook)
    with (
        loaders.undo,
        pytest.MonkeyPatch.context() as monkeypatch,
        warnings.catch_warnings(record=True, action="always") as caught,
        contextlib.redirect_stderr(io.StringIO()) as printed,
        tw.ddp_hook(model, method=method, deadline=60) as hook,
    ):
        monkeypatch.setattr(Desk, "answer", with_given_speed)
        monkeypatch.setattr(_links, "time_all_reduce", lambda *_: (0.0, 0.1))
        monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
        yield s
        saved = s.layer.state_dict()["weight"].clone() if rank == 0 else None
    words = printed.getvalue() + "".join(str(warning.message) for warning in caught)
    s.told, s.saved = gathered((words, saved))[0]


FINE = tw.methods.ASHL(threshold=9.0, bound=0, density=1.0, coarse=1)
"""Holds ranks back as early and as often as it can."""


COARSE = tw.methods.ASHL(threshold=1e-30)
AUTO = tw.methods.Auto(steps=5000)
BY_SPEED = tw.methods.Continuous(pace="speed")


def stall(s, file, slow, at, until):
    """After `at` batches, the slow rank stands still until another has had `until`."""
    if len(s.seen) == until:
        file.touch()
    limit = time.monotonic() + 60
    while dist.get_rank() == slow and len(s.seen) == at and not file.exists():
        assert time.monotonic() < limit, "the other rank waits for this one"
        time.sleep(0.01)


@on_hosts
@pytest.mark.parametrize(("method", "slow"), [("adsp", 1), (COARSE, 0), (BY_SPEED, 1)])
def test_a_rank_takes_over_the_batches_of_one_that_stalls(method, slow, tmp_path):
    with script(method, fast=1 - slow) as s:
        for batch in s.loader:
            s.train(batch)
            stall(s, tmp_path / "far", slow, at=2 + 3 * slow, until=230)
    assert gathered(s.steps)[slow] <= 10
    assert s.saved.count_nonzero() == 240
    assert torch.equal(s.saved, s.layer.weight)


@on_hosts
def test_an_obstacle_that_only_one_rank_has_watched_loses_no_sample():
    with script("adsp", rows=40) as s:
        for batch in s.loader:
            s.train(batch, steps=(dist.get_rank(), len(s.seen)) != (1, 2))
    assert sorted(itertools.chain(*gathered(s.seen))) == list(range(80))
    assert "unequal numbers of batches" in s.told


@on_hosts
def test_an_epoch_begins_while_rank_0_has_yet_to_save_the_last_one(tmp_path):
    with script("adsp", rows=40, fast=1) as s:
        for batch in s.loader:
            s.train(batch)
        s.seen = []
        stall(s, tmp_path / "far", 0, at=0, until=70)
        if dist.get_rank() == 0:
            torch.save(s.layer.state_dict(), tmp_path / "first.pt")
        for batch in s.loader:
            if s.seen or dist.get_rank() == 0:
                s.train(batch)
            else:  # one rank skips the epoch's first batch
                s.seen += batch.tolist()
            stall(s, tmp_path / "far", 0, at=-1, until=70)
    assert sorted(itertools.chain(*gathered(s.seen))) == list(range(80))
    assert torch.load(tmp_path / "first.pt")["weight"].all()
    assert "own model" not in s.told
    assert "from now on" not in s.told


@on_hosts
@pytest.mark.parametrize("num_hosts", [3])
@pytest.mark.parametrize("seed", range(4))
def test_under_random_stalls_each_sample_comes_once_at_ddps_rate(seed, num_hosts):
    method = ["adsp", FINE, AUTO, "continuous"][seed]
    stalls = random.Random(f"{seed} {dist.get_rank()}")
    with script(method, rows=45, fast=seed % 3) as s:
        schedule = torch.optim.lr_scheduler.LambdaLR(s.optimizer, lambda step: 1 - step / 200)
        for epoch in range(3):
            s.loader.sampler.set_epoch(epoch)
            s.seen, steps = [], {}
            for batch in s.loader:
                time.sleep(stalls.choices([0, 0.005, 0.1], [30, 10, 1])[0])
                steps[int(batch)] = schedule.last_epoch
                s.train(batch)
                schedule.step()
            saved = s.layer.state_dict()["weight"].clone() if dist.get_rank() == 0 else None
            assert sorted(itertools.chain(*gathered(s.seen))) == list(range(135))
            rows = enumerate(zip(*gathered(list(s.loader.sampler)), strict=True), 45 * epoch)
            late = [x for step, row in rows for x in row if steps.get(x, step) != step]
            assert not late
            assert schedule.last_epoch == 45 * (epoch + 1)
            assert saved is None or saved.all()
    assert "assigns the loader's batches by speed" in s.told
    assert "own model" not in s.told
    assert "from now on" not in s.told
    assert torch.equal(s.saved, s.layer.weight)


def test_a_slow_rank_gets_no_step_that_would_end_after_the_others():
    desk = Desk(2)
    assert desk.answer(0, Request(1, 10, 0, 1.0, even=False)) == 2
    assert desk.answer(1, Request(1, 10, 0, 8.0, even=False)) == 3
    assert desk.answer(1, Request(1, 10, 0, 8.0, even=False)) is None
    slowed = Request(1, 10, 1, 99.0, even=False)  # the last rank must take all that is left
    assert [desk.answer(0, slowed) for _ in range(18)] == [*range(4, 20), None, None]


@on_hosts
@pytest.mark.parametrize("method", ["ashl", AUTO])
@pytest.mark.parametrize("loading", [{}, {"num_workers": 1, "multiprocessing_context": "fork"}])
def test_epochs_accumulation_and_the_schedule_are_those_of_ddp(loading, method, tmp_path):
    def train(batch):
        s.train(batch, steps := len(s.seen) % 2 or len(s.seen) + 1 == len(s.loader))
        if steps:
            schedule.step()
        if not epoch:
            stall(s, tmp_path / "far", 1, at=10 if method == "ashl" else 24, until=80)

    with script(method, rows=61, **loading) as s:
        schedule = torch.optim.lr_scheduler.OneCycleLR(s.optimizer, 0.1, total_steps=3 * 31)
        for epoch in range(3):
            s.loader.sampler.set_epoch(epoch)
            s.seen = []
            for batch in s.loader:
                train(batch)
            fast, slow = gathered(s.seen)
            assert sorted(fast + slow) == list(range(122))
            assert epoch or len(fast) >= 80
            assert (len(s.loader), schedule.last_epoch) == (len(s.seen), 31 * (epoch + 1))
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
@pytest.mark.parametrize("method", [FINE, AUTO])
@pytest.mark.parametrize(("every", "num_hosts"), [(25, 2), (56, 2), (57, 2), (70, 3)])
def test_a_collective_that_shows_late_still_meets_its_partner(every, num_hosts, method):
    with script(method, rows=40) as s:
        for epoch in range(3):
            s.loader.sampler.set_epoch(epoch)
            for batch in s.loader:
                s.train(batch)
                if s.steps % every == 0:
                    assert gathered(s.steps) == [s.steps] * num_hosts
            assert set(itertools.chain(*gathered(s.seen))) == set(s.loader.dataset)
            s.seen = []
    assert "equally many from now on" in s.told


@on_hosts
@pytest.mark.parametrize("method", ["ashl", AUTO])
def test_a_rate_that_is_set_by_hand_later_is_warned_of(method):
    with script(method, rows=40) as s:
        for batch in s.loader:
            s.train(batch)
            s.optimizer.param_groups[0]["lr"] = 0.1 if s.steps < 20 else 0.01
    assert "learning rates differ" in s.told


@on_hosts
@pytest.mark.parametrize("method", [FINE, AUTO])
def test_a_loop_that_is_left_unforeseen_ends_on_all_ranks(method):
    with script(method, rows=40) as s:
        with contextlib.suppress(TimeoutError):
            for batch in s.loader:
                s.train(batch)
                if s.steps == 30:
                    raise TimeoutError
        assert gathered(s.steps) == [30, 30]
    assert "left the loop early" in s.told


def with_a_checkpoint(s):
    for step, batch in enumerate(s.loader):
        s.train(batch)
        if step == 30:
            assert len(set(gathered(s.layer.state_dict()["weight"].sum().item()))) == 1


def plainly(s):
    for batch in s.loader:
        s.train(batch)


@on_hosts
@pytest.mark.parametrize(
    ("loop", "reason"),
    [
        ("with_a_collective", "collective"),
        ("with_its_own_rate", "learning rate"),
        ("with_a_checkpoint", "its own count of steps in line"),
        ("with_its_own_seed", "loaders differ"),
        ("plainly", ""),
    ],
)
def test_auto_keeps_equal_steps_where_the_script_or_the_user_needs_them(loop, reason):
    with script(AUTO if reason else tw.methods.Auto(steps=5000, pace="equal"), rows=40) as s:
        globals()[loop](s)
    assert reason in s.told
    assert s.seen == list(s.loader.sampler)


@on_hosts
@pytest.mark.parametrize("method", ["adsp", AUTO])
def test_steps_that_one_rank_skips_hold_nobody_up(method):
    scaler = torch.GradScaler("cpu")
    with script(method, rows=40) as s:
        s.follow()
        for _ in range(2):
            for batch in s.loader:
                s.seen += batch.tolist()
                factor = torch.inf if len(s.seen) % (5 + dist.get_rank()) == 2 else 1
                loss = (s.model(batch) - 1).square().sum() * factor
                if len(s.seen) != 23:
                    scaler.scale(loss).backward()
                    scaler.step(s.optimizer)
                    scaler.update()
                s.optimizer.zero_grad()
    assert sorted(itertools.chain(*gathered(s.seen))) == sorted(2 * [*range(80)])
    assert "assigns the loader's batches by speed" in s.told
    assert s.saved.isfinite().all()


@pytest.mark.parametrize(
    ("body", "counts"),
    [
        ("if i % 9 == 0: print(i, loss.item()); total = 0\n  total += score(x)", False),
        ("if (i + 1) % 4 == 0: scaler.step(optimizer); optimizer.zero_grad()", False),
        ("self.steps += 1; writer.add_scalar('loss', loss, self.steps)", False),
        ("if i % 9 == 0: evaluate()", True),
        ("n += 1; maybe_save(n)", True),
        ("y = next(unlabelled)", True),
        ("loss = f(x) + i / 9 * g(x); loss.backward()", True),
        ("if i == 99: group['lr'] /= 10", True),
        ("n += 1\n if n > 99: break", True),
    ],
)
def test_auto_follows_a_loops_count_through_its_source(body, counts):
    source = f"for e in E:\n bar = tqdm(enumerate(loader))\n for i, x in bar:\n  {body}"
    assert bool(why_line_counts(source, 3, is_strict=True)) == counts
    assert not why_line_counts(source, 3)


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
