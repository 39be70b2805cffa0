"""The papers' rules in a script: FedAvg weighs by data, and SAPS needs the rates of the links."""

from __future__ import annotations

import warnings

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.errors import InputError
from thinwire.methods import build_method
from thinwire.methods.harm import Cautions
from thinwire.testing.processes import run_processes


def one_round(method, loader, **arguments):
    """One step moves rank 0's weight to 0 and rank 1's to 1, so the mean is rank 1's share."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with tw.distribute(model, optimizer, method=method, every=1, **arguments):
        for _ in loader:
            model(torch.tensor([-1.0 * tw.rank()])).backward()
            optimizer.step()
            break
    return model.weight.item()


def shares(rank, size):
    own = range((900, 100)[rank])
    return [
        [
            one_round(method, DataLoader(own, 10)),
            one_round(method, own, samples=len(own)),
            one_round(method, tw.shard(DataLoader(range(101), 10))),
            one_round(method, own),
        ]
        for method in ("fedavg", "astw")
    ]


@pytest.mark.slow
@pytest.mark.distributed
def test_ranks_weigh_by_their_own_data_where_the_sizes_are_known():
    assert run_processes(shares, 2) == [[pytest.approx([0.1, 0.1, 0.5, 0.5])] * 2] * 2


def test_samples_without_effect_are_refused():
    with pytest.raises(InputError, match="no effect with LocalSGD"):
        one_round("localsgd", [], samples=5)


@pytest.mark.parametrize(
    ("settings", "size", "warns"),
    [({}, 5, True), ({}, 4, False), ({"measure": 20}, 5, False), ({"peers": "random"}, 5, False)],
)
def test_saps_says_when_it_pairs_at_random(settings, size, warns):
    with warnings.catch_warnings(record=True, action="always") as said:
        Cautions(build_method("saps", settings), 0, size).unknown_links()
    assert ["at random" in str(each.message) for each in said] == [True] * warns
