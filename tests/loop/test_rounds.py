"""Methods with a global model in a user's loop, beside their update rules in plain torch."""

from __future__ import annotations

import warnings

import pytest
import torch
from scipy.fft import dctn, idctn
from torch import nn

import thinwire as tw
from thinwire.loop.core._refuse import warn_of_lora
from thinwire.methods import build_method

GRADIENTS = torch.randn(12, 4, 8, generator=torch.Generator().manual_seed(0))
START, LR = torch.ones(4, 8), 0.1
OUTER = ["diloco", "streaming", "sparseloco", "slowmo"]


def trained(method, **settings):
    """Its weights are loaded after distribute(), as scripts that fine-tune do it."""
    model = nn.Linear(8, 4, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with tw.distribute(model, optimizer, method=method, **settings):
        model.load_state_dict({"weight": START})
        for gradient in GRADIENTS:
            optimizer.zero_grad()
            (model.weight * gradient).sum().backward()
            optimizer.step()
    return model.weight.detach()


def top(x, k):
    return x * (x.abs() >= x.abs().flatten().topk(k).values[-1])


def test_diloco_takes_torchs_nesterov_steps_and_only_averages_a_short_last_round():
    theta = nn.Parameter(START.clone())
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)
    for gradients in GRADIENTS[:10].split(5):
        theta.grad = LR * gradients.sum(0)
        outer.step()
    wanted = theta.detach() - LR * GRADIENTS[10:].sum(0)
    torch.testing.assert_close(trained("diloco", every=5), wanted)


def test_streaming_mixes_each_fragment_in_after_its_delay():
    x, theta, u, due = START.clone(), START.clone(), torch.zeros(4, 8), {}
    for step in range(1, 15):
        if step <= 12:
            x -= LR * GRADIENTS[step - 1]
        if step in due:
            part, delta = due[step]
            u[part] = 0.9 * u[part] + delta
            theta[part] -= 0.7 * (delta + 0.9 * u[part])
            x[part] = 0.25 * x[part] + 0.75 * theta[part]
        if step % 3 == 0:
            part = slice(0, 2) if step % 6 else slice(2, 4)
            due[step + 2] = part, theta[part] - x[part]
    found = trained("streaming", every=6, fragments=2, delay=2, mixing=0.25)
    torch.testing.assert_close(found, x)


def test_streaming_can_keep_the_steps_of_its_delay():
    """With an outer step that changes nothing, one worker then trains as it would by itself."""
    plain = {"every": 6, "fragments": 2, "delay": 2, "outer_lr": 1.0, "outer_momentum": 0.0}
    wanted = START - LR * GRADIENTS.sum(0)
    torch.testing.assert_close(trained("streaming", merge="keep", **plain), wanted)
    assert not torch.allclose(trained("streaming", **plain), wanted, atol=0.01)


def test_sparseloco_keeps_what_it_does_not_send():
    theta, error = START.clone(), torch.zeros(4, 8)
    for gradients in GRADIENTS.split(3):
        error = 0.95 * error + LR * gradients.sum(0)
        theta, error = theta - 0.8 * top(error, 8), error - top(error, 8)
    found = trained("sparseloco", every=3, density=1 / 4, bits=32, outer_lr=0.8)
    torch.testing.assert_close(found, theta)


def test_demo_steps_by_the_sign_of_its_strongest_frequencies():
    x, momentum = START.clone(), torch.zeros(4, 8)
    for gradient in GRADIENTS:
        momentum = 0.9 * momentum + LR * gradient
        sent = top(torch.from_numpy(dctn(momentum.numpy(), norm="ortho")), 8)
        fast = torch.from_numpy(idctn(sent.numpy(), norm="ortho"))
        x, momentum = x - LR * fast.sign(), momentum - fast
    torch.testing.assert_close(trained("demo", density=1 / 4, decay=0.9), x)


@pytest.mark.parametrize("method", OUTER)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_layer_that_is_unfrozen_later_keeps_its_weights(method, dtype):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).to(dtype)
    before = model[0].requires_grad_(False).weight.clone()
    optimizer = torch.optim.SGD(
        [{"params": m.parameters(), "lr": i / 9} for i, m in enumerate(model)]
    )
    with tw.distribute(model, optimizer, method=method, every=4):
        for step in range(12):
            model[0].requires_grad_(step >= 6)
            optimizer.zero_grad()
            model(torch.ones(4, dtype=dtype)).sum().backward()
            optimizer.step()
    torch.testing.assert_close(model[0].weight, before, atol=0.01, rtol=0)


def test_averaging_both_factors_of_lora_is_said():
    model = nn.ModuleDict({"lora_A": nn.Linear(4, 2), "lora_B": nn.Linear(2, 4)})
    with pytest.warns(UserWarning, match="not the average of their products"):
        warn_of_lora(build_method("diloco", {}), model)
    with warnings.catch_warnings(action="error"):
        warn_of_lora(build_method("ssgd", {}), model)
        model["lora_A"].requires_grad_(False)
        warn_of_lora(build_method("diloco", {}), model)
