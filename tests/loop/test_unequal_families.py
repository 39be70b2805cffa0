"""The habits of popular programs get shares, with DDP's samples and DDP's steps.

Each script runs beside plain DDP's loaders of all ranks. The speeds are given, and not measured.
"""

import contextlib
import copy
import itertools
import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler
from unequal_ranks import Rows, unequal, wrapped

import thinwire as tw
from thinwire.collectives._backend.estimates import repeating_for_lost
from thinwire.testing.processes import run_processes
from thinwire.wire._lost import Decider, allow_lost_hosts

pytestmark = pytest.mark.distributed
on_hosts = pytest.mark.usefixtures("on_hosts")

BATCH, STEPS, RATE = 16, 21, 0.05
DATA = Rows(2 * BATCH * STEPS - 12)


class Endless:
    """As in YOLO's programs."""

    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class EndlessWithLength(Endless):
    def __len__(self):
        return len(self.sampler)


def one_loader(sampler, epochs):
    loader = DataLoader(DATA, BATCH, sampler=sampler)
    for epoch in epochs:
        sampler.set_epoch(epoch)
        yield from loader


def loader_for_each_epoch(sampler, epochs):
    for epoch in epochs:
        sampler = copy.copy(sampler)
        sampler.set_epoch(epoch)
        yield from DataLoader(DATA, batch_sampler=BatchSampler(sampler, BATCH, False))


def endless(sampler, epochs, kind=Endless, **loading):
    batches = kind(BatchSampler(sampler, BATCH, False))
    iterator = iter(DataLoader(DATA, batch_sampler=batches, **loading))
    for epoch in epochs:
        sampler.set_epoch(epoch)
        yield from itertools.islice(iterator, STEPS)


def endless_with_length(sampler, epochs):
    return endless(sampler, epochs, EndlessWithLength)


def endless_with_worker(sampler, epochs):
    """The worker begins each epoch before the script has called `set_epoch`."""
    return endless(sampler, epochs, num_workers=1, multiprocessing_context="fork")


def mean_loss(net, x, y):
    return (net(x) - y).square().mean()


def log_stacked(losses):
    """As DETR does, before the backward pass."""
    with torch.no_grad():
        dist.all_reduce(torch.stack([losses[name] for name in sorted(losses)]))


def plain_step(nets, x, y, finish):
    finish(0, mean_loss(nets[0], x, y))


def stacking_step(nets, x, y, finish):
    error = nets[0](x) - y
    losses = {"square": error.square().mean(), "absolute": error.abs().mean()}
    if isinstance(nets[0], torch.nn.parallel.DistributedDataParallel):
        log_stacked(losses)
    finish(0, losses["square"] + 0.1 * losses["absolute"])


def gan_step(nets, x, y, finish):
    """As in BasicSR. The generator's loss is a mean, and the critic's a sum."""
    generator, critic = nets
    critic.requires_grad_(False)
    fake = generator(x)
    finish(0, (fake - y).square().mean() + 0.1 * (critic(fake) - 1).square().mean())
    critic.requires_grad_(True)
    scores = critic(torch.cat([y, fake.detach()]))
    finish(1, ((scores[: len(y)] - 1).square() + scores[len(y) :].square()).sum() / 96)


HABITS = {
    "a loader for each epoch": (loader_for_each_epoch, plain_step),
    "endless": (endless, plain_step),
    "endless with a length": (endless_with_length, plain_step),
    "endless with a worker": (endless_with_worker, plain_step),
    "stacked losses": (one_loader, stacking_step),
    "a GAN": (one_loader, gan_step),
}


def ddps_batches(read, epochs):
    by_rank = [read(DistributedSampler(DATA, 2, rank), epochs) for rank in range(2)]
    return [[indices.tolist() for indices, _, _ in batch] for batch in zip(*by_rank, strict=True)]


def ddps_step(step, models, batches):
    """Each model's weight after DDP's step. No model's gradient follows another's update."""
    nets = [copy.deepcopy(model.module.layers) for model in models]
    weights = [net[0].weight.detach().clone() for net in nets]

    def finish(index, loss):
        weights[index] -= RATE * torch.autograd.grad(loss, nets[index][0].weight)[0] / 2

    for indices in batches:
        step(nets, *DATA[indices][1:], finish)
    return weights


