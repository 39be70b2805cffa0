"""What is advised where `distribute` was given something that a framework has prepared."""

from __future__ import annotations

import sys

import torch
from torch import nn

from thinwire.loop.base._wrappers import _LOADED, advice


def pair() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(2, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def test_a_plain_model_and_optimizer_need_no_advice():
    assert advice(*pair()) is None


def test_a_model_inside_distributed_data_parallel_is_for_the_hook(monkeypatch):
    for name in _LOADED:  # by another test
        monkeypatch.delitem(sys.modules, name, raising=False)

    class DistributedDataParallel(nn.Module):
        pass

    _, optimizer = pair()
    assert "tw.ddp_hook(model" in (advice(DistributedDataParallel(), optimizer) or "")
