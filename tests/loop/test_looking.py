"""However a script uses its weights between two steps, it has the ranks' one model."""

from __future__ import annotations

import contextlib
import copy
import io
import itertools
import pickle
import signal
import threading
import time
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from framework_hosts import gathered, said
from torch import nn
from torch.nn.functional import linear
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire._base.interrupts import handling
from thinwire.errors import PeerDiedError
from thinwire.loop.shared import _mean, _sharing

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]

X = torch.ones(1, 8)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(8, 8), nn.Tanh())
        self.head = nn.Linear(8, 1)
        self.scale = nn.Parameter(torch.ones(()))
        self.teacher = copy.deepcopy(self.body).requires_grad_(False)

    def predict(self, x):
        return self.head(self.body(x)) * self.scale

    def forward(self, x):
        return (self.predict(x)[:, 0] - x[:, 0]).square().mean()


class Script:
    """Under `localsgd`, no round ends in these tests, so the ranks' own weights always differ."""

    def __init__(self, method="localsgd", wrap=lambda net: net):
        torch.manual_seed(0)
        self.net = Net()
        self.optimizer = torch.optim.SGD([p for p in self.net.parameters() if p.requires_grad], 0.1)
        self.data = torch.Generator().manual_seed(tw.rank())
        self.model = DistributedDataParallel(wrap(self.net))
        settings = {"pace": "equal"} if method == "continuous" else {"every": 100}
        self.hook = tw.ddp_hook(self.model, method=method, deadline=60, **settings)

    def backward(self):
        self.model(torch.randn(4, 8, generator=self.data)).backward()

    def train(self, steps, before=lambda: None, after=lambda: None):
        self.model.train()
        for _ in range(steps):
            self.optimizer.zero_grad()
            before()
            self.backward()
            self.optimizer.step()
            after()
        return self

    def weights(self):
        return [param.tolist() for param in self.net.parameters()]

    def mean(self):
        net = copy.deepcopy(self.net)
        every = zip(*gathered(self.weights()), strict=True)
        for param, values in zip(net.parameters(), every, strict=True):
            param.data = torch.tensor(values).mean(0)
        return net


def counted_requests(monkeypatch):
    calls, plain = [], _mean.AveragingService.request
    monkeypatch.setattr(
        _mean.AveragingService, "request", lambda *args: calls.append(None) or plain(*args)
    )
    return calls


def compiled(function):
    return torch.compile(function, backend="eager", fullgraph=True)


USES = {
    "a method": lambda net: net.predict(X),
    "forward itself": lambda net: net.forward(X),
    "a submodule": lambda net: net.body[0](X),
    "a function": lambda net: linear(X, net.head.weight),
}


@pytest.mark.parametrize("mode", ["eval, no_grad", "eval", "no_grad", "inference_mode"])
@pytest.mark.parametrize("use", USES)
def test_any_use_gets_the_mean_and_leaves_the_training_as_it_was(use, mode):
    plain = Script().train(18).weights()
    tw.finish()
    script = Script()
    context = {"eval": torch.enable_grad, "inference_mode": torch.inference_mode}
    expected = USES[use](script.train(9).mean())
    with said() as messages:
        script.model.train("eval" not in mode)
        with context.get(mode, torch.no_grad)():
            score = USES[use](script.net)
    trained = script.train(9).weights()
    tw.finish()
    torch.testing.assert_close(score.detach().clone(), expected.detach())
    assert trained == plain
    assert [text for text in messages() if "own model" in text] == []


def test_all_ranks_get_the_same_scores_from_a_method_under_continuous():
    script, scores = Script("continuous"), []
    for _ in range(3):
        script.train(3).model.eval()
        with torch.no_grad():
            scores.append(script.net.predict(X).item())
    tw.finish()
    assert gathered(scores) == [scores] * 2


def test_ranks_that_ask_at_once_get_one_mean(monkeypatch):
    found, plain = [], _mean.find_mean

    def find_mean(control, *args):
        control.comm.until(lambda: bool(found or script.hook.sharing._service._requested))
        found.append(None)
        return plain(control, *args)

    script = Script().train(3)
    script.model.eval()
    with monkeypatch.context() as patch, torch.no_grad():
        patch.setattr(_mean, "find_mean", find_mean)
        score = script.net.predict(X).item()
        scores = gathered(score)
    tw.finish()
    assert scores == [score] * 2
    assert len(found) == 1


