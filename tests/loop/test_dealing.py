"""ASHL, ADSP and `auto` deal an unedited loop's batches by speed, or say why they can't.

Each sample moves a weight of its own, so a saved model shows which samples it has learnt from. The
speeds are given, and not measured.
"""

import contextlib
import gc
import io
import itertools
import pickle
import random
import re
import time
import warnings
from types import SimpleNamespace

import grids
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader, DistributedSampler

import thinwire as tw
from thinwire.loop.base import _links
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.dealing._on_demand import Desk, Request, desks
from thinwire.loop.dealing._source import LoopCheck
from thinwire.loop.interface import DealtLoaders


def on_hosts(test):
    return pytest.mark.distributed(pytest.mark.usefixtures("on_hosts")(test))


def gathered(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@contextlib.contextmanager
def script(method="ashl", rows=120, fast=0, checks=False, spread=0.0, **loading):
    """A script's objects, under what `thinwire run` adds. Afterwards `told` has rank 0's words.
    Without `checks`, its counts are as if hidden in a library."""
    rank, answer = dist.get_rank(), Desk.answer
    torch.manual_seed(0)
    data = range(rows * dist.get_world_size())
    s = SimpleNamespace(layer=nn.Embedding(len(data), 1), seen=[], steps=0)
    nn.init.normal_(s.layer.weight, std=spread)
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
    line = method if isinstance(method, dict) else {"method": method}
    with (
        loaders.undo,
        pytest.MonkeyPatch.context() as monkeypatch,
        warnings.catch_warnings(record=True, action="always") as caught,
        contextlib.redirect_stderr(io.StringIO()) as printed,
        tw.ddp_hook(model, deadline=60, **line) as hook,
    ):
        monkeypatch.setenv("THINWIRE_VERBOSE", "1")
        monkeypatch.setattr(Desk, "answer", with_given_speed)
        monkeypatch.setattr(_links, "time_all_reduce", lambda *_: (0.0, 0.1))
        monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
        if not checks:
            monkeypatch.setattr(LoopCheck, "_with_remedy", lambda *_: "")
        yield s
        saved = s.layer.state_dict()["weight"].clone() if rank == 0 else None
    words = printed.getvalue() + "".join(str(warning.message) for warning in caught)
    s.told, s.saved = gathered((words, saved))[0]


FINE = tw.methods.ASHL(threshold=9.0, bound=0, density=1.0, coarse=1)
"""Holds ranks back as early and as often as it can."""


COARSE = tw.methods.ASHL(threshold=1e-30)
AUTO = tw.methods.Auto(steps=5000)
BY_SPEED = tw.methods.Continuous(pace="speed")
NAMED = {"method": "continuous", "pace": "speed"}  # it gets its other settings in the first step


def stall(s, file, slow, at, until):
    """After `at` batches, the slow rank stands still until another has had `until`."""
    if len(s.seen) == until:
        file.touch()
    limit = time.monotonic() + 60
    while dist.get_rank() == slow and len(s.seen) == at and not file.exists():
        assert time.monotonic() < limit, "the other rank waits for this one"
        time.sleep(0.01)


@on_hosts
@pytest.mark.parametrize(
    ("method", "slow"), [("adsp", 1), (COARSE, 0), (FINE, 1), (BY_SPEED, 1), (NAMED, 0)]
)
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
            assert (len(s.loader), schedule.last_epoch) == (61, 31 * (epoch + 1))
            assert len(s.seen) / len(s.loader) == len(s.seen) / len(s.loader.sampler) == 1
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


def with_a_rate_after_its_scheduler(s):
    schedule = torch.optim.lr_scheduler.LinearLR(s.optimizer)
    for batch in s.loader:
        s.train(batch)
        schedule.step()
        s.optimizer.param_groups[0]["lr"] *= 0.9


def with_batches_out_of_order(s):
    options = {"num_workers": 2, "in_order": False, "multiprocessing_context": "fork"}
    for batch in DataLoader(s.loader.dataset, sampler=s.loader.sampler, **options):
        s.train(batch)
    s.seen.sort(key=list(s.loader.sampler).index)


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
        ("with_a_rate_after_its_scheduler", "learning rate"),
        ("with_batches_out_of_order", "in_order=False"),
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
    assert "sets the learning rate inside an epoch" in s.told


@on_hosts
def test_after_such_a_rate_the_next_epoch_is_ddps():
    with script("adsp", rows=40) as s:
        schedule = torch.optim.lr_scheduler.LambdaLR(s.optimizer, lambda step: 1 - step / 99)
        for _ in range(2):
            s.seen, rates = [], []
            for batch in s.loader:
                rates.append(s.optimizer.param_groups[0]["lr"])
                s.train(batch)
                schedule.step()
                s.optimizer.param_groups[0]["lr"] /= 2 if s.steps > 9 else 1
    assert s.seen == list(s.loader.sampler)
    assert rates[1:] == pytest.approx([0.05 * (1 - step / 99) for step in range(41, 80)])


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
        ("with_a_checkpoint", "depends on a count"),
        ("with_its_own_seed", "loaders differ"),
        ("plainly", ""),
    ],
)
def test_auto_keeps_equal_steps_where_the_script_or_the_user_needs_them(loop, reason):
    with script(
        AUTO if reason else tw.methods.Auto(steps=5000, pace="equal"),
        40,
        checks=loop == "with_a_checkpoint",
    ) as s:
        globals()[loop](s)
    assert reason in s.told
    assert s.seen == list(s.loader.sampler)