def train(habit, parts=None, method="auto", epochs=range(3), done=0, before_step=lambda _: None):
    """Skips the first `done` batches, as a resumed script does. Returns, for each further step,
    this rank's indices, all ranks' under DDP, and the weights' distance from DDP's."""
    read, step = HABITS[habit]
    under_ddp = ddps_batches(read, epochs)
    steps = []
    with contextlib.ExitStack() as ending, unequal(parts) as run, contextlib.ExitStack() as hooks:
        models, optimizers = zip(
            *(wrapped(run) for _ in range(1 + (step is gan_step))), strict=True
        )
        for model in models:
            hooks.enter_context(tw.ddp_hook(model, method=method, deadline=60))

        def finish(index, loss):
            optimizers[index].zero_grad()
            loss.backward()
            optimizers[index].step()

        batches = enumerate(read(DistributedSampler(DATA), epochs))
        for number, (indices, x, y) in itertools.islice(batches, done, None):
            before_step(number)
            with pytest.MonkeyPatch.context() as unseen:  # it is no part of the script
                unseen.setattr(run.batches.trial.work, "on_backward", lambda: None)
                expected = ddps_step(step, models, under_ddp[number])
            step(models, x, y, finish)
            weights = [model.module.layers[0].weight for model in models]
            error = max((a - b).abs().max().item() for a, b in zip(weights, expected, strict=True))
            ddps = sorted(itertools.chain(*under_ddp[number]))
            steps.append(SimpleNamespace(own=indices.tolist(), ddps=ddps, error=error))
        ending.enter_context(repeating_for_lost())  # `unequal` gathers the ranks' words
    return steps


@on_hosts
@pytest.mark.parametrize(
    ("parts", "method", "resumed"),
    [(None, "auto", False), (None, "auto", True), ((3.0, 1.0), "ssgd", False)],
    ids=["by default", "resumed", "fixed, on buckets"],
)
@pytest.mark.parametrize("habit", HABITS)
def test_the_faster_rank_gets_more_of_ddps_samples_and_the_steps_are_ddps(
    habit, parts, method, resumed
):
    steps = train(habit, parts, method, range(4, 7) if resumed else range(3), done=5 * resumed)
    by_step = list(zip(*gathered(steps), strict=True))
    for fast, slow in by_step:
        assert sorted(fast.own + slow.own) == fast.ddps
    assert {(len(fast.own), len(slow.own)) for fast, slow in by_step[16:]} == {(24, 8), (16, 4)}
    assert max(step.error for step in steps[-STEPS:]) < 1e-12


def host(rank, size, habit):
    allow_lost_hosts(Decider(lambda: True, lambda *_: None))
    dist.init_process_group("gloo")
    steps = train(habit, before_step=lambda number: (rank, number) == (1, 36) and os._exit(9))
    return [(sorted(step.own) == step.ddps, step.error) for step in steps]


def of_survivor(habit):
    env = {"THINWIRE_BACKEND": "thinwire", "THINWIRE_HOSTS": "1"}
    env_of = [{"THINWIRE_HOST_ID": letter} for letter in "ab"]
    return run_processes(host, 2, habit, env=env, env_of=env_of, deadline=120)[0]


@pytest.mark.slow
def test_a_survivor_gets_no_guess_for_a_stack_of_numbers_that_may_be_sums_or_means():
    assert "all_reduce needs the lost rank's values" in str(of_survivor("stacked losses"))


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["a loader for each epoch", "endless", "a GAN"])
def test_the_survivor_of_a_lost_joiner_takes_ddps_samples_and_steps(habit):
    steps = of_survivor(habit)
    assert isinstance(steps, list), steps
    assert all(has_all_samples and error < 1e-12 for has_all_samples, error in steps[38:]), steps


@on_hosts
def test_a_gans_local_steps_are_averaged_by_each_models_own_weights():
    """Under SGD, the critic's summed loss has scaled its update already."""
    own = [0.0, 0.0]
    with unequal((3.0, 1.0)) as run, contextlib.ExitStack() as hooks:
        models, optimizers = zip(wrapped(run), wrapped(run), strict=True)
        weights = [model.module.layers[0].weight for model in models]
        for index, model in enumerate(models):
            optimizers[index].register_step_post_hook(
                lambda *_, index=index: own.__setitem__(index, weights[index][0, 0].item())
            )
            hooks.enter_context(tw.ddp_hook(model, method="localsgd", every=4, deadline=60))

        def finish(index, loss):
            optimizers[index].zero_grad()
            loss.backward()
            optimizers[index].step()

        for _, x, y in itertools.islice(one_loader(DistributedSampler(DATA), range(2)), 40):
            gan_step(models, x, y, finish)
        averaged = [weight[0, 0].item() for weight in weights]
    fast, slow = gathered(own)
    expected = [0.75 * fast[0] + 0.25 * slow[0], 0.5 * fast[1] + 0.5 * slow[1]]
    assert fast[0] != slow[0]
    assert fast[1] != slow[1]
    assert averaged == pytest.approx(expected, abs=1e-12)


