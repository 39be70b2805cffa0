"""A tensor that a script has taken from a parameter stays that parameter, under every method."""

from __future__ import annotations

import copy
import warnings

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered, network, said, step, vector
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.methods.table import METHODS

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]

TAKEN = {
    "state dict": lambda net: list(net.state_dict().values()),
    "detach": lambda net: [param.detach() for param in net.parameters()],
    "data": lambda net: [param.data for param in net.parameters()],
    "view": lambda net: [param.detach().view(-1) for param in net.parameters()],
    "numpy": lambda net: [param.detach().numpy() for param in net.parameters()],
}

NOT_IN_A_SCRIPT = ("alone", "backup", "gradcode")


class Script:
    def __init__(self, net, method, path="hook", **settings):
        warnings.simplefilter("ignore")  # of settings that suit no training of a few steps
        self.net, self.steps = net, 0
        self.optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
        if path == "hook":
            self.model = DistributedDataParallel(net)
            self.hook = tw.ddp_hook(self.model, method=method, deadline=60, **settings)
        else:
            self.model, _ = tw.distribute(net, self.optimizer, method=method, **settings)

    def train(self, steps):
        for _ in range(steps):
            step(self.model, self.optimizer, tw.rank(), self.steps)
            self.steps += 1
        return self


def values(tensors):
    return torch.cat([torch.as_tensor(x).flatten() for x in tensors]).tolist()


@pytest.mark.parametrize("method", [name for name in METHODS if name not in NOT_IN_A_SCRIPT])
def test_tensors_from_before_the_training_and_from_a_shown_mean_follow_the_weights(method):
    net = network()
    first = vector(net)
    kept = [[net[0].weight.detach(), *[None] * 3]]  # so the others lie in the flat vector
    script = Script(net, method).train(3)
    with script.hook.shared():
        kept.append(TAKEN["state dict"](net))
        shown = vector(net)
        assert gathered(shown) == [shown] * 2
        assert vector(net) == shown  # after a round trip, in which tasks have gone on
    for steps in (0, 1, 4):
        script.train(steps)
        assert torch.equal(kept[0][0], net[0].weight)
        assert values(kept[1]) == vector(net)
    tw.finish()
    assert torch.equal(kept[0][0], net[0].weight)
    assert values(kept[1]) == vector(net) != first


@pytest.mark.parametrize("path", ["hook", "own loop"])
@pytest.mark.parametrize("way", TAKEN)
def test_taking_tensors_changes_no_bit_of_the_training(way, path):
    def trained(take):
        net = network()
        kept = [take(net)]
        script = Script(net, "localsgd", path, every=4).train(2)
        dist.barrier()
        kept.append(take(net))
        script.train(5)
        assert all(values(tensors) == vector(net) for tensors in kept if tensors)
        tw.finish()
        return vector(net)

    assert trained(TAKEN[way]) == trained(lambda net: None)


def test_a_write_through_a_kept_tensor_reaches_the_training():
    net = network()
    bias = net[2].bias.detach()
    script = Script(net, "localsgd", every=2).train(1)
    bias.fill_(100.0)
    script.train(1)
    tw.finish()
    assert 50 < net[2].bias.item() < 100


def test_a_kept_tensor_outlasts_unfreezing_and_a_second_stage():
    net = network()
    net[0].requires_grad_(False)
    script = Script(net, "localsgd", "own loop", every=2).train(2)
    kept = TAKEN["detach"](net)
    net[0].requires_grad_(True)
    script.train(2)
    assert values(kept) == vector(net)
    tw.finish()
    Script(net, "ssgd", "own loop").train(2)
    tw.finish()
    assert values(kept) == vector(net)


def test_an_average_that_is_put_in_by_its_address_gets_its_own_values_back():
    net = network()
    script = Script(net, "localsgd", every=4).train(2)
    own = vector(net)
    average = [param.detach() + tw.rank() for param in net.parameters()]
    before = values(average)
    backup = [param.data for param in net.parameters()]
    for param, x in zip(net.parameters(), average, strict=True):
        param.data = x
    with script.hook.shared():
        assert gathered(vector(net)) == [vector(net)] * 2
        for param, x in zip(net.parameters(), backup, strict=True):
            param.data = x
    assert (values(average), vector(net)) == (before, own)
    tw.finish()


def test_a_method_that_runs_while_the_mean_is_shown_has_the_ranks_own_weights():
    net = network()
    script = Script(net, "localsgd", every=4).train(2)
    own, (loop,) = vector(net), script.hook.loops
    seen = []

    def program(w):
        seen.append(w.params.tolist())
        w.params.add_(1.0)
        loop.method.worker(w)

    with script.hook.shared():
        shown = vector(net)
        assert script.hook.part()["state"][0]["params"].tolist() == own != shown
        loop.runner._program = program
        loop.runner.restart(copy.copy(loop.runner.method_state()))
        assert vector(net) == shown
    assert seen == [own]
    assert vector(net) == pytest.approx([x + 1 for x in own])
    with said():
        tw.finish()
