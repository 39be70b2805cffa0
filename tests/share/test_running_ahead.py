"""A host that rarely waits for its GPU decides as one that always does. All time is virtual."""

from dataclasses import dataclass

import pytest
from share_lab import Lab
from simulated_card import needs_card

from thinwire.share._dealing.clock import Clock
from thinwire.share._dealing.timeline import EndedPass, Timeline
from thinwire.share._pool.scheduler import Scheduler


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
queued = [0.0] * 6
for step, x in enumerate(torch.randn(72, 32, 4).to(card.device), 1):
    card.work({encoding})
    (loss := (net(x) - x).square().mean()).backward()
    if step % {window} == 0:
        optimizer.step()
        optimizer.zero_grad()
    queued.append(card.queue.ends)
    card.queue.reach(queued.pop(0))  # a real GPU's queue has a limit too
loss.item()
"""


@needs_card
@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(("window", "encoding"), [(1, 0.0), (1, 0.2), (4, 0.0)])
def test_no_step_or_check_is_charged_for_the_backlog(lab, tmp_path, window, encoding):
    result = lab.run(tmp_path, LOOP.format(window=window, encoding=encoding), parts=None, rate=1e9)
    result.is_pythons(part=0.15)
    assert result.gain > 1.15
    assert "take longer" not in result.output
    assert result.figures["seconds_alone"] == pytest.approx(result.python["seconds"], rel=0.03)


@dataclass
class Reached:
    """A `Moment`, with its times on the host and on the GPU."""

    time: float
    on_gpu: float
    is_on_card = True
    is_reached = True

    def since(self, earlier):
        return self.time - earlier.time, self.on_gpu - earlier.on_gpu


def test_reading_every_second_loss_does_not_double_a_steps_time():
    clock = Clock()
    timeline = Timeline(clock, Scheduler(clock, False, {}))
    for step in range(12):
        clock.passes += 1
        start, end = (Reached(step // 2 * 2, on_gpu) for on_gpu in (step, step + 0.75))
        timeline.add(
            EndedPass(kind=0, work=1, start=start, end=end, is_divided=False, is_checked=False)
        )
        assert step == 0 or clock.estimate(0, 1) == 1


def test_a_doubt_waits_for_the_gpus_times_of_the_steps_alone():
    """All GPUs have become slower, so the shared steps lose only against the old timings."""
    scheduler = Scheduler(Clock(), False, {})
    for _ in range(3):
        scheduler.note_alone(0, 1, 1.0, True)
    for _ in range(6):
        scheduler.note_shared(0, 1, 1.5)
    assert scheduler.is_in_doubt
    for _ in range(4):
        scheduler.end_step()
    for _ in range(3):
        scheduler.note_alone(0, 1, 2.5, True)
    for _ in range(3):
        scheduler.note_shared(0, 1, 1.5)
    assert not scheduler.is_in_doubt
    assert not scheduler.is_slower