@on_hosts
@pytest.mark.parametrize("is_coupled", [False, True])
def test_a_gan_is_told_the_cost_of_equal_steps_only_if_its_batches_stay_equal(is_coupled):
    """Other work delays the shares, so `auto` chooses its method before they come."""
    with unequal() as run, contextlib.ExitStack() as hooks:
        models, optimizers = zip(wrapped(run), wrapped(run), strict=True)
        for model in models:
            hooks.enter_context(tw.ddp_hook(model, method="auto", deadline=60))
        generator, critic = models
        batches = one_loader(DistributedSampler(DATA), range(1))
        for step, (_, x, y) in enumerate(itertools.islice(batches, 20)):
            run.fixed[0] = 1.0 if step in (3, 4) else 0.0
            fake = generator(x)
            critic(fake.detach()).square().mean().backward()
            optimizers[1].step()
            errors = fake @ y.T if is_coupled else fake - y
            errors.square().mean().backward()
            optimizers[0].step()
            for optimizer in optimizers:
                optimizer.zero_grad()
    assert gathered(len(x)) == ([16, 16] if is_coupled else [24, 8])
    assert ("by speed would be 2.0 times as fast" in run.told) == is_coupled


@on_hosts
def test_other_work_during_the_first_timed_steps_does_not_cost_the_shares():
    with unequal() as run:
        model, optimizer = wrapped(run)
        sizes = []
        with tw.ddp_hook(model, method="auto", deadline=60):
            for step, (_, x, y) in enumerate(one_loader(DistributedSampler(DATA), range(2))):
                run.fixed[0] = 1.0 if step in (3, 4) else 0.0
                optimizer.zero_grad()
                mean_loss(model, x, y).backward()
                optimizer.step()
                sizes.append(len(x))
    assert gathered(sizes[-2]) == [24, 8]


# What only looks like these habits.


def sizes_with(batches, step=plain_step):
    with unequal() as run:
        model, optimizer = wrapped(run)
        seen = []
        with tw.ddp_hook(model, method="auto", deadline=60):
            for indices, x, y in batches():
                step([model], x, y, lambda _, loss: loss.backward())
                optimizer.step()
                optimizer.zero_grad()
                seen.append(indices.tolist())
    return seen, run.told


class Stored:
    """As MMEngine's InfiniteSampler, whose copy would take the sampler's own indices."""

    def __init__(self):
        self.rank = dist.get_rank()
        self.indices = (index for index in range(self.rank, len(DATA), 2))

    def __iter__(self):
        yield from self.indices


@on_hosts
def test_a_sampler_that_reads_a_stored_generator_loses_no_sample():
    seen, told = sizes_with(lambda: DataLoader(DATA, BATCH, sampler=Stored()))
    assert list(itertools.chain(*seen)) == list(Stored())
    assert "batches stay equal" in told


@on_hosts
def test_endless_samplers_with_orders_of_their_own_keep_equal_batches():
    seen, told = sizes_with(lambda: endless(DistributedSampler(DATA, seed=dist.get_rank()), [0]))
    assert max(map(len, seen)) == BATCH
    assert "don't divide one order" in told


@on_hosts
def test_another_loader_over_the_trainings_data_is_not_divided():
    def batches():
        yield from DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA))
        evaluated.extend(DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA)))

    evaluated = []
    seen, _ = sizes_with(batches)
    assert gathered((len(seen[-2]), len(evaluated[0][0]))) == [(24, BATCH), (8, BATCH)]


@on_hosts
def test_statistics_that_are_summed_by_the_same_line_as_the_losses_keep_the_batches_equal():
    def step(nets, x, y, finish):
        losses = [mean_loss(nets[0], x, y), y.abs().mean()]
        for vector in (torch.stack(losses).detach(), y.sum(0)):
            dist.all_reduce(vector)
        finish(0, losses[0])

    seen, told = sizes_with(lambda: one_loader(DistributedSampler(DATA), [0]), step)
    assert max(map(len, seen)) == BATCH
    assert "more than single numbers" in told


@on_hosts
def test_the_generators_state_that_accelerate_sends_inside_a_step_does_not_cost_the_shares():
    """Its loader does that when a new pass begins between two accumulated batches."""
    random = pytest.importorskip("accelerate.utils.random")
    state = SimpleNamespace(distributed_type=random.DistributedType.MULTI_CPU)

    def step(nets, x, y, finish):
        loss = mean_loss(nets[0], x, y)
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(random, "AcceleratorState", lambda: state)
            random.synchronize_rng_states(["generator"], torch.Generator())
        finish(0, loss)

    seen, _ = sizes_with(lambda: one_loader(DistributedSampler(DATA), [0]), step)
    assert gathered(len(seen[-2])) == [24, 8]
