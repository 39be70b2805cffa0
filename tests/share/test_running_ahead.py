"""A host that rarely waits for its GPU decides as one that always does. All time is virtual."""

import pytest
from share_lab import Lab
from simulated_card import needs_card

pytestmark = [pytest.mark.slow, pytest.mark.distributed, needs_card]


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


LOOP = """
import types
from simulated_card import simulate_card
from thinwire.share import _time

card = simulate_card()
card.queue.clock = types.SimpleNamespace(
    now=_time.now, sleep_until=lambda moment: spend(max(0.0, moment - _time.now()))
)
os.pace = 0.2 / 32 * (1.5 if HOST == "bob" else 1)  # joiners would follow a global name
os.work = card.work

class Work(torch.autograd.Function):
    forward = staticmethod(lambda _, x: os.work(os.pace * len(x)) or x.clone())
    backward = staticmethod(lambda _, x: os.work(2 * os.pace * len(x)) or x)

class Net(nn.Linear):
    def forward(self, x):
        return Work.apply(super().forward(x))

net = track(Net(4, 4).to(card.device))
net.bias.requires_grad_(False)
optimizer = torch.optim.SGD(net.parameters(), 0.1)
for step, x in enumerate(torch.randn(72, 32, 4).to(card.device), 1):
    os.pace *= 2 if step == {slower_at} else 1
    card.work({encoding})
    (loss := (net(x) - x).square().mean()).backward()
    if step % {window} == 0:
        optimizer.step()
        optimizer.zero_grad()
    if step % {every} == 0:
        loss.item()
"""


def train(lab, folder, every, window=1, encoding=0.0, slower_at=None):
    script = LOOP.format(every=every, window=window, encoding=encoding, slower_at=slower_at)
    return lab.run(folder, script, parts=None, rate=1e9)


@pytest.mark.parametrize(
    ("every", "window", "encoding"), [(2, 1, 0.0), (12, 1, 0.0), (12, 1, 0.2), (12, 4, 0.0)]
)
def test_no_step_or_check_is_charged_for_the_backlog(lab, tmp_path, every, window, encoding):
    result = train(lab, tmp_path, every, window, encoding)
    result.is_pythons(part=0.15)
    assert result.gain > 1.2
    assert "take longer" not in result.output
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.03)


def test_a_doubt_waits_for_the_gpus_times_of_the_steps_alone(lab, tmp_path):
    """Both GPUs become slower, so the shared steps lose only against the old timings."""
    result = train(lab, tmp_path, every=12, slower_at=40)
    assert "take longer" not in result.output
    assert result.gain > 1.3
