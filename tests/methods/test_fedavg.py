"""What `fedavg` and `astw` share: weights by data, batch-norm statistics and idle workers."""

from dataclasses import dataclass

import pytest
import torch
from simulated_accelerator import simulate_accelerator
from torch import nn

import thinwire as tw
from thinwire.cluster import load_cluster
from thinwire.methods import ASTW, FedAvg
from thinwire.tasks import AbstractClassification
from thinwire.testing.processes import run_processes
from thinwire.wire.virtual import World
from thinwire.worker import Optimizer, Plan, Replica, Worker
from thinwire.worker.parts import OwnSamples

Y = (torch.arange(1000) >= 900).long()


@dataclass(frozen=True, kw_only=True)
class TwoSites(AbstractClassification):
    """Each site has one class and one input, which batch norm turns into zero."""

    name = "two-sites"

    def train_data(self):
        return Y[:, None].float(), Y

    def test_data(self):
        return self.train_data()

    def model(self):
        return nn.Sequential(nn.BatchNorm1d(1, affine=False), nn.Linear(1, 2))


def train(method, steps):
    def program(comm):
        replica = Replica(TwoSites(), plan, comm, lambda *_: None)
        replica.model.register_forward_hook(lambda m, *_: passes.append(m.training))
        method.worker(Worker(comm, replica, OwnSamples(torch.arange(1000).split(900), 0)))
        return replica.model

    plan = Plan(shares=(4, 4), steps=steps, speeds=(1, 1), optimizer=Optimizer(lr=1))
    passes = []
    return World(load_cluster("office").select([0, 1])).run(program), sum(passes)


@pytest.mark.parametrize("method", [FedAvg(every=1), ASTW(every=1, deep=15)])
def test_a_tenth_of_the_data_weighs_a_tenth_in_parameters_and_statistics(method):
    for norm, linear in train(method, 60)[0]:
        assert linear.bias.softmax(0)[1].item() == pytest.approx(0.1, abs=1e-3)
        assert norm.running_mean.item() == pytest.approx(0.1, abs=1e-3)
        assert norm.num_batches_tracked == 60


@pytest.mark.parametrize("kind", [FedAvg, ASTW])
def test_only_the_chosen_compute_and_all_end_equal(kind):
    (a, b), passes = train(kind(every=2, fraction=0.5), 11)
    assert passes == 11
    torch.testing.assert_close(a.state_dict(), b.state_dict(), rtol=0, atol=0)


def own_loop(rank, size):
    device = simulate_accelerator().device if torch.__version__ >= "2.14" else "cpu"
    model = TwoSites().model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tw.distribute(model, optimizer, method="fedavg", every=2):
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.full((4, 1), float(rank)).to(device)).sum().backward()
            optimizer.step()
    return model[0].running_mean.item()


@pytest.mark.slow
@pytest.mark.distributed
def test_an_own_loop_on_an_accelerator_averages_its_statistics():
    assert run_processes(own_loop, 2) == pytest.approx([(1 - 0.9**3) / 2] * 2)
