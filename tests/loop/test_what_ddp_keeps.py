"""A muted DDP keeps buffers equal as DDP does, and hints about speed don't cost the method."""

from __future__ import annotations

import contextlib
import warnings
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from framework_hosts import X, gathered, mean_after, network, one_model, said, step, vector
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.loop.core._timing import StepTimer
from thinwire.loop.shared._mean import AveragingService
from thinwire.methods import SSGD, Continuous
from thinwire.methods.continuous._gap import Gap
from thinwire.methods.continuous._stream import Stream

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]

FAST, SLOW = 0.001, 20.0
"""Seconds of an exchange; a step takes 1."""


@contextlib.contextmanager
def link(exchange):
    with (
        mock.patch("thinwire.loop.base._links.time_all_reduce", return_value=(0.0, exchange)),
        mock.patch.object(StepTimer, "elapsed", return_value=1.0),
        mock.patch.object(StepTimer, "median", return_value=1.0),
        mock.patch.object(StepTimer, "mean", return_value=1.0),
        said() as messages,
    ):
        yield messages


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05)


def train(model, optimizer, steps, meets=False):
    """Ranks that meet after each step get their messages within a few steps on any machine."""
    for number in range(steps):
        step(model, optimizer, tw.rank(), number % 40)
        if meets:
            running[0].control.share(None, "test")


# Buffers.


class Marking(nn.Module):
    """Each pass notes what it finds in its buffers, and leaves 1000 × rank + its number there."""

    MARKED = ("in_place", "by_data", "replaced", "integer", "late")

    def __init__(self):
        super().__init__()
        self.net = network()
        self.norm = nn.BatchNorm1d(4)
        for name in ("in_place", "by_data", "replaced", "counter", "on_rank_0", "ignored"):
            self.register_buffer(name, torch.zeros(()))
        self.register_buffer("integer", torch.zeros(2, 3, dtype=torch.int64).T)
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(self, ["ignored"])
        self.found = []

    def forward(self, x):
        self.found.append({name: x.max().item() for name, x in self.named_buffers()})
        mark = 1000 * tw.rank() + len(self.found)
        self.in_place.fill_(mark)
        self.by_data.data.fill_(mark)
        self.replaced = torch.tensor(float(mark))
        self.integer.fill_(mark)
        self.ignored.fill_(mark)
        self.counter += 1
        if len(self.found) > 20:
            self.register_buffer("late", torch.tensor(float(mark)))
        if len(self.found) == 3 and tw.rank() == 0:
            self.on_rank_0.fill_(7)
        return self.net(self.norm(x))


@pytest.mark.parametrize(
    "line", [{"method": "continuous"}, {"method": "localsgd", "every": 50}, {}], ids=str
)
def test_local_steps_begin_with_rank_0s_recent_buffers(line):
    ddp = DistributedDataParallel(net := Marking())
    optimizer = sgd(ddp)
    with link(3.0), tw.ddp_hook(ddp, **line) as hook:
        train(ddp, optimizer, 48, meets=True)
        assert not hook.method.exact
    for number, found in list(enumerate(net.found))[40:]:
        assert all(number - 3 <= found[name] <= number for name in net.MARKED), found
        assert (found["on_rank_0"], found["ignored"]) == (7, 1000 * tw.rank() + number)
    # An older copy would set back what all ranks change alike.
    assert [found["counter"] for found in net.found] == list(range(48))
    first, second = gathered(net.found[-1]["norm.running_mean"])
    assert first != second


def test_exact_steps_begin_with_rank_0s_present_buffers_also_in_loops_of_unequal_lengths():
    ddp = DistributedDataParallel(net := Marking())
    optimizer = sgd(ddp)
    with link(FAST), tw.ddp_hook(ddp) as hook:
        train(ddp, optimizer, 12 + 7 * tw.rank())
        assert hook.method == SSGD()
    assert [found["replaced"] for found in net.found[:12]] == list(range(12))
    assert [found["integer"] for found in net.found[:12]] == list(range(12))


@pytest.mark.parametrize("longer", [0, 1])
def test_a_rank_that_ends_early_under_a_server_keeps_no_other_waiting(longer):
    ddp = DistributedDataParallel(net := Marking())
    optimizer = sgd(ddp)
    with said(), tw.ddp_hook(ddp, method="asgd"):
        train(ddp, optimizer, 10, meets=True)
        train(ddp, optimizer, 30 * (tw.rank() == longer))
    assert net.found[-1]["in_place"] < 1000


