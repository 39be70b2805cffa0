"""cuDNN needs an RNN's weights in one block, also where thinwire lends the model copies."""

import pytest

pytestmark = pytest.mark.device

LOOP = """
net = track({layer}.cuda())
optimizer = torch.optim.SGD(net.parameters(), 0.02, momentum=0.5)
for step, x in enumerate(torch.randn(20, 3, 1, 8).cuda(), 1):
    (net(x)[0] - 1).square().mean().backward()
    if step % {window} == 0:
        optimizer.step()
        optimizer.zero_grad()
"""


def test_alternating_batches_keep_the_weights_in_one_block(gpu_share):
    result = gpu_share(LOOP.format(layer="nn.LSTM(8, 6, 2)", window=4))
    result.is_pythons(part=0.2)
    assert "contiguous" not in result.output


def test_predicted_weights_lie_in_one_block(gpu_share):
    result = gpu_share(LOOP.format(layer="nn.GRU(8, 6, bias=False)", window=1), delay=True)
    assert result.part() > 0.2
    assert result.error < 0.2
    assert "contiguous" not in result.output
