"""Fine-tunes that unfreeze or add parameters in the middle of the training."""

from __future__ import annotations

import warnings

import pytest
import torch
from class_defaults import pinned
from fixed_measurements import auto_measures
from torch import nn

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.core._refuse import check
from thinwire.loop.core._running import running_loop
from thinwire.testing.processes import run_processes

STEPS, AT = 8, 4
WAYS = ("requires_grad", "add_param_group", "a longer group", "a new layer")
EXACT = ("ssgd", "ddp", "wfbp", "bytescheduler")
LOSSY = ("localsgd", "diloco", "streaming", "gtopk", "lags", "saps")
AUTO = {"auto, fast link": (0.0,), "auto, slow link": (99.0,), "auto, uneven": (2.0, (1.0, 9.0))}
"""What `auto` measures."""


def begin(way):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6).requires_grad_(False), nn.Tanh(), nn.Linear(6, 2))
    stepped = model if way == "requires_grad" else model[2]
    return model, torch.optim.SGD(stepped.parameters(), lr=0.1, momentum=0.5)


def unfreeze(model, optimizer, way, rank):
    if way == "a new layer":
        torch.manual_seed(rank)
        model.append(nn.Linear(2, 2))
        optimizer.add_param_group({"params": model[3].parameters()})
        return
    model[0].requires_grad_(True)
    if way == "add_param_group":
        optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.05})
    elif way == "a longer group":
        optimizer.param_groups[0]["params"] += model[0].parameters()


def step(model, optimizer, number, ranks):
    optimizer.zero_grad()
    draws = [torch.Generator().manual_seed(10 * number + rank) for rank in ranks]
    x = torch.cat([torch.randn(3, 4, generator=draw) for draw in draws])
    (model(x) - x[:, :2]).square().mean().backward()
    optimizer.step()


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()


def train(way, method, **settings):
    model, optimizer = begin(way)
    done = False
    with tw.distribute(model, optimizer, method=method, **pinned(method, settings)):
        for steps in tw.rounds(STEPS):
            if not done and tw.stats().steps >= AT:
                done = True
                unfreeze(model, optimizer, way, tw.rank())
            for number in steps:
                step(model, optimizer, number, [tw.rank()])
    return weights(model)


def everything(rank, size):
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    found = {(way, method): train(way, method) for way in WAYS for method in EXACT}
    for method in LOSSY:
        small = {"every": 4} if method in ("localsgd", "diloco", "streaming") else {}
        found[method] = train("add_param_group", method, **small)
    for name, measured in AUTO.items():
        with auto_measures(*measured):
            found[name] = train("add_param_group", "auto")
    found["by speed"] = train("add_param_group", "localsgd", every=4, pace="speed")
    return found


@pytest.fixture(scope="module")
def found():
    results = run_processes(everything, 2, deadline=120)
    assert all(isinstance(each, dict) for each in results), results
    return results


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.support("The model", "`add_param_group` or a new layer during training", "works")
@pytest.mark.parametrize("way", WAYS)
def test_exact_methods_train_further_parameters_as_one_process_does(found, way):
    model, optimizer = begin(way)
    for number in range(STEPS):
        if number == AT:
            unfreeze(model, optimizer, way, 0)
        step(model, optimizer, number, [0, 1])
    for method in EXACT:
        assert found[0][way, method] == found[1][way, method]
        assert found[0][way, method] == pytest.approx(weights(model), abs=1e-6), method


@pytest.mark.slow
@pytest.mark.distributed
def test_other_methods_train_an_added_group_and_end_with_one_model(found):
    frozen = weights(begin("")[0][0])
    for method in (*LOSSY, *AUTO, "by speed"):
        assert found[0][method] == found[1][method]
        moved = [a != b for a, b in zip(found[0][method], frozen, strict=False)]
        if method in ("auto, slow link", "auto, uneven"):  # 4 bits round the smallest changes away
            assert sum(moved) > len(moved) / 2, method
        elif method not in ("gtopk", "lags", "streaming"):  # these drop or round small entries
            assert all(moved), method


@pytest.mark.parametrize("inside_ddp", [False, True])
def test_a_method_with_a_server_refuses_in_the_words_of_the_script(inside_ddp):
    model, optimizer = begin("add_param_group")
    with tw.distribute(model, optimizer, method="asgd"):
        running_loop("the test").inside_ddp = inside_ddp
        unfreeze(model, optimizer, "add_param_group", 0)
        with pytest.raises(InputError, match="Use a method without a server") as raised:
            step(model, optimizer, 0, [0])
    assert ("distribute()" in str(raised.value)) != inside_ddp


def test_a_sharded_model_is_told_to_leave_sharding_out():
    model, optimizer = begin("")
    model.__class__ = type("FSDPSequential", (type("FSDPModule", (), {}), nn.Sequential), {})
    for call in (tw.distribute, check):
        with pytest.raises(InputError, match=r"sharded by FSDP.*Leave out fully_shard"):
            call(model, optimizer)
