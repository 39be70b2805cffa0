"""With more than two ranks too, a GPU makes a round's bytes and reads them."""

import os
import warnings
from unittest import mock

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire._base.scattered import Scattered
from thinwire.compress import changes
from thinwire.loop.core._running import running
from thinwire.methods.continuous import _coded_changes, _gap, _steering
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device

WIDTH, STEPS, IDLE_STEPS = 200, 10, 30
CASES = {
    "thin": (_steering.RoundForm(1.0, 3), torch.float32),
    "dense": (_steering.RoundForm(), torch.float32),
    "half precision": (_steering.RoundForm(1.0, 3), torch.bfloat16),
}


def moves(rank):
    """What each step adds to the weights."""
    generator = torch.Generator().manual_seed(rank)
    return 1 + torch.rand(WIDTH, WIDTH, generator=generator)


def trained(rank, form, dtype):
    net = nn.ParameterList(torch.zeros(WIDTH, WIDTH, dtype=dtype) for _ in range(2)).cuda()
    optimizer = torch.optim.SGD(net.parameters(), 1.0)
    gradient = -moves(rank).to("cuda", dtype)
    places = set()

    def add_changes(theta, *args):
        places.add((theta.device.type, torch.cuda.current_stream() == torch.cuda.default_stream()))
        return changes.add_changes(theta, *args)

    with (
        mock.patch.object(_steering, "choose_form", return_value=form),
        mock.patch.object(_gap, "_LIMIT", float("inf")),
        mock.patch.object(_coded_changes, "add_changes", add_changes),
    ):
        tw.distribute(net, optimizer, method="continuous", pace="equal", progress=False)
        for step in range(STEPS + IDLE_STEPS):
            if step == STEPS // 2:
                net[1].requires_grad_(False)
                frozen = net[1].detach().clone()
            if step == STEPS:  # the rounds catch up
                optimizer.param_groups[0]["lr"] = 0.0
            optimizer.zero_grad()
            sum((weights * gradient).sum() for weights in net).backward()
            optimizer.step()
        stays = net[1].equal(frozen)
        num_sums = len(running[0].worker.under_way["stream"]._rounds._rests.vectors)
        in_steps = set(places)  # the last mean is found on the host
        tw.finish()
    weights = torch.stack([*net]).detach().float().cpu()
    return {"weights": weights, "places": in_steps, "sums": num_sums, "frozen stays": stays}


def host(rank, size):
    warnings.simplefilter("ignore")
    os.environ["LOCAL_RANK"] = "0"  # all share the one GPU
    outcomes = {name: trained(rank, *case) for name, case in CASES.items()}
    return outcomes | {"differences": differences_from_the_cpu() if rank == 0 else None}


def differences_from_the_cpu():
    found = []
    for height, num_parts in (0, 1), (3, 1), (191, 1), (15, 3):
        outcomes, terms = [], None
        for device in "cuda", "cpu":
            x, theta, grad = torch.randn(3, 70_001, generator=torch.Generator().manual_seed(0))
            x, theta, grad = x.to(device), theta.to(device), grad.to(device)
            earlier = changes.code_difference(x, theta, [], 7)
            own = changes.code_difference(x, theta, [earlier], height, num_parts)
            bits, scale_B = (torch.as_tensor(values).cpu().numpy() for values in own[:2])
            terms = terms or [own._replace(bits=bits, scale_B=scale_B)]
            product = changes.add_changes(theta, terms * 2, x, terms[0], Scattered.of(grad))
            outcomes.append([torch.as_tensor(y).cpu() for y in (scale_B, theta, x, product)])
        (scale_B, theta, x, product), on_cpu = outcomes
        is_close = scale_B.allclose(on_cpu[0]) and x.allclose(on_cpu[2], atol=1e-5)
        if not (theta.equal(on_cpu[1]) and is_close and product.allclose(on_cpu[3], atol=0.01)):
            found.append((height, num_parts))
    return found


@pytest.fixture(scope="module")
def ranks():
    env_of = [{"THINWIRE_HOST_ID": name, "THINWIRE_HOSTS": "1"} for name in "aabc"]
    outcomes = run_processes(host, 4, env_of=env_of, deadline=180)
    assert all(isinstance(outcome, dict) for outcome in outcomes), outcomes
    return outcomes


@pytest.mark.parametrize("name", CASES)
def test_all_ranks_end_with_the_mean_of_their_steps(ranks, name):
    weights = [rank[name]["weights"] for rank in ranks]
    assert all(x.equal(weights[0]) for x in weights)
    expected = STEPS * sum(map(moves, range(4))) / 4
    assert (weights[0][0] - expected).norm() < 0.03 * expected.norm()
    # The last round brings what a frozen layer has left unsent, in 4 bits.
    assert (weights[0][1] - expected / 2).norm() < 0.25 * expected.norm() / 2


@pytest.mark.parametrize("name", CASES)
def test_the_gpu_adds_up_its_parts_beside_the_scripts_stream(ranks, name):
    assert [rank[name]["sums"] for rank in ranks] == [2, 0, 1, 1]
    beside = {("cuda", True), ("cuda", False)}
    assert [rank[name]["places"] for rank in ranks] == [beside, {("cuda", True)}, beside, beside]


@pytest.mark.parametrize("name", CASES)
def test_a_frozen_layer_stays_as_it_is(ranks, name):
    assert all(rank[name]["frozen stays"] for rank in ranks)


def test_a_gpu_gives_the_common_model_the_bits_that_a_cpu_does(ranks):
    assert ranks[0]["differences"] == []