def test_compiled_code_and_the_model_inside_it_get_the_mean():
    script = Script(wrap=lambda net: torch.compile(net, backend="eager"))
    net = script.net
    uses = [
        (lambda: net(X), lambda mean: mean(X)),
        (lambda: net.state_dict()["head.bias"].clone(), lambda mean: mean.head.bias),
        (lambda: compiled(net.predict)(X), USES["a method"]),
        (lambda: compiled(net.body)(X), lambda mean: mean.body(X)),
    ]
    results = []
    for use, right in uses:
        mean = script.train(2).mean()
        script.model.eval()
        with torch.no_grad():
            results.append((use(), right(mean).detach()))
    tw.finish()
    for result, expected in results:
        torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("breaks", [False, True])
def test_a_compiled_part_that_gives_targets_is_compiled_once_and_costs_no_mean(monkeypatch, breaks):
    requests = counted_requests(monkeypatch)
    script, graphs = Script().train(1), []

    @torch.compiler.disable(recursive=False)
    def uncompiled(x):
        return linear(x, script.net.head.weight)

    @torch.no_grad()
    @torch.compile(backend=lambda graph, _: graphs.append(None) or graph, fullgraph=not breaks)
    def targets():
        return (uncompiled if breaks else script.net.head)(script.net.body(X))

    script.train(1, before=targets)
    first = len(graphs)
    script.train(12, before=targets)
    tw.finish()
    assert len(graphs) == first > 0
    assert requests == []


def test_a_teacher_is_evaluated_as_the_mean_of_the_teachers(monkeypatch):
    requests = counted_requests(monkeypatch)
    script = Script()
    net = script.net

    @torch.no_grad()
    def follow():
        net.teacher[0].weight.lerp_(net.body[0].weight, 0.5)

    expected = script.train(5, after=follow).mean().teacher(X)
    script.model.eval()
    with torch.no_grad():
        score = net.teacher(X)
    tw.finish()
    torch.testing.assert_close(score, expected)
    assert len(requests) == 1


def test_gradients_that_are_left_over_hide_no_evaluation():
    script = Script().train(3)
    script.backward()
    expected = script.mean().predict(X)
    script.model.eval()
    score = script.net.predict(X)
    tw.finish()
    torch.testing.assert_close(score, expected)


def test_each_of_two_models_is_seen_by_its_parts():
    first, second = Script(), Script()
    for _ in range(3):
        first.train(1), second.train(1)
    expected = second.mean().head(first.mean().body(X))
    first.model.eval(), second.model.eval()
    with torch.no_grad():
        score = second.net.head(first.net.body(X))
    tw.finish()
    torch.testing.assert_close(score, expected.detach())


SOME = itertools.cycle([1, 1, 1, 1, 0, 1, 0, 0, 1, 1, 0, 1])
"""Passes after every third step alone would be validations."""

HABITS = {
    "targets from a part": (1, torch.no_grad()(lambda net: net.body(X))),
    "targets in some steps": (1, torch.no_grad()(lambda net: next(SOME) and net.predict(X))),
    "a part in eval mode": (1, torch.no_grad()(lambda net: net.body.eval()(X))),
    "a clamped temperature": (10, torch.no_grad()(lambda net: net.scale.clamp_(0, 5))),
    "a logged norm": (10, torch.no_grad()(lambda net: [p.norm() for p in net.parameters()])),
    "a penalty": (10, lambda net: net.head.weight.square().sum().backward()),
}


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("habit", HABITS)
def test_what_belongs_to_the_training_costs_no_mean(monkeypatch, habit, when):
    requests = counted_requests(monkeypatch)
    script, (every, use) = Script(), HABITS[habit]
    steps = iter(range(1, 25))
    with said() as messages:
        script.train(24, **{when: lambda: next(steps) % every or use(script.net)})
    tw.finish()
    assert requests == []
    assert [text for text in messages() if "own model" in text] == []