@on_hosts
@pytest.mark.parametrize("loop", ["with_a_collective", "plainly"])
def test_rank_0_hands_out_steps_only_once_the_method_goes_by_speed(loop):
    with script(AUTO, rows=40) as s:
        s.follow()
        assert not desks
        globals()[loop](s)
        assert gathered(bool(desks)) == [loop == "plainly", False]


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


@on_hosts
@pytest.mark.parametrize("method", ["adsp", BY_SPEED, FINE])
def test_rank_0_may_save_or_evaluate_in_any_step(method, tmp_path, monkeypatch):
    """The other rank waits at a meeting whenever it can. Giving it up would take for ever."""
    monkeypatch.setattr("thinwire.loop.shared._mean._PATIENCE", 999.0)
    for first in range(3):  # a use of the model after every step gets no mean
        with script(method, rows=12, fast=1) as s:
            for _ in range(2):
                for batch in s.loader:
                    s.train(batch)
                    s.optimizer.param_groups[0]["lr"] /= 2 if first == 2 else 1
                    if dist.get_rank() == 0 and s.steps % 2 == first % 2:
                        time.sleep(0.02)
                        torch.save(s.layer.state_dict(), "now.pt")
        assert sorted(itertools.chain(*gathered(s.seen))) == sorted(2 * [*range(24)])
        assert s.saved.all()


SCHEDULERS = {
    "ChainedScheduler": lambda o: lr.ChainedScheduler([lr.LinearLR(o), lr.ExponentialLR(o, 0.9)]),
    "ConstantLR": lambda o: lr.ConstantLR(o, total_iters=9),
    "CosineAnnealingLR": lambda o: lr.CosineAnnealingLR(o, 40),
    "CosineAnnealingWarmRestarts": lambda o: lr.CosineAnnealingWarmRestarts(o, 7, 2),
    "CyclicLR": lambda o: lr.CyclicLR(o, 0.01, 0.1, 7),
    "ExponentialLR": lambda o: lr.ExponentialLR(o, 0.9),
    "LambdaLR": lambda o: lr.LambdaLR(o, lambda step: 1 / (1 + step)),
    "LinearLR": lambda o: lr.LinearLR(o, total_iters=19),
    "MultiStepLR": lambda o: lr.MultiStepLR(o, [9, 29]),
    "MultiplicativeLR": lambda o: lr.MultiplicativeLR(o, lambda _: 0.9),
    "OneCycleLR": lambda o: lr.OneCycleLR(o, 0.1, 40),
    "PolynomialLR": lambda o: lr.PolynomialLR(o, 40),
    "ReduceLROnPlateau": lambda o: lr.ReduceLROnPlateau(o, patience=9),
    "SequentialLR": lambda o: lr.SequentialLR(o, [lr.LinearLR(o), lr.StepLR(o, 9)], [9]),
    "StepLR": lambda o: lr.StepLR(o, 9),
    "SWALR": lambda o: torch.optim.swa_utils.SWALR(o, 0.01, 19),
}


DEALING = ["ashl", "adsp", AUTO, "continuous"]


