"""An unedited loop under `share --coded` ends with the weights that it reaches alone."""

from __future__ import annotations

import contextlib
import copy
import gc
import io
import random
import re
import socket
import threading
import time
from functools import partial
from pathlib import Path

import pytest
import torch
from share_lab import needs_torchscript
from torch import nn
from torch.utils.checkpoint import checkpoint

from thinwire.coded._operators import Matmul
from thinwire.errors import InputError, ThinwireError
from thinwire.share._coded.hosts import CodedFirstHost, CodedJoiner
from thinwire.share._coded.links import parts_of
from thinwire.share._coded.training import verdict
from thinwire.share._settings import Sharing
from thinwire.share._transport.link import Link
from thinwire.testing.processes import run_processes

SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.9, weight_decay=0.01)
ADAMW = partial(torch.optim.AdamW, lr=1e-3)
STEPS = 14

pytestmark = pytest.mark.slow


class Hosts:
    """A first host, and joiners in threads."""

    def __init__(self):
        self.lines = []
        self.left = {}
        self.sockets = {}
        self.threads = []
        self.first = CodedFirstHost(Sharing(hosts=4), "first", self.lines.append, lambda: None)

    def start(self, work, *args):
        self.threads.append(threading.Thread(target=work, args=args, daemon=True))
        self.threads[-1].start()

    def connect(self, name):
        if name in self.sockets:
            raise ConnectionError
        near, self.sockets[name] = socket.socketpair()
        self.start(self.first.serve, near, name)
        return self.sockets[name]

    def join(self, name):
        def work():
            leave = partial(self.left.__setitem__, name)
            joiner = CodedJoiner(partial(self.connect, name), name, lambda _: None, leave)
            with contextlib.suppress(ConnectionError), joiner:
                pass

        self.admit(partial(self.start, work))

    def admit(self, connect):
        connections = self.first._connections
        before = len(connections.by_rank)
        connect()
        with connections._changed:
            assert connections._changed.wait_for(lambda: len(connections.by_rank) > before, 60)

    def kill(self, names):
        for name in names:
            self.sockets[name].shutdown(socket.SHUT_RDWR)

    def wait_until(self, condition):
        """No step waits for a joiner's thread, so the training could end before it has its turn."""
        until = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < until, self.text
            time.sleep(0.005)

    def await_line(self, words):
        self.wait_until(lambda: words in self.text)

    def run(self, script, joiners="abc"):
        with self.first:
            for name in joiners:
                self.join(name)
            result = script()
        for thread in self.threads:
            thread.join(60)
        return result

    @property
    def text(self):
        return "\n".join(self.lines)

    @property
    def counts(self):
        """The steps in which the joiners multiplied, and those in which they updated."""
        coded, _, lent = map(int, re.findall(r"\d+", self.lines[-1]))
        return coded, lent


class Net(nn.Module):
    def __init__(self, call=lambda layer, x: layer(x)):
        super().__init__()
        self.first = nn.Conv2d(16, 256, 4)
        self.wide = nn.Linear(256, 256, bias=False)
        self.last = nn.Linear(256, 4)
        vars(self)["call"] = call

    def forward(self, x):
        x = self.first(x).flatten(1).tanh()
        return self.last(x + nn.functional.dropout(self.call(self.wide, x).tanh_(), 0.1))


def loss_of(model, x):
    return (model(x) - x[:, :4, 0, 0]).square().mean()


def usual(model, optimizer, x):
    loss = loss_of(model, x)
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.5)
    optimizer.step()


def train(step=usual, optimizer=SGD, events=None, net=Net, device="cpu"):
    """The change of each parameter. `events` has, by step, what happens before that step."""
    torch.manual_seed(0)
    model = net().to(device)
    start = copy.deepcopy(model.state_dict())
    optimizer = optimizer(model.parameters())
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    for number in range(STEPS):
        if number in (events or {}):
            events[number](model, optimizer)
        step(model, optimizer, torch.randn(4, 16, 4, 4).to(device))
        schedule.step()
    return {name: (weight - start[name]).cpu() for name, weight in model.state_dict().items()}


