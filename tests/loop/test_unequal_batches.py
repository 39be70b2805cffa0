"""Ranks keep DDP's steps and samples, while their shares of each batch follow their speeds.

The speeds are given, and not measured. tests/hosts/test_unequal_hosts.py has the launchers.
"""

import contextlib
import copy
import itertools
import random
from collections import UserList
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered, one_model
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler
from unequal_ranks import Net, RestartError, Rows, unequal, wrapped

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.core._division import Cause, Mode
from thinwire.loop.interface import DealtLoaders

pytestmark = [pytest.mark.distributed, pytest.mark.usefixtures("on_hosts")]


def mean_loss(output, y):
    return (output - y).square().mean()


def summed_loss(output, y):
    return (output - y).square().sum() / 96


def loader_of(data, batch=16, **options):
    return DataLoader(data, batch, sampler=DistributedSampler(data), **options)


def train(run, method="auto", epochs=2, loader=None, loss_of=mean_loss, layers=(), **more):
    """An ordinary loop. Returns each rank's batch size in each step."""
    loader = loader or loader_of(Rows(640))
    model, optimizer = wrapped(run, *layers)
    after_step, sizes = more.pop("after_step", lambda *_: None), []
    with tw.ddp_hook(model, method=method, deadline=60, **more):
        for epoch in range(epochs):
            getattr(loader.sampler, "set_epoch", int)(epoch)
            for _, x, y in loader:
                optimizer.zero_grad()
                loss_of(model(x), y).backward()
                optimizer.step()
                sizes.append(len(x))
                after_step(len(sizes), optimizer, x)
    one_model(model)
    return list(zip(*gathered(sizes), strict=True))


# DDP's samples, and DDP's step.


