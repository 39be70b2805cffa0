"""What `Replicas.send` puts on each joiner's link. The joiners here only follow the weights."""

import math
import random
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from thinwire.share import _time
from thinwire.share._dealing.dealer import deal_rows, duration
from thinwire.share._dealing.precision import Load, Precision
from thinwire.share._dealing.speeds import Speeds
from thinwire.share._pool.planning import Planning
from thinwire.share._pool.pool import Pool
from thinwire.share._pool.replicas import Replicas
from thinwire.share._script.state import State
from thinwire.share._settings import Sharing
from thinwire.share._transport.link import Frame
from thinwire.share._transport.messages import FROM_FIRST, Bucket, Done, Work, pack, unpack
from thinwire.share._transport.stream import Reference

CPU = torch.device("cpu")
WEIGHTS = 4 * 64 * 65


class Task:
    reply_type = Done


class Joiner:
    """A link whose other end takes each frame at once."""

    limit = bytes_sent = bytes_received = backlog = 0
    rate = 1e8
    heard = property(lambda _: _time.now())

    def __init__(self):
        self.arrivals = deque()
        self.answers = deque()
        self.is_answering = True
        self.weights = None

    def post(self, *buffers):
        frame = bytearray(b"".join(buffers))
        message, tensors = unpack(frame, FROM_FIRST)
        if isinstance(message, Bucket):
            self.bytes_sent += len(frame)
            self.reference.follow(message, tensors, CPU)
            if self.weights is None:
                self.weights = self.reference.weights()
        elif message.request:
            self.answers.append(Done(request=message.request, seconds=0.0))
        if isinstance(message, Work):
            self.work = message
            self.weights = None if message.has_weights else self.reference.weights()

    def receive(self, timeout):
        if self.answers and self.is_answering:
            return Frame(bytearray(b"".join(pack(self.answers.popleft()))), 0.0)
        return None


class Run:
    def __init__(self, names=("bob", "carol"), local=(), bits=None):
        self.joiners = {name: Joiner() for name in names}
        settings = Sharing(local_joiners=len(local), bits=bits)
        self.pool = Pool(settings, "first", print, deque(self.joiners.items()), lambda: None)
        self.pool.poll()
        torch.manual_seed(0)
        self.model = nn.Linear(64, 64)
        self.state = State({"": self.model})
        self.replicas = Replicas(self.pool, self.state)
        self.replicas.retrain(self.state)
        self.by_name = {replica.peer.name: replica for replica in self.replicas.offer()}
        for name, replica in self.by_name.items():
            replica.follower = SimpleNamespace(changes=lambda *_: None)
            replica.is_exact_always = name in local
            replica.peer._open.clear()
            self.joiners[name].answers.clear()
            self.joiners[name].reference = Reference(self.replicas.stream.reference.spans)

    def send(self, *names, bits=4, is_delayed=False):
        """Returns the bytes of weights that each joiner has got."""
        self.pool.poll()
        for joiner in self.joiners.values():
            joiner.bytes_sent = 0
        tasks = {self.by_name[name]: (Task(), 0) for name in names}
        self.replicas.send(self.state, tasks, Precision(bits, is_delayed))
        return {name: joiner.bytes_sent for name, joiner in self.joiners.items()}

    def step(self):
        with torch.no_grad():
            for param in self.model.parameters():
                param += 0.01 + torch.randn_like(param) / 100
        self.pool.clock.passes += 1


def are_equal(tensors, others):
    return all(map(torch.equal, tensors, others))


@pytest.mark.parametrize(("idle", "copies"), [(1, 0.27), (4, 0.68), (20, 1.0)])
def test_a_joiner_without_a_share_gets_nothing_and_later_the_cheaper_way_back(idle, copies):
    run = Run()
    run.send("bob", "carol")
    for _ in range(idle):
        run.step()
        assert run.send("bob")["carol"] == 0
    missed = run.replicas.missed(run.by_name["carol"])
    run.step()
    sent = run.send("bob", "carol")
    assert sent["carol"] == pytest.approx(copies * WEIGHTS, rel=0.05)
    assert sent["carol"] == pytest.approx(min(missed + sent["bob"], WEIGHTS), rel=0.02)
    assert are_equal(run.joiners["bob"].weights, run.joiners["carol"].weights)


