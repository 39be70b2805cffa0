"""A script on two hosts, of which one has two ranks."""

import pytest
import torch

import thinwire as tw
from thinwire._base.flat import digest
from thinwire.methods import SSGD, DiLoCo, LocalSGD, StreamingDiLoCo, TopK
from thinwire.testing.processes import run_processes
from thinwire.wire._address import interface_addresses, is_loopback

ADDRESSES = [a for a in interface_addresses().values() if not is_loopback(a) and "%" not in a]
PREDICTED = (
    SSGD(),
    SSGD(compress="bf16"),
    TopK(density=0.1, packing="plain"),
    LocalSGD(every=2, up="int8"),
)


def train(rank, size, methods):
    found = {}
    for method in methods:
        torch.manual_seed(rank)
        model = torch.nn.Linear(200, 200)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with tw.distribute(model, optimizer, method=method):
            for _ in range(4):
                optimizer.zero_grad()
                model(torch.randn(4, 200)).square().mean().backward()
                optimizer.step()
            stats = tw.stats()
        found[method] = digest(model.weight.detach().flatten()), stats.sent, stats.predicted
    return found


def on(host):
    return {"THINWIRE_HOST_ID": host, "THINWIRE_INTERFACE": ADDRESSES[0]}


def unpredicted(ranks, method):
    return [sent - predicted for _, sent, predicted in (found[method] for found in ranks)]


@pytest.mark.distributed
@pytest.mark.skipif(not ADDRESSES, reason="needs a network interface")
def test_ranks_end_alike_and_predict_what_they_send():
    methods = *PREDICTED, DiLoCo(every=2, site_every=1), StreamingDiLoCo(every=4)
    ranks = run_processes(train, 3, methods, env_of=[on(host) for host in "aba"])
    for method in ranks[0]:
        assert len({found[method][0] for found in ranks}) == 1, method
    for method in PREDICTED:  # a loop's own checks send about 1 kB, which no method predicts
        assert all(0 <= n < 5000 for n in unpredicted(ranks, method)), method