def assert_same(coded, plain):
    for name, change in plain.items():
        assert (coded[name] - change).norm() <= 1e-3 * change.norm(), name


def same_as_alone(script):
    hosts = Hosts()
    assert_same(hosts.run(script), script())
    return hosts


def assert_joiners_update(script):
    hosts = same_as_alone(script)
    assert hosts.counts == (STEPS - 4, 8)
    assert "the joiners update their own blocks" in hosts.text


@pytest.mark.parametrize(("optimizer", "lent"), [(SGD, 8), (ADAMW, 0)])
def test_a_joiners_death_changes_nothing(optimizer, lent):
    hosts = Hosts()
    events = {8: lambda *_: hosts.kill("a"), 12: lambda *_: hosts.await_line("a has left")}
    coded = hosts.run(lambda: train(usual, optimizer, events))
    assert_same(coded, train(usual, optimizer))
    assert hosts.counts == (STEPS - 4, lent)
    assert hosts.left == {"b": None, "c": None}
    for words in ("first batch: all", "any 2 of the 3", "a has left", "on this machine alone"):
        assert words in hosts.text
    assert ("the joiners update their own blocks" in hosts.text) == bool(lent)


@pytest.mark.parametrize("optimizer", [SGD, ADAMW])
def test_all_joiners_die_inside_a_step_and_new_ones_take_over(optimizer):
    hosts = Hosts()

    def die_after_the_forward_pass(model, _):
        hook = model.register_forward_hook(lambda *_: hosts.kill("abc") or hook.remove())

    events = {8: die_after_the_forward_pass, 10: lambda *_: [hosts.join(name) for name in "def"]}
    assert_same(hosts.run(lambda: train(usual, optimizer, events)), train(usual, optimizer))
    assert "trains alone until it has 2 again" in hosts.text
    assert "d takes over" in hosts.text
    assert hosts.counts[0] >= STEPS - 7


def test_a_joiner_whose_connection_breaks_returns_and_another_may_die():
    hosts = Hosts()
    events = {
        7: lambda *_: hosts.admit(lambda: hosts.sockets.pop("a").shutdown(socket.SHUT_RDWR)),
        11: lambda *_: hosts.kill("b"),
    }
    assert_same(hosts.run(partial(train, events=events)), train())
    assert "a takes over" in hosts.text
    assert hosts.left == {"a": None, "c": None}


@pytest.mark.parametrize("words", [b"", b"no packet"])
def test_no_step_waits_for_a_joiner_that_is_silent_or_talks_nonsense(words, monkeypatch):
    monkeypatch.setattr("thinwire.share._coded.links.LINGER", 0.01)
    hosts = Hosts()
    links = []
    hosts.admit(lambda: links.append(Link(hosts.connect("odd"))))

    def talk(*_):
        links[0].post(words)
        if words:  # only a step reads them, and the others have no answer under way
            hosts.wait_until(lambda: not hosts.first._connections.arrivals.empty())

    events = {6: talk}
    if words:
        events[13] = lambda *_: hosts.await_line("odd has left")
    assert_same(hosts.run(partial(train, events=events), "ab"), train())
    assert hosts.counts == (STEPS - 4, 8)
    assert ("odd has left: it sent something" in hosts.text) == bool(words)


def accumulating(model, optimizer, x):
    for half in x.chunk(2):
        loss_of(model, half).backward()
    optimizer.step()
    model.zero_grad(set_to_none=False)


def with_closure(model, optimizer, x):
    optimizer.step(closure=lambda: optimizer.zero_grad() or loss_of(model, x).backward())


def adversarial(model, optimizer, x):
    optimizer.zero_grad()
    loss = loss_of(model, x.requires_grad_())
    (direction,) = torch.autograd.grad(loss, x, retain_graph=True)
    (loss + loss_of(model, x + direction)).backward()
    optimizer.step()


