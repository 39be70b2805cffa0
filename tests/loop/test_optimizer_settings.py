"""The settings of an optimizer that ranks compare, and give to each other."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from thinwire.loop.base._settings import settings_of
from thinwire.loop.runtime.control import packed, unpacked


@pytest.mark.parametrize("number", [np.float64, np.float32, np.array, torch.tensor])
def test_settings_from_a_schedule_in_an_array_reach_the_other_ranks(number):
    optimizer = torch.optim.AdamW([torch.nn.Parameter(torch.ones(1))])
    optimizer.param_groups[0] |= {"lr": number(0.25), "betas": (number(0.5), 0.75)}

    (group,) = unpacked(packed(settings_of(optimizer)))

    assert (group["lr"], group["betas"]) == (0.25, [0.5, 0.75])
