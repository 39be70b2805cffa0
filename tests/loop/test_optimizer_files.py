"""A script may write its optimizer's state in parts, and without `torch.save`."""

from __future__ import annotations

import io
import json

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]


def trained_state():
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(64, 64))
    optimizer = torch.optim.AdamW(model.parameters())
    keys = set(optimizer.state_dict()["param_groups"][0])
    tw.ddp_hook(model, method="continuous", pace="equal", deadline=60)
    torch.manual_seed(tw.rank())
    for _ in range(6):
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
    return keys, optimizer.state_dict(), model


def test_the_groups_in_json_have_only_the_optimizers_own_keys():
    keys, state, _ = trained_state()
    json.dump(state["param_groups"], file := io.StringIO(), indent=4)
    texts = [file.getvalue(), json.dumps(state["param_groups"])]
    tw.finish()
    assert [set(json.loads(text)[0]) for text in texts] == [keys, keys]
    assert "thinwire" in state["param_groups"][0]  # for `torch.save`