def scaled(model, optimizer, x):
    scaler = torch.GradScaler("cpu")
    optimizer.zero_grad()
    scaler.scale(loss_of(model, x)).backward()
    scaler.step(optimizer)


@pytest.mark.parametrize("step", [accumulating, with_closure, adversarial, scaled])
def test_the_joiners_update_the_weights_in_such_a_loop(step):
    assert_joiners_update(partial(train, step))


@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing_works(reentrant):
    net = partial(Net, partial(checkpoint, use_reentrant=reentrant))
    assert_joiners_update(partial(train, net=net))


def on_cards(rank, size):
    devices = set()
    multiply = Matmul.forward
    Matmul.forward = lambda self, rows, x: devices.add(rows.device.type) or multiply(self, rows, x)
    assert_joiners_update(partial(train, device="cuda"))
    assert devices == {"cuda"}


@pytest.mark.device
def test_the_script_and_the_joiners_use_their_cards():
    assert run_processes(on_cards, 1, deadline=600) == [None]


def clipping_by_value(model, optimizer, x):
    optimizer.zero_grad()
    loss_of(model, x).backward()
    nn.utils.clip_grad_value_(model.parameters(), 0.002)
    optimizer.step()


def penalizing_weights(model, optimizer, x):
    optimizer.zero_grad()
    (loss_of(model, x) + model.wide.weight.norm()).backward()
    model.first.weight.grad = model.first.weight.grad * 2
    optimizer.step()


def penalizing_gradients(model, optimizer, x):
    optimizer.zero_grad()
    (slope,) = torch.autograd.grad(loss_of(model, x.requires_grad_()), x, create_graph=True)
    slope.norm().backward()
    optimizer.step()


def clamping(model, optimizer, x):
    usual(model, optimizer, x)
    for param in model.parameters():
        param.data.clamp_(-0.05, 0.05)


def never_zeroing(model, optimizer, x):
    (0.1 * loss_of(model, x)).backward()
    optimizer.step()


@pytest.mark.parametrize(
    "step", [clipping_by_value, penalizing_weights, penalizing_gradients, clamping, never_zeroing]
)
def test_a_loop_that_needs_the_whole_weights_gets_them(step):
    hosts = same_as_alone(partial(train, step))
    assert hosts.counts == (STEPS - 4, 0)
    assert "this machine updates weights" in hosts.text


def test_a_checkpoint_is_plain_torch_and_loads_again():
    def script():
        file = io.BytesIO()

        def save(model, optimizer):
            torch.save((optimizer.state_dict(), model.first, model.state_dict()), file)
            assert b"thinwire" not in file.getvalue()
            gc.collect()  # torch 2.9's `save` holds the weights in a cycle, which delays a new loan

        def load(model, optimizer):
            state, _, weights = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
            optimizer.load_state_dict(state)
            model.load_state_dict(weights)

        return train(events={9: save, 12: load})

    assert same_as_alone(script).counts[1] == 5


@pytest.mark.filterwarnings("ignore:`torch.jit")
@pytest.mark.parametrize(
    "export",
    [
        pytest.param(lambda layer, x: torch.jit.trace(layer, x), marks=needs_torchscript),
        pytest.param(lambda layer, _: torch.jit.script(layer), marks=needs_torchscript),
        lambda layer, x: torch.export.export(layer, (x,)).module(),
    ],
)
def test_an_evaluation_and_an_export_see_the_present_weights(export):
    def script():
        outputs = {}

        def evaluate(model, _):
            with torch.inference_mode():
                outputs["evaluated"] = model.eval()(torch.ones(1, 16, 4, 4))
            model.train()

        def trace(model, _):
            traced = export(model.wide, torch.zeros(1, 256))
            outputs["traced"] = traced(torch.ones(1, 256)).detach()

        return train(events={9: evaluate, 12: trace}) | outputs

    same_as_alone(script)


def test_a_view_that_the_script_keeps_follows_the_weights():
    def script():
        views = {}
        keep = {0: lambda model, _: views.update(row=model.wide.weight.detach()[3])}
        return train(events=keep) | views

    same_as_alone(script)


