"""The check for a loss that couples samples, on a GPU."""

import pytest
import torch
from torch import nn

from thinwire.loop.batches._coupling import COUPLED, loss_obstacle
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device


def check(rank, size):
    net = nn.Sequential(nn.Linear(6, 6), nn.Dropout(0.1)).cuda()
    with torch.autocast("cuda", torch.float16):
        errors = net(torch.randn(8, 6).cuda()).float().square()
    losses = errors.mean(), errors.mean().sqrt()
    state = torch.cuda.get_rng_state()
    verdicts = [loss_obstacle([2.0**16 * loss], 8) for loss in losses]
    return verdicts, torch.equal(torch.cuda.get_rng_state(), state)


def test_a_scaled_loss_in_float16_is_checked_without_a_draw_from_the_gpus_generator():
    assert run_processes(check, 1, deadline=120) == [([None, COUPLED], True)]
