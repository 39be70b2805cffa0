"""A private name that torch lacks costs the way that needs it, and never the training."""

import pytest
import torch
from share_lab import Lab
from torch.utils.checkpoint import checkpoint

from thinwire._base import torch_internals as internals

LOOP = """
net = track(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4)))
optimizer = torch.optim.SGD(net.parameters(), 0.05)
for batches in torch.randn(12, CALLS, SAMPLES, 8):
    for x in batches:
        F.mse_loss(net(x), x[:, :4]).backward()
    optimizer.step()
    optimizer.zero_grad()
"""

ENGINE_WITHOUT_CALLBACKS = """
import types
from torch.autograd import Variable
run_backward = Variable._execution_engine.run_backward
Variable._execution_engine = types.SimpleNamespace(run_backward=run_backward)
"""

REMOVALS = {
    "_storage_Use_Count": "del torch._C._storage_Use_Count",
    "_unsafe_set_version_counter": "del torch._C._autograd._unsafe_set_version_counter",
    "queue_callback": ENGINE_WITHOUT_CALLBACKS,
    "_get_sequence_nr": "del torch.autograd._get_sequence_nr",
}


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("name", "calls", "samples"),
    [
        ("_storage_Use_Count", 1, 1),
        ("_unsafe_set_version_counter", 4, 1),
        ("queue_callback", 1, 16),
        ("_get_sequence_nr", 4, 16),
    ],
)
def test_without_a_way_the_first_host_trains_alone_and_says_why(
    lab, tmp_path, name, calls, samples
):
    sizes = f"CALLS, SAMPLES = {calls}, {samples}"
    result = lab.run(tmp_path, REMOVALS[name], sizes, LOOP, delay=samples == 1)
    result.is_pythons(part=0, says=f"{name}. A newer thinwire")


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("name", "alternates"), [("_storage_Use_Count", False), ("queue_callback", True)]
)
def test_the_other_way_still_serves(lab, tmp_path, name, alternates):
    result = lab.run(tmp_path, REMOVALS[name], "CALLS, SAMPLES = 4, 16", LOOP)
    result.is_pythons()
    assert ("take alternating batches" in result.output) == alternates


@pytest.mark.skipif(internals.BEFORE_2_7, reason="this torch doesn't tell which hooks are set")
def test_saving_on_the_cpu_is_no_checkpoint_but_hides_none():
    def is_transformed(_):
        with torch.autograd.graph.save_on_cpu():
            return internals.is_transformed()

    x = torch.zeros(1, requires_grad=True)
    assert not is_transformed(x)
    assert checkpoint(is_transformed, x, use_reentrant=False)


def test_a_checkpoint_is_noticed_also_without_the_private_name():
    seen = []

    def note(x):
        seen.append((internals.is_transformed(), internals._has_saving_hooks(False)))
        return x.exp()

    x = torch.zeros(1, requires_grad=True)
    note(checkpoint(note, x, use_reentrant=False)).backward()
    assert seen == [(True, True), (False, False), (True, True)]
    assert x.grad.item() == pytest.approx(torch.e)
