"""Plain loops under share and CUDA end with the weights of `python`."""

import pytest

pytestmark = pytest.mark.device

LOOP = """
net = track(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)).cuda())
optimizer = torch.optim.SGD(net.parameters(), 0.1)
for x in torch.randn(12, 6, 8).cuda():
    optimizer.zero_grad()
    (net(x) - x[:, :1]).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.parametrize("local", [False, True], ids=["sockets", "shared memory"])
def test_split_batches(gpu_share, local):
    gpu_share(LOOP, local=local).is_pythons()
