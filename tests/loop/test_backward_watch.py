"""The gap's measurement gets a loss and a gradient that belong together, whatever a script does."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from thinwire._base.flat import Flat
from thinwire.loop.core._backward import BackwardWatch
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))


def plain(model, optimizer):
    model(X).square().mean().backward()


def accumulated(model, optimizer):
    for part in X.split(2):
        (model(part).square().mean() / 4).backward()


def clipped(model, optimizer):
    plain(model, optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)


def scaled_by_hand(model, optimizer):
    plain(model, optimizer)
    for param in model.parameters():
        param.grad = param.grad / 50


def with_a_scaler(model, optimizer):
    scaler = torch.GradScaler("cpu")
    scaler.scale(model(X).square().mean()).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1e-3)


def with_weights(model, optimizer):
    model(X).square().backward(torch.full((8, 3), 1 / 24))


def checkpointed(model, optimizer):
    checkpoint(model, X.clone().requires_grad_(), use_reentrant=True).square().mean().backward()


def beside_another_model(model, optimizer):
    (1000 + nn.Linear(4, 1)(X).sum()).backward()
    plain(model, optimizer)


def returned(model, optimizer):
    params = list(model.parameters())
    grads = torch.autograd.grad(model(X).square().mean(), params)
    for param, grad in zip(params, grads, strict=True):
        param.grad = grad


def returned_in_parts_and_scaled(model, optimizer):
    params = list(model.parameters())
    parts = [torch.autograd.grad(model(x).square().mean(), inputs=params) for x in X.split(4)]
    for param, *grads in zip(params, *parts, strict=True):
        param.grad = sum(grads) / 70


def returned_after_an_attack(model, optimizer):
    x = X.clone().requires_grad_()
    torch.autograd.grad(1000 + model(x).sum(), x)
    returned(model, optimizer)


def after_an_inner_step(model, optimizer):
    torch.autograd.grad(1000 + model(X).sum(), list(model.parameters()), create_graph=True)
    plain(model, optimizer)


@pytest.fixture
def watched():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))
    watch = BackwardWatch(Flat(model))
    stop = observer.backward.listen(Listener.METHOD, watch.on_backward)
    stop_returned = observer.gradient.listen(Listener.METHOD, watch.on_gradient)
    yield model, torch.optim.SGD(model.parameters(), 0.25), watch
    stop()
    stop_returned()


@pytest.mark.parametrize(
    "habit",
    [
        plain,
        accumulated,
        clipped,
        scaled_by_hand,
        with_a_scaler,
        with_weights,
        checkpointed,
        beside_another_model,
        returned,
        returned_in_parts_and_scaled,
        returned_after_an_attack,
        after_an_inner_step,
    ],
)
def test_the_gradient_over_the_loss_is_that_of_a_plain_step(watched, habit):
    model, optimizer, watch = watched
    loss = model(X).square().mean()
    (expected,) = torch.autograd.grad(loss, model[0].weight)
    watch.take(optimizer)
    habit(model, optimizer)
    assert not watch.misses_loss
    backward = watch.take(optimizer)
    found = model[0].weight.grad * backward.shrinkage / backward.loss
    torch.testing.assert_close(found, expected / loss.detach())
    assert backward.rate == 0.25
    assert math.isnan(watch.take(optimizer).loss)


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_scaling_that_torch_doesnt_count_shows_in_a_large_gradient_of_any_layout(layout, dtype):
    model = nn.Conv2d(32, 50, 3).to(dtype=dtype, memory_format=layout)
    flat = Flat(model, keep_layout=True)
    flat.set_loose(True)
    watch = BackwardWatch(flat)
    watch.on_backward(torch.autograd.backward, model(torch.ones(1, 32, 3, 3, dtype=dtype)).sum())
    assert model.weight.grad.is_contiguous(memory_format=layout)
    for param in model.parameters():
        param.grad.data.div_(4)
    assert watch.take(torch.optim.SGD(model.parameters())).shrinkage == 4
