"""Scripts whose passes differ from stage to stage, or whose modules differ in cost."""

import pytest
from share_lab import Lab

from thinwire.share import _time
from thinwire.share._dealing.clock import Clock
from thinwire.share._pool.scheduler import Agenda, Scheduler, StepState


@pytest.mark.parametrize("state", [StepState.SLOWER, StepState.NO_SPEED_UP])
def test_a_rest_ends_with_longer_steps_but_not_with_evaluations(monkeypatch, state):
    scheduler = Scheduler(Clock(), is_fixed=False, joiners={"bob": object()})
    agenda = Agenda()
    spent = []
    monkeypatch.setattr(_time, "now", lambda: sum(spent))

    def rests_after(steps):
        for seconds in steps:
            spent.append(seconds)
            scheduler.end_step()
        return scheduler.rest_of(agenda) is not None

    rests_after([0.01] * 20)
    if state is StepState.SLOWER:
        scheduler.stay_alone(state, 5000)
    else:
        scheduler.rest(agenda, state, steps_lost=50)
    assert rests_after([0.015, 0.015, 0.015, 60] * 20)
    assert not rests_after([0.03] * 24)


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


COSTLY = """
class Costly(nn.Linear):
    def forward(self, x):
        spend(self.seconds * len(x))
        return super().forward(x)
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_a_joiner_takes_part_in_a_costly_stage_after_a_cheap_one(lab, tmp_path):
    script = """
        optimizer = torch.optim.SGD(track(net := Costly(64, 64)).parameters(), 0.1)
        for net.seconds in [1e-4] * 200 + [0.05] * 60:
            net(torch.randn(16, 64)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    result = lab.run(tmp_path, COSTLY, script, parts=None, rate=2e6)
    result.is_pythons(part=0.05, says="alone for now")
    assert result.gain > 1.25


@pytest.mark.slow
@pytest.mark.distributed
def test_the_shares_of_several_modules_go_by_their_times(lab, tmp_path):
    script = """
        body, head = track(nn.ModuleList([Costly(2, 200), Costly(200, 1)]))
        body.seconds, head.seconds = 0.05, 1e-7
        optimizer = torch.optim.SGD([*body.parameters(), *head.parameters()], 0.001)
        for _ in range(30):
            head(body(torch.randn(16, 2))).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    result = lab.run(tmp_path, COSTLY, script, parts=None, rate=1e8)
    assert result.gain > 1.1
    assert result.part() == pytest.approx(1 - 1 / result.gain, abs=0.02)


@pytest.mark.slow
@pytest.mark.distributed
def test_a_native_object_that_the_first_pass_makes_keeps_the_joiner(lab, tmp_path):
    script = """
        import threading
        class Lazy(nn.Linear):
            def forward(self, x):
                with vars(self).setdefault("lock", threading.Lock()):
                    return super().forward(x)
        optimizer = torch.optim.SGD(track(net := Lazy(4, 4)).parameters(), 0.1)
        for _ in range(7):
            net(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    lab.run(tmp_path, script).is_pythons()