@on_hosts
@pytest.mark.slow
@pytest.mark.parametrize("method", DEALING)
def test_each_scheduler_of_torch_gives_ddps_rates_and_stores_nothing_of_thinwire(method):
    for name, make in grids.paired_with(DEALING.index(method), range(4), [*SCHEDULERS.items()]):
        arguments = [1.0] if name == "ReduceLROnPlateau" else []
        plain = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
        schedule, due = make(plain), []
        for _ in range(40):
            due.append(plain.param_groups[0]["lr"])
            plain.step()
            schedule.step(*arguments)
        with script(method, rows=20) as s:
            schedule = make(s.optimizer)
            rows = {x: i for own in gathered(list(s.loader.sampler)) for i, x in enumerate(own)}
            for first in (0, 20):
                for batch in s.loader:
                    rate = s.optimizer.param_groups[0]["lr"]
                    assert rate == pytest.approx(due[first + rows[int(batch)]]), name
                    s.train(batch)
                    schedule.step(*arguments)
                    assert b"thinwire" not in pickle.dumps(schedule.state_dict())
        assert "assigns the loader's batches by speed" in s.told, name


@on_hosts
@pytest.mark.parametrize("method", ["ashl", AUTO])
@pytest.mark.parametrize("kind", ["a model on rank 0", "tensors", "a checkpoint"])
def test_a_moving_average_keeps_the_steps_equal(kind, method, monkeypatch):
    monkeypatch.setattr(LoopCheck, "_read", lambda *_: "")
    with script(method, rows=30, checks=True, spread=1.0) as s:
        kept = {"weight": s.layer.weight.detach().clone()}
        if kind == "a model on rank 0" and dist.get_rank() == 0:
            kept = torch.optim.swa_utils.AveragedModel(s.layer)  # which is updated only later
        for batch in s.loader:
            s.train(batch)
            if kind == "tensors":
                kept["weight"] = 0.99 * kept["weight"] + 0.01 * s.layer.weight.data
    assert ("assigns the loader's batches" in s.told) == (kind == "a checkpoint")
    assert ("moving average of the weights, in `kept`" in s.told) == (kind != "a checkpoint")


@on_hosts
@pytest.mark.parametrize("method", ["ashl", "adsp", "continuous"])
def test_the_line_names_the_place_and_the_setting_that_overrules_it(method):
    with script(method, rows=40, checks=True) as s:
        with_a_count(s)
    # The check reads this whole file, so the place may lie in another test.
    (line,) = re.findall(r".*test_dealing.py:\d+ depends on a count.*", s.told)
    assert s.seen == list(s.loader.sampler)
    settings = eval(f"dict({re.search(r'[(](method=.*) overrules that', line)[1]})")
    kind = tw.methods.METHODS[settings.pop("method")]
    with script(kind(**settings), rows=40, checks=True) as s:
        with_a_count(s)
    assert "assigns the loader's batches by speed" in s.told


def with_a_count(s):
    for step, batch in enumerate(s.loader):
        s.train(batch)
        if step == 30:
            gc.collect(0)


@on_hosts
@pytest.mark.parametrize("sets_epoch", [True, False])
@pytest.mark.parametrize(("method", "has_new_loaders"), [(BY_SPEED, True), (AUTO, False)])
def test_only_a_missing_set_epoch_is_warned_of(method, has_new_loaders, sets_epoch):
    """Under `auto` the batches begin to go by speed inside an epoch."""
    with script(method, rows=30) as s:
        sampler = s.loader.sampler
        for epoch in range(2):
            if sets_epoch:
                sampler.set_epoch(epoch)
            loader = DataLoader(s.loader.dataset, sampler=sampler) if has_new_loaders else s.loader
            for batch in loader:
                s.train(batch)
    assert "assigns the loader's batches by speed" in s.told
    assert s.told.count("set_epoch() was not called") == (0 if sets_epoch else 1)


@on_hosts
def test_each_epoch_has_the_loaders_present_settings():
    with script("adsp", rows=20) as s:
        for epoch in range(3):
            s.loader.collate_fn = lambda samples, mark=epoch: (torch.tensor(samples), mark)
            for batch, mark in s.loader:
                assert mark == epoch
                s.train(batch)
    assert "assigns the loader's batches by speed" in s.told
