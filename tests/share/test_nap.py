"""A script that nobody can help is left alone, and is taken up again. Time is simulated."""

from dataclasses import replace

import pytest
from share_lab import Lab

from thinwire.share._report import Journal

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

BASE = """
import pathlib, time
from thinwire.share._pool.scheduler import StepState
from thinwire.share._router import Router

class Spend(torch.autograd.Function):
    forward = staticmethod(lambda _, x: spend(0.001 * len(x)) or x.clone())
    backward = staticmethod(lambda _, x: spend(0.002 * len(x)) or x)

class Net(nn.Linear):
    activation = "tanh"

    def forward(self, x):
        return Spend.apply(getattr(torch, self.activation)(super().forward(x)))

def train(net, steps, window=1):
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    for _ in range(steps):
        for x in torch.randn(window, 8, 8):
            loss = nn.MSELoss()(net(x), x[:, :4])
            loss.backward()
            record(loss)
        optimizer.step()
        optimizer.zero_grad()

def count_routed():
    passes = ENGINE.pool.clock
    plain = Router._find_calls
    Router._find_calls = lambda *x: print("routed", passes.passes) or plain(*x)

if HOST == "first":
    count_routed()
"""


@pytest.fixture(scope="module")
def lab():
    lab = Lab()
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda script, **more: lab.run(tmp_path, BASE, script, parts=None, rate=1e9, **more)


def routed(result):
    return [int(line.split()[1]) for line in result.output.splitlines() if "routed" in line]


def test_without_joiners_only_the_losses_are_noted(share):
    result = share("train(track(Net(8, 4)), 100)", hosts=1)
    result.is_pythons(part=0, says="a second PC may help")
    assert max(routed(result)) < 20
    assert [loss for _, loss in result.figures["losses"]] == result.python["records"]
    assert sum(result.figures["step_states"].values()) == 100


def test_the_points_of_a_long_nap_are_those_of_watched_passes():
    journals = Journal("alice"), Journal("alice")
    for loss in [None, *map(float, range(1000))] * 2:
        journals[0].add({"alice": 1.0}, loss)
        journals[1].add_alone(loss)
    watched, napped = ([replace(point, time=0) for point in x.points] for x in journals)
    assert napped == watched


def test_a_joiner_that_comes_during_a_nap_gets_work(share):
    script = """
        come = pathlib.Path("../come")
        net = track(Net(8, 4))
        optimizer = torch.optim.SGD(net.parameters(), 0.01)
        if HOST == "first":
            vars(ENGINE.pool.settings).update(hosts=1)
        while HOST == "bob" and not come.exists():
            time.sleep(0.01)
        for step in range(140):
            if step == 80 and HOST == "first":
                come.touch()
                while not ENGINE._arrivals:
                    time.sleep(0.01)
            net(torch.randn(2 if step < 80 else 12, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    share(script).is_pythons(part=0.1, says="has passed the check")


def test_a_late_joiner_gets_what_has_changed_during_a_nap(share):
    script = """
        come = pathlib.Path("../come")
        early, late = track(Net(8, 4)), track(nn.Sequential(Net(8, 4)))
        late[0].activation = "tanh"
        if HOST == "first":
            vars(ENGINE.pool.settings).update(hosts=1)
        while HOST == "bob" and not come.exists():
            time.sleep(0.01)
        train(early, 30)
        train(late, 30)
        late[0].activation = "sigmoid"
        train(late, 5)
        if HOST == "first":
            come.touch()
            while not ENGINE._arrivals:
                time.sleep(0.01)
        train(late, 40)
    """
    result = share(script)
    result.is_pythons(part=0.1, says="has passed the check")
    assert not set(range(40, 65)).intersection(routed(result))


REST = """
net = track(Net(8, 4))
for _ in range(45):  # in which the ways may end a rest, to try each other
    train(net, 1, window=2)
    if HOST == "first":
        ENGINE.pool.scheduler.stay_alone(StepState.SLOWER, END - ENGINE.pool.clock.passes)
train(net, 55, window=2)
"""


def has_shared(result):
    """After the rest, since the first 90 passes are only there to begin it."""
    stretches = result.figures["stretches"]["bob"]
    return any(stretches[-len(stretches) // 10 :])


def test_a_rest_is_spent_napping_and_ends_on_time(share):
    result = share(REST.replace("END", "190") + "train(net, 5, window=2)")
    assert result.error < 1e-4
    assert len([number for number in routed(result) if 100 < number < 190]) < 45
    assert set(range(186, 210)).issubset(routed(result))
    assert has_shared(result)


def test_windows_that_grow_during_a_nap_end_the_rest(share):
    result = share(REST.replace("END", "5000") + "train(net, 25, window=4)")
    assert result.error < 1e-4
    assert len([number for number in routed(result) if 100 < number < 200]) < 50
    assert has_shared(result)


def test_longer_steps_end_a_nap_with_the_rest(share):
    slower = "net.register_forward_hook(lambda *_: spend(0.03))\ntrain(net, 16, window=2)"
    result = share(REST.replace("END", "5000") + slower)
    assert 205 not in routed(result)
    assert set(range(218, 232)).issubset(routed(result))


def test_a_joiner_too_slow_for_offloading_does_not_keep_the_router_awake(share):
    script = """
        from thinwire.share._pool.workload import Workload
        plain = Workload.is_worth
        Workload.is_worth = lambda self, seconds, *x, **y: plain(self, 10 * seconds, *x, **y)
        train(track(Net(8, 4)), 300)
    """
    result = share(script)
    assert result.error < 1e-4
    assert len([number for number in routed(result) if number > 100]) < 100
