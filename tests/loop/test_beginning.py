"""Only weights that differ travel at the start, and all that are trained are exchanged."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import time
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.loop.base import _equalize
from thinwire.loop.base._control import disconnect
from thinwire.loop.core import _loop
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow]


def network(width=100):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(width, 100).requires_grad_(False), nn.Linear(100, 2))


def marks(model):
    return [fingerprint(x) for x in model.state_dict().values()]


def disconnect_together(folder, comm, error):
    """The first rank's error could overtake what another still needs to find its own. It would
    overtake a barrier on the same connections too, so this one is made of files."""
    (folder / str(comm.rank)).touch()
    while len(list(folder.iterdir())) < comm.size:
        time.sleep(0.01)
    disconnect(comm, error)


def started(rank, size, folder):
    _equalize.PIECE, found = 16_000, []
    os.environ["THINWIRE_VERBOSE"] = "1"  # so short a transfer has no line otherwise
    for differs in (False, rank == 2):
        model, said = network(), io.StringIO()
        model[0].weight.data = (model[0].weight.data + differs).T.contiguous().T
        version = model[0].bias._version
        with contextlib.redirect_stderr(said):
            tw.distribute(model, torch.optim.SGD(model[1].parameters()))
        stats = tw.stats()
        tw.finish()
        assert (marks(model), model[0].bias._version) == (marks(network()), version)
        assert stats.predicted == stats.sent
        found.append((stats.sent // 10_000, "sent 40 kB of 40 kB" in said.getvalue()))
    model = network(100 + rank // 2)
    _loop.disconnect = functools.partial(disconnect_together, folder)
    with pytest.raises(InputError, match=r"'0.weight' is .*\(100, 101\) on rank 2"):
        tw.distribute(model, torch.optim.SGD(model[1].parameters()))
    return found


@pytest.mark.support("Frameworks", "a frozen base: sent only to ranks that have another", "works")
def test_a_tensor_goes_only_to_the_rank_that_lacks_it_and_is_counted(tmp_path):
    quiet = 0, False
    found = run_processes(started, 3, tmp_path)
    assert found == [[quiet, (4, True)], [quiet] * 2, [quiet] * 2]


def kept_from_ddp(rank, size):
    dist.init_process_group("gloo")
    model = network()
    model[0].bias.data += rank
    ddp = DistributedDataParallel(tw.keep_frozen(model))
    before = marks(model) == marks(network())
    with tw.ddp_hook(ddp, method="ssgd"):
        return before, marks(model) == marks(network())


def test_the_hook_compares_the_frozen_weights_that_ddp_has_left_alone():
    assert run_processes(kept_from_ddp, 2) == [(True, True), (False, True)]


def two_optimizers(rank, size):
    found = []
    for given, stepped in (2, 2), (1, 2), (1, 1):
        model = network().requires_grad_()
        optimizers = [torch.optim.AdamW(layer.parameters(), fused=True) for layer in model]
        torch.manual_seed(rank)
        with (
            warnings.catch_warnings(record=True, action="always") as told,
            tw.distribute(model, optimizers[:given]),
        ):
            for x in torch.randn(3, 4, 100):
                model.zero_grad()
                model(x).square().sum().backward()
                nn.utils.clip_grad_norm_(model[:stepped].parameters(), 0.1)
                for each in optimizers[:stepped]:
                    each.step()
        assert tw.stats().steps == 3
        found.append((marks(model), any("(1.weight, 1.bias)" in str(w.message) for w in told)))
    return found


def test_several_optimizers_end_with_one_model_and_one_left_out_is_named():
    first, second = run_processes(two_optimizers, 2)
    assert [a == b for a, b in zip(first, second, strict=True)] == [True, False, True]
    assert [warned for _, warned in first] == [False, True, False]