def draw_case(seed, size):
    draw = random.Random(seed)
    batch, passes = draw.choice([6, 7, 12, 16, 32]), draw.choice([1, 1, 2, 3])
    rows = draw.randint(11, 14) * passes + draw.randrange(passes)
    case = SimpleNamespace(batch=batch, passes=passes, drop_last=draw.random() < 0.3)
    case.data = Rows(rows * batch * size + draw.randrange(batch * size), seed)
    case.workers = draw.choice([0, 0, 0, 1, 4 - size])
    case.persistent = bool(case.workers) and draw.random() < 0.7
    case.loss_of = (mean_loss, summed_loss)[seed % 2]
    case.method = draw.choice(["auto", "ssgd", "wfbp" if passes == 1 else "auto"])
    case.reads_ahead = draw.random() < 0.4
    case.resume_at = draw.randrange(1, rows // passes) * passes
    fixed = tuple(draw.sample([1.0, 3.0, 2.0][:size], size))
    case.parts = draw.sample(["auto", fixed], 2)
    case.seconds = [draw.sample([0.01, 0.03, 0.02][:size], size) for _ in range(2)]
    return case


def one_ahead(loader):
    """As timm's and Accelerate's loaders do."""
    batches = iter(loader)
    held = next(batches)
    for batch in batches:
        yield held
        held = batch
    yield held


def ddp_rows(case, epoch, size):
    columns = []
    for rank in range(size):
        sampler = DistributedSampler(case.data, size, rank)
        sampler.set_epoch(epoch)
        columns.append(list(BatchSampler(sampler, case.batch, case.drop_last)))
    return list(zip(*columns, strict=True))


def ddp_step(case, net, rows):
    """The weights after DDP's step on these rows."""
    layer = copy.deepcopy(net.layers)
    layer.zero_grad()
    for indices in itertools.chain(*rows):
        _, x, y = case.data[indices]
        (case.loss_of(layer(x), y) / len(rows[0])).backward()
    return layer[0].weight - 0.05 * layer[0].weight.grad


def train_case(case, attempt, state, start, stop):
    """Train from one (epoch, row) to another. Returns how many steps had unequal batches and were
    compared with DDP's, and the weights."""
    size, compared = dist.get_world_size(), 0
    loading = {"num_workers": case.workers, "persistent_workers": case.persistent}
    loading |= {"multiprocessing_context": "fork"} if case.workers else {}
    with unequal(case.parts[attempt], case.seconds[attempt]) as run:
        model, optimizer = wrapped(run)
        model.module.load_state_dict(state or model.module.state_dict())
        loader = loader_of(case.data, case.batch, drop_last=case.drop_last, **loading)
        seen = UserList()  # a plain list of a few samples would keep the batches equal
        steps = []
        with tw.ddp_hook(model, method=case.method, deadline=60):
            for epoch in range(start[0], stop[0] + 1):
                loader.sampler.set_epoch(epoch)
                rows = ddp_rows(case, epoch, size)
                for row, (index, x, y) in enumerate((iter, one_ahead)[case.reads_ahead](loader)):
                    if (epoch, row) < start:
                        continue
                    if (epoch, row) >= stop:
                        break
                    if row % case.passes == 0:
                        expected = ddp_step(case, model.module, rows[row : row + case.passes])
                        balancer = run.batches._balancer
                        kind = balancer and balancer.models[0].loss.kind
                    is_last = (row + 1) % case.passes == 0 or row + 1 == len(loader)
                    with contextlib.nullcontext() if is_last else model.no_sync():
                        case.loss_of(model(x), y).backward()
                    seen.append((index.tolist(), sorted(itertools.chain(*rows[row]))))
                    if is_last:
                        optimizer.step()
                        optimizer.zero_grad()
                        error = (model.module.layers[0].weight - expected).abs().max().item()
                        steps.append((kind, len(x), error))
    for ranks in zip(*gathered(seen), strict=True):
        assert sorted(itertools.chain(*(own for own, _ in ranks))) == ranks[0][1]
    for ranks in zip(*gathered(steps), strict=True):
        kind, _, error = ranks[0]
        assert kind in (None, "mean" if case.loss_of is mean_loss else "sum")
        if kind or case.loss_of is summed_loss:
            assert error < 1e-12
            compared += len({own for _, own, _ in ranks}) > 1
    return compared, model.module.state_dict()


@pytest.mark.parametrize(
    ("num_hosts", "seed"),
    [*((2, seed) for seed in range(14)), *((3, seed) for seed in range(20, 26))],
)
def test_a_step_has_ddps_samples_and_is_ddps_once_the_kind_of_loss_is_known(num_hosts, seed):
    """The second training resumes inside an epoch, with other speeds and other shares."""
    case = draw_case(seed, num_hosts)
    first, state = train_case(case, 0, None, (0, 0), (2, case.resume_at))
    second, _ = train_case(case, 1, state, (2, case.resume_at), (6, 0))
    assert min(first, second) >= 5


class Repeating(Sampler):
    """Like DeiT's, which is no DistributedSampler, and shuffles a list in place."""

    def __init__(self, length):
        self.rank, self.num_replicas = dist.get_rank(), dist.get_world_size()
        self.indices, self.generator = list(range(length)), random.Random(0)

    def __iter__(self):
        self.generator.shuffle(self.indices)
        return iter([i for i in self.indices for _ in range(3)][self.rank :: 2][: len(self)])

    def __len__(self):
        return len(self.indices) // 2


def test_another_sampler_that_knows_its_rank_keeps_its_order():
    data, seen = Rows(640), UserList()  # a plain list of values would keep the batches equal
    with unequal() as run:
        loader = DataLoader(data, 16, sampler=Repeating(640))
        sizes = train(run, loader=loader, after_step=lambda _, __, x: seen.append(x[:, 0].tolist()))
    plain = DataLoader(data, 16, sampler=Repeating(640))
    expected = [x[:, 0].tolist() for _ in range(2) for _, x, _ in plain]
    assert sizes[-2] == (24, 8)
    for own, ddps in zip(
        zip(*gathered(seen), strict=True), zip(*gathered(expected), strict=True), strict=True
    ):
        assert own[0] + own[1] == ddps[0] + ddps[1]


@pytest.mark.parametrize("habit", ["time first", "twelve ahead", "two steps a batch"])
def test_a_batch_gets_its_own_weight_however_the_script_takes_it(habit, monkeypatch):
    # The weights that this test reads grow with the batch.
    monkeypatch.setattr("thinwire.loop.batches._numbers.NumberWatch.is_due", lambda _: False)

    def batches():
        held = []
        for batch in loader_of(Rows(32 * 61 - 12)):
            held.append(batch)
            if len(held) > {"twelve ahead": 12, "two steps a batch": 1}.get(habit, 0):
                yield held.pop(0)
        yield from held

    class TimeFirst(Net):
        def forward(self, x):
            return super().forward(x.T)

    with unequal() as run:
        net = TimeFirst(run) if habit == "time first" else Net(run)
        model = nn.parallel.DistributedDataParallel(net)
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        weights = []
        with tw.ddp_hook(model, method="auto"):
            for _, x, y in batches():
                for _ in range(1 + (habit == "two steps a batch")):
                    loss = mean_loss(model(x.T if habit == "time first" else x), y)
                    loss.register_hook(lambda weight, x=x: weights.append((len(x), float(weight))))
                    loss.backward()
                    optimizer.step()
                    optimizer.zero_grad()
    rank = dist.get_rank()
    assert set(weights[-20:]) == {((24, 8)[rank], (1.5, 0.5)[rank]), weights[-1]}
    assert weights[-1] == ((16, 4)[rank], (1.6, 0.4)[rank])
    assert all(weight == 1 for size, weight in weights[:-2] if size == 16)


# The shares.


def test_shares_follow_a_machine_that_slows_down_and_recovers():
    def change(step, *_):
        run.seconds[1] = 0.03 if 40 <= step < 100 else 0.01

    with unequal("auto", (0.01, 0.01)) as run:
        sizes = train(run, epochs=8, after_step=change)
    assert {sizes[39], sizes[-1]} == {(16, 16)}
    assert sizes[99] == (24, 8)
    assert set(sizes) == {(16, 16), (18, 14), (24, 8)}  # the trial's, and the slowdown's
    step = sizes.index((24, 8)) + 1
    assert f"have 24 and 8 samples from step {step} on, in place of 16 each" in run.told
    assert "are equal again" in run.told


def test_ranks_that_begin_alike_are_never_tried_by_default():
    def slow_down(step, *_):
        run.seconds[1] = 0.03 if step > 10 else 0.01

    with unequal(None, (0.01, 0.01)) as run:
        sizes = train(run, after_step=slow_down)
    assert set(sizes) == {(16, 16)}
    assert "batches" not in run.told


def test_batches_return_to_equal_where_a_step_doesnt_shrink_with_them():
    with unequal(None, (0.0, 0.0)) as run:
        run.fixed = [0.1, 0.3]
        sizes = train(run, epochs=3)
    assert (24, 8) in sizes
    assert set(sizes[25:]) == {(16, 16)}


def test_a_fixed_part_of_a_step_takes_a_second_change():
    with unequal(None, (0.001, 0.002)) as run:
        run.fixed = [0.02, 0.04]
        sizes = train(run, epochs=4, loader=loader_of(Rows(1280), 32))
    times = [max(0.02 + 0.001 * a, 0.04 + 0.002 * b) for a, b in sizes]
    assert times[-1] <= 1.05 * min(max(0.02 + 0.001 * a, 0.168 - 0.002 * a) for a in range(64))
    assert len(set(sizes)) <= 4


def test_fixed_shares_hold_from_the_first_step_and_leave_an_evaluation_alone():
    data = Rows(330)
    with unequal((3.0, 1.0)) as run:
        model, optimizer = wrapped(run)
        loader, held_out, sizes, tested = loader_of(data), loader_of(data), [], []
        with tw.ddp_hook(model, method="ssgd"):
            for _ in range(2):
                model.eval()
                for _, x, _ in held_out:
                    with torch.no_grad():
                        tested.append(len(model(x)))
                model.train()
                for _, x, y in loader:
                    mean_loss(model(x), y).backward()
                    optimizer.step()
                    sizes.append(len(x))
        assert len(loader) == 11
    assert gathered(sizes) == [2 * ([24] * 10 + [8]), 2 * ([8] * 10 + [2])]
    assert tested == 2 * ([16] * 10 + [5])
    assert "have 24 and 8 samples, in place of 16 each" in run.told


@pytest.mark.parametrize(("batch", "last"), [(16, (24, 8)), (8, (8, 8))])
def test_batch_norm_keeps_eight_samples(batch, last):
    with unequal(None, (0.01, 0.1)) as run:
        sizes = train(run, loader=loader_of(Rows(640), batch), layers=[nn.BatchNorm1d(6)])
    assert sizes[-1] == last
    assert ("batch norm needs at least 8 samples" in run.told) == (batch == 8)


@pytest.mark.parametrize(
    ("method", "invited"),
    [("localsgd", True), (tw.methods.Auto(pace="equal"), True), ("auto", False)],
)
def test_other_methods_and_launchers_keep_equal_batches_and_name_the_flag(method, invited):
    with unequal(invited=invited) as run:
        sizes = train(run, method)
    assert set(sizes) == {(16, 16)}
    assert "rank 1 needs 3.0 times as long" in run.told
    assert "--parts auto, faster ranks get larger batches, and compute a step up to 2.0" in run.told


@pytest.mark.parametrize(
    ("parts", "second", "first_sizes", "last_sizes"),
    [
        (None, "another fold", (16, 16), (24, 8)),
        (None, "another fold, after the hook has closed", (16, 16), (24, 8)),
        (None, "another kind", (16, 16), (16, 16)),
        (None, "wrapped at the start", (24, 8), (16, 16)),
        ((3.0, 1.0), "another fold", (24, 8), (24, 8)),
    ],
)
def test_a_second_training_doesnt_inherit_measured_shares(parts, second, first_sizes, last_sizes):
    """`thinwire run` leaves the first model's hook open."""

    class Probe(Net):
        pass

    def wrap_second():
        return nn.parallel.DistributedDataParallel((Probe if "kind" in second else Net)(run))

    def train_model(model):
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        hooks.enter_context(tw.ddp_hook(model, method="auto", deadline=60))
        sizes = []
        for _, x, y in itertools.chain(loader, loader):
            optimizer.zero_grad()
            mean_loss(model(x), y).backward()
            optimizer.step()
            sizes.append(len(x))
        return list(zip(*gathered(sizes), strict=True))

    loader = loader_of(Rows(640))
    with unequal(parts) as run, contextlib.ExitStack() as hooks:
        early = wrap_second() if "start" in second else None
        assert train_model(wrapped(run)[0])[-1] == (24, 8)
        if "closed" in second:
            hooks.close()
        sizes = train_model(early or wrap_second())
        weight = run.batches._balancer.models[0].gradient_weight(run.batches.global_batch)
    assert sizes[0] == first_sizes
    assert sizes[-1] == last_sizes
    assert weight == last_sizes[dist.get_rank()] / 16
    assert ("equal again, because the script" in run.told) == (parts is None)


def test_a_loader_that_is_made_anew_for_each_epoch_gets_shares_again():
    class Epochs:
        sampler = None

        def __iter__(self):
            return iter(loader_of(Rows(1280)))

    with unequal() as run:
        sizes = train(run, epochs=3, loader=Epochs())
    assert [sizes[step] for step in (39, 79, 119)] == [(24, 8)] * 3


# Where the weight acts.


@pytest.mark.parametrize(
    ("optimizer", "loss_of", "weight"),
    [("SGD", mean_loss, 0.75), ("SGD", summed_loss, 0.5), ("Adam", summed_loss, 0.75)],
    ids=["SGD", "SGD of a sum", "Adam"],
)
def test_local_steps_are_averaged_by_the_ranks_shares(optimizer, loss_of, weight):
    with unequal((3.0, 1.0)) as run:
        model, stepper = wrapped(run, optimizer=getattr(torch.optim, optimizer))
        own, averaged = [], []
        weights = model.module.layers[0].weight
        stepper.register_step_post_hook(lambda *_: own.append(weights[0, 0].item()))
        with tw.ddp_hook(model, method="localsgd", every=4):
            for _, x, y in loader_of(Rows(32 * 24)):
                stepper.zero_grad()
                loss_of(model(x), y).backward()
                stepper.step()
                averaged.append(weights[0, 0].item())
    fast, slow = gathered(own[23])
    assert fast != slow
    assert averaged[23] == pytest.approx(weight * fast + (1 - weight) * slow, abs=1e-12)


@pytest.mark.parametrize(
    "method",
    ["lags", "gtopk", "diloco", "streaming", "adacomm", "dpsgd", "odsgd", "asgd", "ashl", "adsp"],
)
def test_each_kind_of_method_learns_with_fixed_shares(method):
    losses = []

    def loss_of(output, y):
        losses.append(mean_loss(output, y))
        return losses[-1]

    with unequal((3.0, 1.0)) as run:
        model, optimizer = wrapped(run, lr=0.2)
        with tw.ddp_hook(model, method=method, deadline=60):
            for _, x, y in loader_of(Rows(32 * 200)):
                assert len(x) == (24, 8)[dist.get_rank()]
                optimizer.zero_grad()
                loss_of(model(x), y).backward()
                tw.log(loss=losses[-1])
                optimizer.step()
    data = Rows(32 * 200)
    assert mean_loss(model.module.layers(data.x), data.y) < (1.1 if method != "gtopk" else 2.0)


def test_a_server_weighs_a_commit_by_its_ranks_share(monkeypatch):
    from thinwire.methods.changes import ChangesRule

    weights, add = {}, ChangesRule.add

    def noting(rule, worker, message, share):
        weights[worker] = message.weight
        add(rule, worker, message, share)

    monkeypatch.setattr(ChangesRule, "add", noting)
    with unequal((3.0, 1.0)) as run:
        train(run, tw.methods.ADSP(check=1e-6), after_step=lambda *_: dist.barrier())
    assert gathered(weights)[0] == {0: 1.5, 1: 0.5}


@pytest.mark.parametrize("method", ["ashl", "auto"])
def test_a_loop_that_allows_no_batches_on_demand_gets_unequal_ones(method):
    with unequal() as run, (loaders := DealtLoaders()).undo:
        model, optimizer = wrapped(run)
        loader, sizes = loader_of(Rows(960)), []
        with tw.ddp_hook(model, method=method, deadline=60) as hook:
            for _, x, y in loader:
                loss = mean_loss(model(x), y)
                loaders.follow(hook)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                dist.all_reduce(loss.detach())
                sizes.append(len(x))
    assert [own[-1] for own in gathered(sizes)] == [24, 8]
    assert "slowest sets the pace" not in run.told


@pytest.mark.parametrize(
    ("method", "size", "verbose"), [("ashl", {16}, 1), ("ashl", {16}, 0), ("auto", {16, 24, 8}, 1)]
)
def test_ashl_prefers_batches_on_demand_and_auto_unequal_ones(method, size, verbose, monkeypatch):
    # The check would take this whole file for the script, and the sizes for a count that it keeps.
    monkeypatch.setattr("thinwire.loop.dealing._source.LoopCheck._read", lambda *_: "")
    with unequal(verbose=verbose) as run, (loaders := DealtLoaders()).undo:
        model, optimizer = wrapped(run)
        loader, sizes = loader_of(Rows(960)), []
        with tw.ddp_hook(model, method=method, deadline=60) as hook:
            for _, x, y in loader:
                loss = mean_loss(model(x), y)
                loaders.follow(hook)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                sizes.append(len(x))
    assert set(itertools.chain(*gathered(sizes))) == size
    assert ("assigns the loader's batches by speed" in run.told) == (method == "ashl" and verbose)


@pytest.mark.parametrize(("slow", "advice"), [(0.01, ""), (0.1, "try that of rank 0 alone")])
def test_auto_doesnt_take_a_small_batch_for_a_fast_machine(slow, advice):
    """Rank 1's steps are the shorter ones if it is as fast as rank 0."""
    with unequal((3.0, 1.0), seconds=(0.01, slow)) as run:
        train(run, epochs=1)
    (line,) = [line for line in run.told.splitlines() if "auto chose" in line]
    assert ("One machine" in line) == bool(advice)
    assert advice in line


def test_a_rank_whose_loop_ends_first_leaves_one_model():
    for stop in (6, 7, 13):  # around the meetings
        with unequal("auto") as run:
            model, optimizer = wrapped(run, optimizer=torch.optim.Adam, lr=1e-4)
            first = model.module.layers[0].weight.detach().clone()
            with tw.ddp_hook(model, method="localsgd", every=4, deadline=60):
                for step, (_, x, y) in enumerate(loader_of(Rows(640))):
                    if (step, dist.get_rank()) == (stop, 1):
                        break
                    mean_loss(model(x), y).backward()
                    optimizer.step()
        one_model(model)
        # Weights that don't add up to 1 would scale the model.
        assert (model.module.layers[0].weight - first).abs().max() < 0.01


# What assumes equal batches.


def gather_targets(output, y):
    everybodys = [torch.empty_like(y) for _ in range(2)]
    dist.all_gather(everybodys, y)
    return mean_loss(output, y - torch.cat(everybodys).mean(0))


def sum_statistics(output, y):
    dist.all_reduce(centre := y.sum(0))
    return mean_loss(output, y - centre / (2 * len(y)))


def pass_on(output, y):
    other, theirs = 1 - dist.get_rank(), torch.empty_like(y)
    operations = [dist.P2POp(dist.isend, y, other), dist.P2POp(dist.irecv, theirs, other)]
    for request in dist.batch_isend_irecv(operations):
        request.wait()
    return mean_loss(output, y - theirs.mean(0))


def in_batch_negatives(output, y):
    return nn.functional.cross_entropy(output @ output.flip(1).T, torch.arange(len(y)))


def normalized_advantages(output, y):
    return (output[:, 0] * (y[:, 0] - y[:, 0].mean()) / y[:, 0].std()).mean()


def hidden_loss(output, y):
    return checkpoint(mean_loss, output, y, use_reentrant=False)


def gather_objects(output, y):
    dist.all_gather_object([None, None], y)
    return mean_loss(output, y)


class FromGlobalGenerator(Repeating):
    def __iter__(self):
        return iter(torch.randperm(len(self.indices))[self.rank :: 2].tolist())


class AskingForItsRank(Repeating):
    def __iter__(self):
        return iter(self.indices[dist.get_rank() :: 2])


class Pairs:
    sampler = None

    def __iter__(self):
        pairs = zip(loader_of(Rows(640)), loader_of(Rows(640)), strict=True)
        return ((index, x + other[1], y) for (index, x, y), other in pairs)


def own_seed():
    data = Rows(640)
    return DataLoader(data, 16, sampler=DistributedSampler(data, seed=dist.get_rank()))


OBSTACLES = {
    "a gather": (lambda: {"loss_of": gather_targets}, "all_gather at test_unequal_batches.py"),
    "statistics": (lambda: {"loss_of": sum_statistics}, "more than single numbers inside a step"),
    "a neighbour": (lambda: {"loss_of": pass_on}, "batch_isend_irecv at"),
    "negatives": (lambda: {"loss_of": in_batch_negatives}, "the loss couples the samples"),
    "advantages": (lambda: {"loss_of": normalized_advantages}, "the loss couples the samples"),
    "a hidden loss": (lambda: {"loss_of": hidden_loss}, "the loss can't be checked"),
    "objects": (lambda: {"loss_of": gather_objects}, "all_gather_object at"),
    "after a step": (
        lambda: {"after_step": lambda _, __, x: dist.all_reduce(x.sum(0))},
        "more than single numbers between two steps",
    ),
    "own data": (lambda: {"loader": loader_of(Rows(640, dist.get_rank()))}, "different data"),
    "own order": (lambda: {"loader": own_seed()}, "don't divide one order"),
    "no sampler": (lambda: {"loader": DataLoader(Rows(320), 16)}, "by a rank that it holds"),
    "global generator": (
        lambda: {"loader": DataLoader(Rows(640), 16, sampler=FromGlobalGenerator(640))},
        "draws from a global random generator",
    ),
    "unused rank": (
        lambda: {"loader": DataLoader(Rows(640), 16, sampler=AskingForItsRank(640))},
        "by a rank that it holds",
    ),
    "two loaders": (lambda: {"loader": Pairs()}, "several loaders"),
}


@pytest.mark.parametrize("name", OBSTACLES)
def test_a_script_that_shows_an_obstacle_keeps_equal_batches_and_one_line_names_it(name):
    arguments, cause = OBSTACLES[name]
    with unequal() as run:
        sizes = train(run, **arguments())
    assert set(sizes) == {(16, 16)}
    (line,) = [line for line in run.told.splitlines() if "ranks' batches" in line]
    assert "stay equal, although rank 1 needs 3.0 times as long" in line
    assert cause in line
    division = run.batches._balancer.division
    assert division.mode is Mode.EQUAL
    assert line.endswith(f"because {division.batch_obstacle.reason}")


@pytest.mark.parametrize(("slow", "sizes"), [(0.01, ()), (0.03, (24, 8))])
def test_the_division_has_the_sizes_or_else_the_obstacle_that_no_line_names(slow, sizes):
    with unequal(seconds=(0.01, slow)) as run:
        train(run, epochs=1)
    division = run.batches._balancer.division
    assert division.sizes == sizes
    assert division.mode is (Mode.UNEQUAL_BATCHES if sizes else Mode.EQUAL)
    assert sizes or division.batch_obstacle.cause is Cause.NO_GAIN


@pytest.mark.parametrize(("name", "reason"), [("statistics", ""), ("own order", "one order")])
def test_only_a_proven_obstacle_rules_out_taking_over_a_lost_ranks_samples(name, reason):
    answers = []

    def ask(*_):
        answers.append(run.batches.why_no_takeover())

    with unequal() as run:
        train(run, epochs=1, after_step=ask, **OBSTACLES[name][0]())
    assert "stay equal" in run.told
    assert reason in answers[-1] if reason else answers[-1] == ""


def test_weights_that_the_loader_gives_for_each_sample_are_no_obstacle():
    rows = Rows(640)
    rows.y = rows.y[:, 0].abs()
    with unequal() as run:
        sizes = train(run, loader=loader_of(rows), loss_of=lambda x, y: (x[:, 0] ** 2 * y).mean())
    assert sizes[-1] == (24, 8)


def test_single_numbers_and_what_follows_an_epoch_are_no_obstacle():
    def log(step, _, x):
        dist.all_reduce(x.mean())
        dist.all_gather_object([None, None], {"loss": 1.0, "step": step})
        dist.barrier()
        if step % 20 == 0:
            dist.all_reduce(torch.ones(2))
            dist.all_gather([torch.zeros(3), torch.zeros(3)], torch.ones(3))

    with unequal() as run:
        sizes = train(run, "auto", 3, after_step=log)
    assert sizes[-1] == (24, 8)


def test_syncbatchnorm_and_ddps_buffers_are_no_obstacle(monkeypatch):
    """torch's own function gathers the statistics. Its kernels exist only for GPUs."""
    from torch.nn.modules._functions import SyncBatchNorm

    class Synchronized(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("mean", torch.zeros(6))

        def forward(self, x):
            settings = None, None, None, None, 1e-5, 0.1, dist.group.WORLD, 2
            return x + SyncBatchNorm.apply(x.detach(), *settings)

    monkeypatch.setattr(torch, "batch_norm_stats", lambda x, _: (x.mean(0), x.std(0)))
    monkeypatch.setattr(torch, "batch_norm_gather_stats_with_counts", lambda x, *_: (x[0], x[0]))
    monkeypatch.setattr(torch, "batch_norm_elemt", lambda x, *_: 0 * x)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with unequal("auto") as run:
        assert train(run, "ssgd", layers=[Synchronized()])[-1] == (24, 8)


def test_statistics_that_come_later_make_the_batches_equal_again():
    def log(step, _, x):
        if step == 30:
            dist.all_reduce(x.sum(0))

    with unequal() as run:
        sizes = train(run, epochs=3, after_step=log)
    assert (sizes[29], sizes[-1]) == ((24, 8), (16, 16))
    assert "between two steps. With --parts equal they are equal from the start" in run.told


def test_a_loss_that_couples_samples_from_a_later_epoch_on_makes_the_batches_equal_again():
    losses = itertools.chain([mean_loss] * 40, itertools.repeat(in_batch_negatives))
    with unequal() as run:
        sizes = train(run, epochs=4, loss_of=lambda *args: next(losses)(*args))
    assert (sizes[39], sizes[-1]) == ((24, 8), (16, 16))
    assert "because the loss couples the samples of a batch" in run.told


@pytest.mark.parametrize(("parts", "size"), [(None, 16), ("auto", 16), ((3.0, 1.0), 24)])
def test_a_coupled_loss_inside_the_model_is_found_behind_ddps_own_nodes(parts, size):
    class WithLoss(Net):
        def forward(self, x, y):
            return {"loss": (super().forward(x) - y).square().mean().sqrt()}

    with unequal(parts) as run:
        model = nn.parallel.DistributedDataParallel(WithLoss(run), find_unused_parameters=True)
        optimizer, scaler = torch.optim.SGD(model.parameters(), 0.05), torch.GradScaler("cpu")
        with tw.ddp_hook(model, method="auto", deadline=60):
            for _, x, y in loader_of(Rows(640)):
                scaler.scale(model(x, y)["loss"]).backward()
                scaler.step(optimizer)
                scaler.update()
    assert gathered(len(x))[0] == size
    assert run.told.count("the loss couples the samples of a batch") == 1


def test_a_late_gather_of_unequal_tensors_names_the_cause_and_the_flag():
    def gather(step, _, x):
        if step == 40:
            dist.all_gather([torch.empty_like(x), torch.empty_like(x)], x)

    with unequal() as run, pytest.raises(InputError) as raised:
        train(run, after_step=gather)
    assert "all_gather at test_unequal_batches.py" in str(raised.value)
    assert "has [144, 48]" in str(raised.value)
    assert "start it with --parts equal" in str(raised.value)
    assert not run.launcher.allows


def test_a_script_that_has_read_the_samplers_length_keeps_equal_batches():
    loader = loader_of(Rows(640))
    with unequal() as run:
        assert len(loader.sampler) == 320
        sizes = train(run, loader=loader)
    assert set(sizes) == {(16, 16)}
    (line,) = [line for line in run.told.splitlines() if "sampler's length" in line]
    assert "stay equal" in line
    assert "test_unequal_batches.py:" in line


def test_a_library_may_read_the_samplers_length_to_build_its_loader():
    loader = loader_of(Rows(640))
    as_ultralytics = compile("samples = len(sampler)", "/env/site-packages/lib/build.py", "exec")
    with unequal() as run:
        exec(as_ultralytics, {"sampler": loader.sampler, "__name__": "lib.build"})
        sizes = train(run, loader=loader)
    assert sizes[-1] == (24, 8)


def test_reading_the_samplers_length_after_the_trial_gets_a_warning_and_equal_batches():
    loader = loader_of(Rows(640))
    with unequal() as run:
        sizes = train(
            run, "auto", 3, loader, after_step=lambda step, *_: step == 30 and len(loader.sampler)
        )
    assert (sizes[29], sizes[-1]) == ((24, 8), (16, 16))
    assert "reads the sampler's length after unequal batches" in run.told


def test_asking_whether_there_is_a_sampler_or_for_its_batches_is_no_obstacle():
    loader = loader_of(Rows(640))

    def ask(*_):
        loader.sampler and loader.sampler.set_epoch(0)
        assert len(loader.sampler) % 16 == 0  # as Ultralytics does
        return [not loader.sampler, 1 if loader.sampler else 0, loader.sampler or None]

    with unequal() as run:
        sizes = train(run, loader=loader, after_step=ask)
    assert sizes[-1] == (24, 8)
    assert "sampler's length" not in run.told


class Skipping:
    sampler = None

    def __init__(self):
        self.loader = loader_of(Rows(640))

    def __iter__(self):
        return (batch for batch in self.loader if len(batch[1]) == 16)


class Stopping(Skipping):
    def __iter__(self):
        return itertools.takewhile(lambda batch: len(batch[1]) == 16, self.loader)


class Cutting(Skipping):
    def __iter__(self):
        return ([part[:20] for part in batch] for batch in self.loader)


class Padding(Skipping):
    def __iter__(self):
        for _, x, y in self.loader:
            yield (None, x.repeat(2, 1), y.repeat(2, 1)) if len(x) == 8 else (None, x, y)


def set_rate_by_samples(step, optimizer, x):
    optimizer.param_groups[0]["lr"] *= 1 - len(x) / 10_000


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("skips", "skips a batch"),
        ("stops", "skips a batch"),
        ("stops in the last epoch", "skips a batch"),
        ("cuts", "gives its model 20 of a batch's 24 samples"),
        ("pads", "gives it the usual one"),
        ("rate", "by its rank's own samples"),
    ],
)
def test_what_only_the_trial_shows_asks_for_a_restart(name, cause):
    arguments = {
        "skips": {"loader": Skipping()},
        "stops": {"loader": Stopping()},
        "stops in the last epoch": {"loader": Stopping(), "epochs": 1},
        "cuts": {"loader": Cutting()},
        "pads": {"loader": Padding()},
        "rate": {"after_step": set_rate_by_samples},
    }
    with unequal() as run, pytest.raises((RestartError, tw.errors.ThinwireError), match=cause):
        train(run, **arguments[name])


def test_a_layer_that_still_gets_the_old_size_asks_for_a_restart():
    class Reshaping(nn.Module):
        def forward(self, x):
            return x.view(16, -1)

    def loss_of(output, y):
        return mean_loss(output.flatten(), y.flatten())

    with unequal() as run, pytest.raises((RestartError, tw.errors.ThinwireError)) as raised:
        train(run, layers=[Reshaping(), nn.Tanh()], loss_of=loss_of)
    assert "Tanh gets a tensor of shape (16, 9) for a batch of 24" in str(raised.value)