def test_a_script_that_has_turned_the_broadcast_off_keeps_its_buffers():
    warnings.simplefilter("ignore", FutureWarning)
    ddp = DistributedDataParallel(net := Marking(), broadcast_buffers=False)
    optimizer = sgd(ddp)
    with tw.ddp_hook(ddp, method="continuous"):
        train(ddp, optimizer, 12, meets=True)
    assert net.found[-1]["in_place"] == 1000 * tw.rank() + 11


@pytest.mark.parametrize(
    ("changes", "kind"),
    [(range(200), SSGD), (range(20, 200), SSGD), ([0], Continuous), ([], Continuous)],
    ids=["always", "after a warm-up", "once", "never"],
)
def test_auto_keeps_exact_steps_if_the_changing_buffers_are_too_large(changes, kind):
    (net := network()).register_buffer("book", torch.zeros(100))
    ddp = DistributedDataParallel(net)
    optimizer = sgd(ddp)

    def change(*_):
        if running[0].steps in changes:
            net.book += 1 + tw.rank()

    net.register_forward_hook(change)
    with link(SLOW) as messages, tw.ddp_hook(ddp, pace="equal") as hook:
        train(ddp, optimizer, 90, meets=True)
        assert type(hook.method) is kind
        assert kind is Continuous or one_model(net)
    told = [text for text in gathered(messages())[0] if "400 B of buffers" in text]
    assert len(told) == (kind is SSGD)


# Hints about speed.


class Reentrant(nn.Sequential):
    """DDP bears a layer in two reentrant checkpoints only with a static graph."""

    def forward(self, x):
        x = x.clone().requires_grad_()
        return (
            sum(checkpoint(super(Reentrant, self).forward, x, use_reentrant=True) for _ in "ab") / 2
        )


def hinted(hint):
    if hint == "static graph":
        return DistributedDataParallel(Reentrant(*network()), static_graph=True)
    ddp = DistributedDataParallel(network())
    state, hook = {
        "fp16": (None, default_hooks.fp16_compress_hook),
        "wrapped PowerSGD": (
            powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=9),
            default_hooks.fp16_compress_wrapper(powerSGD_hook.powerSGD_hook),
        ),
    }[hint]
    ddp.register_comm_hook(state, hook)
    return ddp


@pytest.mark.parametrize("hint", ["static graph", "fp16", "wrapped PowerSGD"])
def test_a_hint_about_speed_gets_local_steps_and_holds_again_after_them(hint):
    ddp = hinted(hint)
    optimizer = sgd(ddp)
    with tw.ddp_hook(ddp, method="localsgd", every=4):
        train(ddp, optimizer, 6)
    assert vector(ddp) == pytest.approx(mean_after(6), abs=1e-6)
    plain = hinted(hint)
    plain.load_state_dict(ddp.state_dict())
    train(plain, sgd(plain), 3)
    train(ddp, optimizer, 3)
    assert one_model(ddp) == vector(plain)


def test_torchs_wrapper_around_a_scripts_own_hook_is_no_mere_hint():
    ddp = DistributedDataParallel(network())
    optimizer = sgd(ddp)
    own = default_hooks.fp16_compress_wrapper(lambda *args: default_hooks.allreduce_hook(*args))
    ddp.register_comm_hook(None, own)
    with link(SLOW) as messages, tw.ddp_hook(ddp):
        train(ddp, optimizer, 2)
    assert any("communication hook" in text for text in gathered(messages())[0])


@pytest.mark.parametrize(("values", "kind"), [(8, Continuous), (31, SSGD)])
def test_a_hook_on_the_step_exchanges_updates_only_if_it_sums_about_a_model(values, kind):
    ddp = DistributedDataParallel(network())
    optimizer = sgd(ddp)
    optimizer.register_step_pre_hook(lambda *_: dist.all_reduce(torch.ones(values)))
    with link(SLOW) as messages, tw.ddp_hook(ddp) as hook:
        train(ddp, optimizer, 12)
        assert type(hook.method) is kind
    lines = "\n".join(gathered(messages())[0])
    assert ("exchanges its updates" in lines) == (kind is SSGD)
    assert "loop ended" not in lines