def test_training_passes_copies_and_the_last_model_have_plain_modules():
    script, kinds = Script(), set()
    head = script.net.head
    stop = head.register_forward_pre_hook(lambda x, _: kinds.add(type(x._parameters)))
    script.train(3)
    stop.remove()
    head.removed = nn.Parameter(torch.ones(1), requires_grad=False)
    script.train(1)
    del head.removed
    head.extra = nn.Parameter(torch.ones(1), requires_grad=False)
    for _ in head.parameters():  # a loop that spans training passes
        script.train(1)
    dist.barrier()
    torch.save(head, file := io.BytesIO())
    tw.finish()
    with torch.serialization.safe_globals([nn.Linear]):
        assert torch.load(io.BytesIO(file.getvalue())).weight.shape == (1, 8)
    assert kinds == {dict} == {type(head._parameters)}
    assert list(head.state_dict()) == ["weight", "bias", "extra"]


def interrupt_the_wait(monkeypatch, number=signal.SIGINT):
    """The signal comes when rank 0 has asked for the mean, which rank 1 is too busy to give."""
    plain = _mean.AveragingService._wait_for_answer

    def wait(*args):
        threading.Timer(0.05, signal.pthread_kill, [threading.get_ident(), number]).start()
        plain(*args)

    monkeypatch.setattr(_mean.AveragingService, "_wait_for_answer", wait)


@contextlib.contextmanager
def while_rank_1_waits(key):
    store = dist.distributed_c10d._get_default_store()
    numbers = signal.SIGINT, signal.SIGTERM
    with handling(dict.fromkeys(numbers, signal.default_int_handler)), said():
        handlers = list(map(signal.getsignal, numbers))
        try:
            yield
        finally:
            store.wait([key]) if tw.rank() else store.set(key, "")
        assert list(map(signal.getsignal, numbers)) == handlers
    tw.finish()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("content", ["state dict", "parameters"])
def test_a_signal_while_a_save_waits_for_the_mean_leaves_a_whole_file(monkeypatch, content, number):
    script = Script().train(3)
    net = script.net
    interrupt_the_wait(monkeypatch, number)
    with while_rank_1_waits(f"{content} {number}"):
        if not tw.rank():
            with pytest.raises(KeyboardInterrupt), open("last.pt", "wb") as file:  # noqa: PT012
                weights = (
                    net.state_dict() if content == "state dict" else dict(net.named_parameters())
                )
                torch.save([weights, script.optimizer.state_dict()], file)
            assert torch.load("last.pt")[0]["head.bias"].tolist() == script.weights()[4]


@pytest.mark.parametrize("then", ["trains", "idles"])
def test_a_signal_is_not_lost_where_no_file_follows_the_state_dict(monkeypatch, then):
    script = Script().train(3)
    interrupt_the_wait(monkeypatch)
    monkeypatch.setattr(_sharing, "_UNTIL_WRITE", 0.2 if then == "idles" else 600)
    with while_rank_1_waits(then):
        if not tw.rank():
            with pytest.raises(KeyboardInterrupt):  # noqa: PT012
                script.net.state_dict()
                for _ in range(3000 if then == "idles" else 0):
                    time.sleep(0.01)
                script.net(X) if then == "trains" else None


def test_a_signal_inside_a_writer_waits_until_the_file_is_flushed():
    class Interrupting:
        def __reduce__(self):
            signal.raise_signal(signal.SIGINT)
            return int, ()

    def read(*_):
        seen.append(pickle.loads(Path("state.pkl").read_bytes()))

    seen = []
    Script().train(3)
    with handling({signal.SIGINT: read}), open("state.pkl", "wb") as file:
        pickle.dump([Interrupting(), 1], file)
    tw.finish()
    assert seen == [[0, 1]]


def test_a_rank_that_fails_during_a_save_leaves_a_whole_file(monkeypatch):
    def fail(*_):
        raise PeerDiedError(1, "rank 1 has died")

    script = Script().train(3)
    monkeypatch.setattr(_mean.AveragingService, "request", fail)
    with said() as messages, open("last.pt", "wb") as file:
        torch.save(script.net.state_dict(), file)
    own = script.weights()[4]
    tw.finish()
    assert torch.load("last.pt")["head.bias"].tolist() == own
    assert any("because another rank has ended" in text for text in messages())