def test_a_gradient_that_the_script_keeps_stays_the_weights_gradient():
    def script():
        kept = {}

        def step(model, optimizer, x):
            model.zero_grad(set_to_none=False)
            loss_of(model, x).backward()
            kept.setdefault("gradient", model.wide.weight.grad).mul_(3)
            optimizer.step()

        return train(step)

    same_as_alone(script)


def test_two_models_take_turns_with_an_optimizer_each():
    def script():
        torch.manual_seed(1)
        critic = nn.Linear(256, 256)
        critic_optimizer = SGD(critic.parameters(), nesterov=True)

        def step(model, optimizer, x):
            fake = model(x).repeat(1, 64)
            for stepping, sample in (critic_optimizer, -fake.detach()), (optimizer, fake):
                stepping.zero_grad()
                (critic(sample) - 1).square().mean().backward()
                stepping.step()

        return train(step) | critic.state_dict()

    hosts = same_as_alone(script)
    assert "coding 1 layer of Linear" in hosts.text
    assert f"of {STEPS} steps" in hosts.lines[-1]


def test_wrong_products_are_noticed_and_the_script_trains_alone(monkeypatch):
    monkeypatch.setattr(Matmul, "forward", lambda _, rows, x: 1.1 * rows @ x.T)
    hosts = same_as_alone(train)
    assert "the output of wide differs" in hosts.text
    assert hosts.lines[-1].startswith("nothing was coded")


@pytest.mark.survives("OutOfMemoryError")
def test_a_joiner_without_memory_says_so_on_both_machines(monkeypatch):
    def no_memory(*_):
        raise torch.OutOfMemoryError("the card\x1b is full")

    monkeypatch.setattr("thinwire.coded.worker._share", no_memory)
    hosts = Hosts()
    events = {12: lambda *_: hosts.await_line("a has left")}
    assert_same(hosts.run(partial(train, events=events)), train())
    assert "a has left: it can't compute its blocks" in hosts.text
    assert "\x1b" not in hosts.text
    assert "is full" in hosts.left["a"]


def test_a_model_without_wide_layers_is_told_what_to_use():
    hosts = same_as_alone(
        partial(train, net=lambda: nn.Sequential(nn.Flatten(), nn.Linear(256, 4)))
    )
    assert "Without --coded" in hosts.text


def test_the_verdict_compares_the_two_times():
    assert verdict(alone=0.2, coded=0.1).startswith("coding pays here: a step takes 100 ms")
    assert verdict(alone=0.1, coded=0.2).startswith("coding doesn't pay here: a step takes 200 ms")


@pytest.mark.parametrize(
    "wrong", [{"hosts": 2}, {"bits": 8}, {"parts": (1, 1, 1)}, {"out": Path("x")}]
)
def test_a_setting_that_cannot_work_is_named(wrong):
    with pytest.raises(InputError, match=f"--{next(iter(wrong))} "):
        CodedFirstHost(Sharing(**{"hosts": 3} | wrong), "first", print, print)


def test_a_frame_gives_its_parts_and_one_of_another_length_is_refused():
    rng = random.Random(0)
    for _ in range(200):
        parts = [rng.randbytes(rng.randrange(9)) for _ in range(rng.randrange(1, 5))]
        sizes = [size.to_bytes(8, "little") for size in (len(parts), *map(len, parts))]
        frame = bytearray().join([*sizes, *parts])
        assert parts_of(frame) == parts
        for damaged in (frame[: rng.randrange(len(frame))], frame + b"x"):
            with pytest.raises(ValueError, match="declares"):
                parts_of(damaged)


def test_a_joiner_that_has_failed_ends_the_wait_with_an_error():
    hosts = Hosts()
    hosts.start(hosts.first.stop_expecting, "c")
    with pytest.raises(ThinwireError, match="without its 3 joiners, and c has failed"):
        hosts.run(train, joiners="ab")
