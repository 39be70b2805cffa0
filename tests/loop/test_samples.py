"""How many samples a training is said to have seen."""

from types import SimpleNamespace

import pytest
import torch

from thinwire.loop.record._journal import Journal


class Reentrant(torch.nn.Module):
    """As a LightningModule under DDP, whose outer call is its `training_step`."""

    def forward(self, batch, *inner):
        assert batch is not None
        return [self(torch.ones(rows)) for rows in inner]


def test_a_pass_inside_another_counts_only_if_the_outer_has_no_tensor():
    counted, model = [], Reentrant()
    Journal(SimpleNamespace(served=None), 1, 1, SimpleNamespace(count=counted.append)).count(model)
    model(torch.ones(8), 8, 8)
    with pytest.raises(AssertionError):
        model(None, torch.ones(5))
    model(["texts"], 3)
    assert counted == [8, 5, 0, 3]