def test_a_rank_whose_gradient_overflows_still_comes_to_the_hooks_sum():
    ddp = DistributedDataParallel(network())
    optimizer, scaler = sgd(ddp), torch.GradScaler("cpu")
    sums = []

    def add_up(*_):
        dist.all_reduce(counts := torch.tensor([float(number)]))
        sums.append(counts.item())

    optimizer.register_step_pre_hook(add_up)
    with said(), tw.ddp_hook(ddp, method="continuous"):
        for number in range(6):
            factor = torch.inf if (tw.rank(), number) in ((1, 0), (0, 3)) else 1.0
            optimizer.zero_grad()
            scaler.scale(factor * ddp(X[tw.rank(), number]).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
    assert sums == [0, 2, 4, 6, 8, 10]


# Gradients that come from no `backward`.


@pytest.mark.parametrize("source", ["autograd.grad", "torch.func"])
def test_a_step_shows_its_loss_to_the_gap_or_waits(source):
    net = network()
    optimizer = sgd(net)
    params = dict(net.named_parameters())

    def loss_of(params):
        return torch.func.functional_call(net, params, X[tw.rank(), 0]).square().mean()

    waits, losses = [], []
    with (
        said() as messages,
        mock.patch.object(Gap, "note_step", autospec=True) as noted,
        mock.patch.object(Stream, "_take_own_round", autospec=True) as own_round,
        tw.distribute(net, optimizer, method="continuous"),
    ):
        for _ in range(5):
            losses.append((loss := loss_of(params)).item())
            if source == "torch.func":
                grads = torch.func.grad(loss_of)(
                    {k: x.detach() for k, x in params.items()}
                ).values()
            else:
                grads = torch.autograd.grad(loss, list(params.values()))
            for param, grad in zip(params.values(), grads, strict=True):
                param.grad = grad
            optimizer.step()
            waits.append(own_round.call_count)
    told = any("sees no loss" in text for text in gathered(messages())[0])
    if source == "torch.func":
        assert (waits, told) == ([0, 1, 2, 3, 4], True)
    else:
        assert (waits, told) == ([0] * 5, False)
        assert [float(call.args[3].loss) for call in noted.call_args_list] == losses


# Writers that thinwire doesn't know, such as h5py.

ARRAYS = {
    "the weight": lambda x: x.detach().numpy(),
    "as an array": lambda x: np.asarray(x.data),
    "a copy": lambda x: x.detach().clone().numpy(),
    "transposed and cast": lambda x: x.detach().t().double().contiguous().numpy().T,
}


@pytest.mark.parametrize("way", ARRAYS)
@pytest.mark.parametrize("is_hooked", [True, False])
def test_weights_that_become_arrays_are_the_mean_and_the_training_goes_on_as_before(way, is_hooked):
    model = DistributedDataParallel(network()) if is_hooked else network()
    optimizer = sgd(model)
    line = {"method": "localsgd", "every": 4}
    tw.ddp_hook(model, **line) if is_hooked else tw.distribute(model, optimizer, **line)
    train(model, optimizer, 3)
    if tw.rank() == 0:
        with open("weights", "wb") as file:
            for param in model.parameters():
                ARRAYS[way](param).astype(np.float32).tofile(file)
    gathered(None)
    for number in range(3, 6):
        step(model, optimizer, tw.rank(), number)
    tw.finish()
    assert vector(model) == pytest.approx(mean_after(6), abs=1e-6)
    if tw.rank() == 0:
        assert np.fromfile("weights", np.float32).tolist() == pytest.approx(mean_after(3), abs=1e-6)


def test_a_moving_average_and_other_arrays_cause_no_exchange():
    ddp = DistributedDataParallel(network())
    optimizer = sgd(ddp)
    with (
        mock.patch.object(AveragingService, "request") as request,
        tw.ddp_hook(ddp, method="continuous"),
    ):
        average = [param.detach().clone() for param in ddp.parameters()]
        for number in range(12):
            step(ddp, optimizer, tw.rank(), number)
            for kept, param in zip(average, ddp.parameters(), strict=True):
                kept.lerp_(param.detach(), 0.1)
                kept.numpy()
    assert not request.called
