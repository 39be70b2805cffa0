"""Machines whose speed drifts, in simulated time."""

import contextlib
import random

import pytest
from share_lab import Lab

from thinwire.share._dealing.clock import Clock
from thinwire.share._pool.scheduler import Scheduler, StepState

DRIFTING = """
import bisect, itertools, random
from thinwire.share import _time

def drift():
    '''Phases of 1 to 8 s at up to 1.5 times the usual time, of which every fifth is far slower.'''
    chance = random.Random({seeds}.get(HOST))
    ends = list(itertools.accumulate(chance.uniform(1, 8) for _ in range(200)))
    factors = [chance.uniform(1, 1.5) * (2.5 if i % 5 == 2 else 1) for i in range(200)]
    return lambda: factors[bisect.bisect(ends, _time.now())] if HOST in {seeds} else 1

os.slowness = drift()  # joiners would follow a global name

class Work(torch.autograd.Function):
    forward = staticmethod(lambda _, x: spend((0.02 + len(x) / 200) * os.slowness()) or x.clone())
    backward = staticmethod(lambda _, x: spend((0.04 + len(x) / 100) * os.slowness()) or x)

class Net(nn.Linear):
    def forward(self, x):
        return Work.apply(super().forward(x))

optimizer = torch.optim.SGD(track(net := Net(4, 4)).parameters(), 0.01)
for call, x in enumerate(torch.randn(240, 16, 4), 1):
    record(0.3 * os.slowness())  # what this call would take alone, at this moment
    net(x).square().mean().backward()
    if call % {window} == 0:
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.fixture(scope="module")
def lab():
    with contextlib.closing(Lab()) as lab:
        yield lab


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(
    ("seeds", "window"),
    [
        ({"first": 1}, 1),
        ({"bob": 2}, 1),
        ({"first": 3, "bob": 3}, 1),
        ({"first": 4, "bob": 5}, 1),
        ({"first": 6, "bob": 7}, 4),
    ],
    ids=["first host", "joiner", "both alike", "each its own", "alternating batches"],
)
def test_drift_neither_ends_the_sharing_nor_inflates_the_estimate(lab, tmp_path, seeds, window):
    result = lab.run(tmp_path, DRIFTING.format(seeds=seeds, window=window), parts=None, rate=1e8)
    alone = sum(result.shared["records"])
    assert result.error < 1e-4
    assert result.figures["step_states"]["shared"] > 0.75 * 240
    # A call's fixed time weighs more in a small part, so the pace of unequal hosts is a little off.
    assert result.figures["seconds_alone"] == pytest.approx(alone, rel=0.1)


def run(steps):
    """Each step is its seconds alone and shared. Returns the scheduler, and the time estimated."""
    clock = Clock()
    scheduler = Scheduler(clock, is_fixed=False, joiners={})
    total = 0.0
    for alone, shared in steps:
        rest = scheduler.rest_of()
        scheduler.note(rest.state if rest else StepState.SHARED)
        scheduler.end_step()
        if rest or clock.passes in (1, 2, 3, 9, 209):  # the start, and whole checks
            scheduler.note_alone("step", 1, alone, is_steady=True)
            total += alone
        else:
            scheduler.note_shared("step", 1, shared, pace=1.3 * alone)
            total += shared
    return scheduler, total + clock.saved


@pytest.mark.parametrize("start", [0, 3, 4, 10, 100])
def test_no_slow_moment_of_both_hosts_ends_the_sharing(start):
    for length in range(1, 30):
        alone = [3.0 if 0 <= step - start < length else 1.0 for step in range(300)]
        scheduler, estimate = run((x, 0.85 * x) for x in alone)
        assert not scheduler.is_slower, length
        assert estimate == pytest.approx(sum(alone), rel=0.03), length


@pytest.mark.parametrize("length", [10, 30, 90])
def test_a_joiners_slow_moment_keeps_the_run_alone_for_at_most_twice_its_length(length):
    scheduler, _ = run((1, 1.5 if 0 <= step - 100 < length else 0.6) for step in range(900))
    assert scheduler.counts[StepState.SLOWER] <= 2 * length


def test_a_loss_in_every_third_step_ends_the_sharing():
    assert run([(1, 0.9), (1, 0.9), (1, 3)] * 20)[0].is_slower


def test_noisy_steps_that_lose_time_still_end_the_sharing():
    chance = random.Random(0)
    steps = [(chance.uniform(0.8, 1.2), 1.2 * chance.uniform(0.8, 1.2)) for _ in range(2000)]
    assert run(steps)[0].counts[StepState.SHARED] < 100


@pytest.mark.slow
@pytest.mark.distributed
def test_no_check_stalls_the_first_host_by_importing_the_compiler(tmp_path):
    """torch's optimizers import it too, so this script has none."""
    script = """
        import sys
        net = track(nn.Linear(4, 4))
        for x in torch.randn(64, 8, 4):
            net.zero_grad()
            net(x).square().mean().backward()
            net.weight.data -= 0.01 * net.weight.grad
        record("torch._dynamo" in sys.modules)
    """
    with contextlib.closing(Lab(is_warm=False)) as lab:
        result = lab.run(tmp_path, script)
    result.is_pythons()
    assert result.shared["records"] == [False]
