"""Unequal batches are tried only while a second start would lose no work. The speeds are given."""

import contextlib
import io

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered
from torch.utils.data import DataLoader, DistributedSampler
from unequal_ranks import Net, Rows, unequal, wrapped

import thinwire as tw
from thinwire.loop.batches._meetings import Meetings

pytestmark = [pytest.mark.distributed, pytest.mark.usefixtures("on_hosts")]


def any_size(output, y):
    return (output - y).square().mean()


def one_size(output, y):
    return (output.view(16, 6) - y).square().mean()


def gathering(output, y):
    dist.all_gather([torch.empty_like(y), torch.empty_like(y)], y)
    return any_size(output, y)


class Script:
    """Leaves its hooks open, as `thinwire run` does."""

    def __init__(self, run, hooks):
        self.run = run
        self.data = Rows(32 * 25)
        self.loader = DataLoader(self.data, 16, sampler=DistributedSampler(self.data))
        self.was_allowed = False  # whether a failure of the last `train` would have restarted
        self._hooks = hooks

    def wrap(self):
        self.model, self.optimizer = wrapped(self.run)
        self._hooks.enter_context(tw.ddp_hook(self.model, method="auto", deadline=60))

    def new_optimizer(self):
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)

    def train(self, loss_of, epochs=1, after_step=lambda step: None):
        """Returns the ranks' sizes in the last step."""
        self.was_allowed = False
        step = 0
        for _ in range(epochs):
            for _, x, y in self.loader:
                self.optimizer.zero_grad()
                loss_of(self.model(x), y).backward()
                self.optimizer.step()
                step += 1
                after_step(step)
                self.was_allowed |= self.run.launcher.allows
        return gathered(len(x))

    def train_unwrapped(self, steps):
        net = Net(self.run)
        for _ in range(steps):
            any_size(net(self.data.x), self.data.y).backward()


@contextlib.contextmanager
def script(parts=None):
    with unequal(parts) as run, contextlib.ExitStack() as hooks:
        yield Script(run, hooks)


def another_model(s):
    s.wrap()
    s.train(gathering)
    s.wrap()


def another_model_after_a_passed_trial(s):
    s.wrap()
    assert s.train(any_size) == [24, 8]
    s.wrap()


def another_stage_after_a_passed_trial(s):
    s.wrap()
    assert s.train(any_size) == [24, 8]
    s.new_optimizer()


def two_other_models(s):
    another_model(s)
    s.train(one_size)
    s.wrap()


def outside_ddp_on_one_rank(s):
    s.train_unwrapped(8 * dist.get_rank())
    s.wrap()


def by_autograd_grad(s):
    net = Net(s.run)
    for _ in range(8):
        torch.autograd.grad(any_size(net(s.data.x), s.data.y), list(net.parameters()))
    s.wrap()


EARLIER = [
    another_model,
    another_model_after_a_passed_trial,
    another_stage_after_a_passed_trial,
    two_other_models,
    outside_ddp_on_one_rank,
    by_autograd_grad,
]


@pytest.mark.parametrize("earlier", EARLIER, ids=lambda function: function.__name__)
def test_a_training_after_earlier_work_ends_well_with_equal_batches(earlier, monkeypatch):
    # As under `run --hosts`, which also watches equal batches for the case of a lost rank.
    monkeypatch.setattr("thinwire.loop.batches._unequal.lost_hosts_are_allowed", lambda: True)
    with script() as s:
        earlier(s)
        assert s.train(one_size) == [16, 16]
    assert not s.was_allowed
    (line,) = [line for line in s.run.told.splitlines() if "has trained before" in line]
    assert "batches stay equal, although rank 1 needs 3.0 times as long" in line


def test_a_stage_that_computes_what_has_passed_the_trial_gets_shares_again():
    with script() as s:
        another_stage_after_a_passed_trial(s)
        assert s.train(any_size) == [24, 8]
    assert not s.was_allowed


@pytest.mark.parametrize("parts", ["auto", (3.0, 1.0)])
def test_parts_hold_after_earlier_work_but_allow_no_restart(parts):
    with script(parts) as s:
        s.train_unwrapped(8)
        s.wrap()
        assert s.train(any_size) == [24, 8]
    assert not s.was_allowed


def test_one_ranks_work_ends_the_trial_of_fixed_shares_at_the_first_meeting():
    allowed = []
    with script((3.0, 1.0)) as s:
        s.train_unwrapped(8 * dist.get_rank())
        s.wrap()
        s.train(any_size, after_step=lambda _: allowed.append(s.run.launcher.allows))
    assert not any(allowed[1:])


@pytest.mark.parametrize(
    ("saved_after", "is_tried"), [(3, False), (1, True)], ids=["work", "only the first step"]
)
def test_saved_weights_rule_out_the_trial(saved_after, is_tried):
    def save(step):
        if step == saved_after and dist.get_rank() == 0:
            torch.save([torch.zeros(42)], io.BytesIO())

    with script() as s:
        s.train_unwrapped(2)  # a warm-up
        s.wrap()
        assert s.train(any_size, after_step=save) == ([24, 8] if is_tried else [16, 16])
    assert s.was_allowed == is_tried
    assert ("has saved its weights already" in s.run.told) != is_tried


def test_no_trial_begins_after_a_long_stretch_of_equal_batches(monkeypatch):
    timing = Meetings._timing
    monkeypatch.setattr(Meetings, "_timing", lambda x: None if 5 < x.count < 40 else timing(x))
    with script() as s:
        s.wrap()
        assert s.train(one_size, epochs=3) == [16, 16]
    assert not s.was_allowed
    assert "has trained before" in s.run.told


def test_a_trial_whose_batches_never_come_ends_with_equal_ones(monkeypatch):
    monkeypatch.setattr("thinwire.loop.batches._feed.Feed._shares_at", lambda *_: None)
    with script() as s:
        s.wrap()
        s.train(one_size, epochs=5)
        assert s.was_allowed
        assert not s.run.launcher.allows
        assert not s.run.batches._balancer.division.sizes


def test_a_training_outside_ddp_ends_the_trial():
    def train_a_probe(step):
        if step == 10:
            assert s.run.launcher.allows
            s.train_unwrapped(40)
            assert not s.run.launcher.allows

    with script() as s:
        s.wrap()
        s.train(any_size, after_step=train_a_probe)
