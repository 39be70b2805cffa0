"""A DDP script whose ranks have other classes goes back from local steps to one model."""

import pytest

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

SCRIPT = """
import dataclasses, torch, torch.distributed as dist
from torch import nn
from thinwire.loop.auto import _chooser
from thinwire.loop.interface import running
def on_a_slow_link(situation, *args, advise=_chooser.advise):
    return advise(dataclasses.replace(situation, exchange=100.0), *args)
_chooser.advise = on_a_slow_link
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
centres = torch.randn(8, 64) / 3
net = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 8))
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.parameters(), 0.002, betas=(0.9, 0.95))
torch.manual_seed(1 + rank)
def loss_of(module, labels):
    x = centres[labels] + torch.randn(len(labels), 64)
    return nn.functional.cross_entropy(module(x), labels)
methods = []
for step in range(200):
    optimizer.zero_grad()
    loss_of(model, torch.randint(4, (32,)) + 4 * rank).backward()
    optimizer.step()
    methods.append(running[0].method)
assert methods[20].scale_beta2, methods[20]
assert optimizer.param_groups[0]["betas"] == (0.9, 0.95)
assert methods[-1].exact, methods[-1]
weights = [None, None]
dist.all_gather_object(weights, [x.detach() for x in net.parameters()])
assert all(map(torch.equal, *weights))
assert loss_of(net, torch.randint(8, (2000,))) < 0.5
dist.destroy_process_group()
"""


def test_the_ranks_end_with_one_model_that_knows_all_classes(pc):
    first, joiner = pc("first", torch=True), pc("joiner", torch=True)
    first.write({"train.py": SCRIPT})
    joiner.join(first.host("train.py"))
    first.ends_with(0, "the ranks' data differ")
    joiner.ends_with(0)