def test_a_joiner_that_is_still_busy_follows_so_that_it_can_catch_up():
    run = Run()
    run.joiners["carol"].is_answering = False
    run.send("bob", "carol")
    run.step()
    sent = run.send("bob")
    assert sent["carol"] == sent["bob"] > 0


def test_32_bits_give_exact_weights_also_if_rounded_ones_have_just_gone():
    run = Run()
    run.send("bob")
    run.step()
    run.send("bob")
    assert not are_equal(run.joiners["bob"].weights, run.state.params)
    run.send("bob", bits=32)
    assert are_equal(run.joiners["bob"].weights, run.state.params)
    assert run.send("bob", bits=32)["bob"] == 0


@pytest.mark.parametrize("seed", range(4))
def test_each_task_gets_its_streams_weights_whoever_has_worked_before(seed):
    chance = random.Random(seed)
    run = Run(("bob", "carol", "dave"), local=["dave"][: seed % 2])
    feed = run.replicas._feed
    run.send()
    for _ in range(150):
        if chance.random() < 0.7:
            run.step()
        run.joiners[chance.choice(list(run.joiners))].is_answering = chance.random() < 0.7
        names = [name for name in run.joiners if chance.random() < 0.5]
        before = feed.stream.reference.weights()
        is_delayed = chance.random() < 0.3
        bits = chance.choice([2, 4, 4, 4, 8, 16] + [32] * (not is_delayed))
        run.send(*names, bits=bits, is_delayed=is_delayed)
        for name in names:
            joiner = run.joiners[name]
            assert joiner.work.is_exact == (name == "dave" and seed % 2 == 1)
            if joiner.work.is_exact or bits == 32:
                assert are_equal(joiner.weights, run.state.params)
                continue
            present = feed.stream.reference.weights()
            assert are_equal(joiner.reference.weights(), present)
            may_be_stale = is_delayed and not joiner.work.has_weights
            assert are_equal(joiner.weights, present) or (
                may_be_stale and are_equal(joiner.weights, before)
            )


def test_the_precision_is_chosen_for_the_link_that_the_working_joiners_share():
    run = Run(("bob", "carol", "dave", "erin"))
    replicas = list(run.by_name.values())
    load = Load(count=10**7, piece=0.7, step=2.0)
    small = Load(count=2_500_000, piece=0.7, step=2.0)
    bits = [run.replicas.choose(small, replicas[:n], None).bits for n in (1, 2, 4)]
    assert bits == [32, 16, 8]
    assert run.replicas.rates(replicas) == [2.5e7] * 4
    waits = run.replicas.waits(load, Precision(32), replicas[:2])
    assert math.isclose(sum(waits), 2 * (2 * 0.8 - 0.7))


@pytest.mark.parametrize(("idle", "bits", "less"), [(3, 4, 7), (3, 32, 0), (20, 4, 0)])
def test_a_returning_joiners_share_leaves_time_to_catch_up_if_a_step_has_any(idle, bits, less):
    """A sample takes 10 ms, three missed changes 0.07 s, and all weights more than the step."""
    run = Run(bits=bits)
    run.replicas.rates = lambda working: [1e5] * len(working)
    run.replicas.waits = lambda _, __, working: [0.0] * len(working)
    run.send("bob", "carol")
    for _ in range(idle):
        run.step()
        run.send("bob", bits=bits)
    measured = Speeds()
    measured.note_own(1, 0.01)
    _, speeds = Planning(run.replicas, measured).hosts_for(
        list(run.by_name.values()), 30, 30, lambda _, x, __: duration(x, deal_rows(30, 30, x, 1))
    )
    _, bob, carol = deal_rows(30, 30, speeds, 1)
    assert bob - carol == pytest.approx(less, abs=1)
