"""Loops that accumulate are shared by whole calls, and end with the weights of `python`."""

import pytest
import torch
from share_lab import CHAOS, Lab
from simulated_card import needs_card

from thinwire.share._whole_calls.packed import Packing
from thinwire.share._whole_calls.prediction import Prediction

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, BASE, *texts, **settings)


BASE = """
from torch.utils.checkpoint import checkpoint

class Net(nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.body, self.head, self.gain = nn.Linear(8, width), nn.Linear(width, 4), 1.0
    def hidden(self, x):
        return (self.gain * self.body(x)).tanh()
    def forward(self, x):
        return self.head(self.hidden(x))

def train(net, loss_of=None, after=None, calls=48, window=lambda step: 4, rows=1, trained=None):
    params = [x for x in track(trained or net).parameters() if x.requires_grad]
    optimizer = train.optimizer = torch.optim.SGD(params, 0.05, 0.9, weight_decay=0.01)
    train.step = count = 0
    for train.call in range(calls):
        x = torch.randn(rows, 8)
        y = x[:, :4].argmax(1)
        loss = loss_of(net, x, y) if loss_of else F.cross_entropy(net(x), y)
        loss.backward()
        record(loss)
        after and after(net)
        if (count := count + 1) >= window(train.step):
            record(nn.utils.clip_grad_norm_(params, 1.0))
            optimizer.step()
            optimizer.zero_grad()
            train.step, count = train.step + 1, 0
"""

EXACT = {
    "single rows": "train(Net())",
    "windows that grow from one call, and then waver": """
        train(Net(), calls=90, window=lambda step: [1, 1, 1, 2, 2, 3, 5, 2, 4, 1, 6][step % 11])
    """,
    "boxes in one table, with names and numbers beside the loss": """
        class Model(Net):
            def forward(self, batch):
                guesses = super().forward(batch["images"])[batch["owners"]]
                loss = (guesses - batch["boxes"]).square().mean()
                return loss, {"boxes": len(guesses), "mean": loss.item(), "name": batch["names"][0]}
        def loss_of(net, x, y):
            owners = torch.arange(5).repeat_interleave(torch.randint(1, 4, (5,)))
            boxes, names = torch.rand(len(owners), 4), [f"{train.call}.jpg"]
            loss, more = net(dict(images=x, owners=owners, boxes=boxes, names=names))
            record(*more.values())
            return loss
        train(Model(), loss_of, rows=5)
    """,
    "lists of any length, in and out, and an object of the script": """
        import collections, dataclasses
        Pair = collections.namedtuple("Pair", "sums kind")
        @dataclasses.dataclass
        class Output:
            chunks: list
            pair: Pair
        class Model(Net):
            def forward(self, images):
                chunks = [Net.forward(self, x) for x in images]
                return Output(chunks, Pair(sum(x.sum() for x in chunks), chunks[0].dtype))
        def loss_of(net, x, y):
            output = net([torch.randn(1 + n, 8) for n in range(1 + train.call % 5)])
            record(len(output.chunks), str(output.pair.kind))
            return torch.cat(output.chunks).square().mean() + output.pair.sums / 100
        train(Model(), loss_of)
    """,
    "batch norm, and dropout from all generators": """
        import random, numpy
        random.seed(0), numpy.random.seed(0)
        class Model(Net):
            def forward(self, x):
                z = self.norms(self.hidden(x) * random.random() + numpy.random.rand())
                return self.head(F.dropout(z, 0.3))
        net = Model()
        net.norms = nn.Sequential(nn.BatchNorm1d(16), nn.BatchNorm1d(16, momentum=None))
        train(net, rows=3)
        record(*net.norms.buffers(), random.random(), numpy.random.rand())
    """,
    "attributes and buffers that each call changes": """
        class Model(Net):
            calls = 0
            def forward(self, x):
                self.calls += 1
                self.mean.lerp_(x.mean(0), 0.1)
                self.attention = self.hidden(x - self.mean)
                self.last = [float(x[0, 0]), *self.last[:2]]
                self.seen.append(len(x))
                return self.head(self.attention) * (1 + self.calls / 50 + self.last[-1] / 9)
        net = Model()
        net.last, net.seen = [0.0], []
        net.register_buffer("mean", torch.zeros(8))
        train(net, after=lambda net: record(net.calls, net.mean, net.attention, len(net.seen)))
    """,
    "checkpoints, and a switch that is off between the passes": """
        class Model(Net):
            def forward(self, x):
                z = checkpoint(self.hidden, x, use_reentrant=False)
                return checkpoint(lambda z: self.head(z * self.gain), z, use_reentrant=True)
        def loss_of(net, x, y):
            net.gain = 1 + train.call / 30
            return F.cross_entropy(net(x), y)
        train(Model(), loss_of, after=lambda net: setattr(net, "gain", 0.0))
    """,
    "inputs that need a gradient which nobody reads": """
        import copy
        class Model(Net):
            def forward(self, x, scale):
                return self.head(checkpoint(self.hidden, x * scale, use_reentrant=True))
        def loss_of(net, x, y):
            train.x = x.requires_grad_()
            return F.cross_entropy(net(x, torch.ones(4).requires_grad_().repeat(2)), y)
        def after(net):
            torch.save(train.x, "x.pt")
            record(type(torch.load("x.pt")).__name__, type(train.x + 1).__name__)
        train(Model(), loss_of, after)
    """,
    "inputs whose memory is used again": """
        batch = torch.zeros(1, 8)
        loss_of = lambda net, x, y: F.cross_entropy(net(batch.copy_(x)), y)
        train(Net(), loss_of, after=lambda _: batch.zero_())
    """,
    "zero_grad() between the passes, and a gradient that is logged now and then": """
        optimizer = torch.optim.AdamW(track(net := Net()).parameters(), 0.01)
        for call in range(60):
            loss = net(torch.randn(1, 8)).square().mean()
            if call % 4 == 0:
                optimizer.zero_grad(set_to_none=False)
            loss.backward()
            if call % 7 == 0:
                record(net.head.bias.grad)
            if call % 4 == 3:
                optimizer.step()
    """,
    "autocast, and a GradScaler that overflows": """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.05)
        scaler = torch.GradScaler("cpu", 2.0**18, growth_interval=3)
        for call in range(80):
            with torch.autocast("cpu", torch.float16):
                loss = net(torch.randn(1, 8)).float().square().mean()
            scaler.scale(loss).backward()
            if call % 4 == 3:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                record(scaler.get_scale())
    """,
    "a penalty on the weights, and a layer that only some calls use": """
        class Model(Net):
            def forward(self, x):
                z = super().forward(x)
                return self.rare(z) if x[0, 0] > 1.2 else z
        net = Model()
        net.rare = nn.Linear(4, 4)
        train(net, lambda net, x, y: F.cross_entropy(net(x), y) + net.body.weight.norm() / 50)
    """,
    "an evaluation inside a window, with gradients on": """
        def after(net):
            if train.call % 9 == 8:
                record(*(net.eval()(torch.ones(2, 8)) for _ in range(2)))
                net.train()
        train(Net(), after=after)
    """,
    "a layer that begins to train inside a window": """
        net = Net()
        def after(net):
            net.body.requires_grad_(not 17 < train.call < 30)
        train(net, after=after, calls=70)
    """,
    "adapters beside the model": """
        import weakref
        class Adapter(nn.Module):
            def __init__(self, layer, network):
                super().__init__()
                self.down = nn.Linear(layer.in_features, 2)
                self.up = nn.Linear(2, layer.out_features)
                self.plain, layer.forward = layer.forward, self.forward
                self.network = weakref.ref(network)
            def forward(self, x):
                return self.plain(x) + self.up(self.down(x)) * self.network().is_active
        class Model(Net):
            def forward(self, x):
                return checkpoint(super().forward, x, use_reentrant=False)
        net, network = Model().requires_grad_(False), nn.ModuleList()
        network.extend(Adapter(layer, network) for layer in (net.body, net.head, net.head))
        def loss_of(net, x, y):
            network.is_active = True
            return F.cross_entropy(net(x), y)
        train(net, loss_of, lambda _: setattr(network, "is_active", False), trained=network)
    """,
    "a compiled step": """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.05, foreach=False)
        @torch.compile(backend="aot_eager", fullgraph=True)
        @torch.no_grad()
        def step():
            for weight in net.parameters():
                weight -= 0.05 * weight.grad
        for call in range(40):
            net(torch.randn(1, 8)).square().mean().backward()
            if call % 4 == 3:
                step()
                optimizer.zero_grad()
    """,
    "a compiled optimizer": """
        optimizer = torch.optim.Adam(track(net := Net()).parameters(), 0.01)
        step = torch.compile(lambda: optimizer.step(), backend="aot_eager")
        for call in range(40):
            net(torch.randn(1, 8)).square().mean().backward()
            if call % 4 == 3:
                step()
                optimizer.zero_grad()
    """,
    "a compiled model": """
        train(torch.compile(Net(), backend="aot_eager"))
    """,
}


@pytest.mark.parametrize("name", EXACT)
def test_the_weights_are_those_of_python(share, name):
    result = share(EXACT[name])
    result.is_pythons(part=0.2, says="take alternating batches of")
    assert "nlike on one PC" not in result.output


def test_a_joiners_gradient_travels_once_in_a_window(share):
    result = share("train(Net(20_000), window=lambda step: 16, calls=96)")
    result.is_pythons(part=0.35)
    # Five windows, each with the weights one way and a gradient the other, and some checks.
    assert result.figures["bytes"] < 13 * 4 * 13 * 20_000


def test_three_hosts_take_the_parts_that_were_asked_for(share):
    result = share("train(Net(), window=lambda step: 8, calls=240)", parts=(2, 1, 1))
    result.is_pythons()
    assert [result.part("bob"), result.part("carol")] == pytest.approx([0.25, 0.25], abs=0.04)


@pytest.mark.parametrize("use", ["never", "late"])
def test_logits_beside_a_loss_travel_only_once_they_are_used(share, use):
    script = f"""
        class Model(Net):
            def forward(self, x, y):
                z = super().forward(x)
                return dict(loss=F.cross_entropy(z, y), logits=z.repeat(1, 25_000))
        def loss_of(net, x, y):
            output = net(x, y)
            is_used = train.call > 37 and {use == "late"}
            return output["loss"] + (output["logits"].square().mean() if is_used else 0)
        train(Model(), loss_of)
    """
    result = share(script)
    result.is_pythons(part=0.3)
    assert (result.figures["bytes"] < 400_000) == (use == "never")


ONE_HOST = {
    "a hook reads each call's gradient": """
        net = Net()
        net.head.weight.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
        train(net)
    """,
    "the script keeps a reference to a gradient": """
        net = track(Net())
        flat = torch.zeros(sum(x.numel() for x in net.parameters()))
        for x, view in zip(net.parameters(), flat.split([x.numel() for x in net.parameters()])):
            x.grad = view.view_as(x)
        optimizer = torch.optim.SGD(net.parameters(), 0.05)
        for call in range(40):
            net(torch.randn(1, 8)).square().mean().backward()
            if call % 4 == 3:
                flat /= flat.norm()
                optimizer.step()
                flat.zero_()
    """,
    "its optimizer gets at the gradients where thinwire can't see it": """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.05, foreach=False)
        @torch.no_grad()
        def step():
            for weight in net.parameters():
                weight -= 0.05 * torch.Tensor.grad.__get__(weight)
        for call in range(40):
            net(torch.randn(1, 8)).square().mean().backward()
            if call % 4 == 3:
                step()
                optimizer.zero_grad()
    """,
    "the script's hook on body": """
        net, seen = Net(), []
        net.body.register_forward_hook(lambda *x: seen.append(x[2].detach()))
        train(net)
        record(*seen)
    """,
    "a checkpoint updates its batch norm": """
        class Model(Net):
            def forward(self, x):
                return self.head(checkpoint(self.norm, self.hidden(x), use_reentrant=True))
        net = Model()
        net.norm = nn.BatchNorm1d(16)
        train(net, rows=3)
        record(*net.norm.buffers())
    """,
    "its call also changes tables": """
        class Model(Net):
            def forward(self, x):
                self.tables.append({"mean": x.mean()})
                return super().forward(x)
        net = Model()
        net.tables = []
        train(net)
        record(len(net.tables))
    """,
    "DDP's hooks": """
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0,
            world_size=1)
        train(nn.parallel.DistributedDataParallel(Net()))
    """,
    "its loss comes from several models that train\n": """
        encoder = track(nn.Linear(8, 8))
        train(Net(), lambda net, x, y: F.cross_entropy(net(encoder(x)), y))
    """,
    "the script reads the gradient of one of its inputs": """
        def loss_of(net, x, y):
            train.x = x.requires_grad_()
            return F.cross_entropy(net(x), y)
        train(Net(), loss_of, lambda _: record(train.x.grad))
    """,
    "With --delay they do so at once, but delayed gradients": "train(Net(), window=lambda _: 1)",
}


@pytest.mark.parametrize("reason", ONE_HOST)
def test_what_no_way_serves_trains_on_the_first_host_and_says_why(share, reason):
    result = share(ONE_HOST[reason])
    result.is_pythons(part=0, says=reason)
    assert "trains on first alone" in result.output
    assert "DistributedDataParallel trains" not in result.output


LATER = {
    "autograd.grad": "record(*torch.autograd.grad(loss, net.head.bias, retain_graph=True))",
    "a second pass": "(z.sum() / 9).backward(retain_graph=True)",
    "a double backward": """
        loss = loss + torch.autograd.grad(z.sum(), net.body.bias, create_graph=True)[0].norm()
    """,
    "a second call": "loss = loss + net(-x).square().mean()",
    "a value from inside": "loss = loss + net.inner.square().mean()",
    "a read of an input's gradient": "train.x = x",
    "a hook on an input": "x.register_hook(record)",
    "a hook": "net.head.bias.register_hook(lambda gradient: gradient * 0.9)",
    "a hook between calls": "net.head.bias.register_hook(lambda gradient: gradient * 0.9)",
    "a kept gradient": "train.kept = net.head.bias.grad",
    "a write to the weights": "net.head.weight.data *= 0.9",
}


@pytest.mark.parametrize("host", ["joiner", "first"])
@pytest.mark.parametrize("name", LATER)
def test_what_begins_after_the_checks_spoils_no_step(share, name, host):
    """The script does it in one call of each kind: a joiner's, or one whose pass would wait."""
    change = LATER[name].strip()
    is_between = name in ("a write to the weights", "a hook between calls")
    script = f"""
        class Model(Net):
            def forward(self, x):
                self.inner = self.hidden(x)
                return self.head(self.inner)
        is_due = lambda: train.call == {18 if host == "joiner" else 17}
        def loss_of(net, x, y):
            loss = F.cross_entropy(z := net(x.requires_grad_()), y)
            if is_due() and {not is_between}:
                {change}
            return loss
        def after(net):
            if is_due() and {is_between}:
                {change}
            if is_due():
                record(getattr(train, "kept", None), getattr(train, "x", torch.ones(1)).grad)
        train(Model(), loss_of, after, calls=32)
    """
    share(script).is_pythons(part=0.1)


ACCIDENTS = """
RATES = dict(forward=0.08, backward=0.08, receiving=0.015, sending=0.008)
from thinwire.share._checking import sketch as _check
from thinwire.share._transport import buckets
_check.WIDTH, buckets._BUCKET = 61, 64
class Model(Net):
    def forward(self, x):
        return self.head(F.dropout(self.norm(Tempt.apply(self.hidden(x))), 0.2))
net = Model()
net.norm = nn.BatchNorm1d(16)
"""


def count_accidents(result):
    faults = [line.split()[1:3] for line in (result.folder / "faults").read_text().splitlines()]
    assert len(set(map(tuple, faults))) == 3 * 4
    return len(faults)


def test_joiners_are_killed_frozen_and_cut_off_at_200_random_points(share):
    script = """
        train(net, after=revive, calls=600, rows=6, window=lambda step: 6)
        record(*net.norm.buffers())
    """
    result = share(CHAOS, ACCIDENTS, script, parts=(1, 1, 1), restart=True)
    assert count_accidents(result) >= 200
    result.is_pythons(part=0.05)


# The delay.

DELAYED = """
def train_late(net, optimizer, steps=40, between=None, scaler=None, factors=(1.9, -0.9), rows=1,
        num_predicted=None):
    '''Under `python`, this follows the documented schedule by hand, from the third call.'''
    params = [x for x in track(net).parameters() if x.requires_grad]
    scaler = scaler or torch.GradScaler("cpu", enabled=False)
    late = before = change = None
    for step in range(steps):
        x = torch.randn(rows, 8)
        real = [param.detach().clone() for param in params]
        if HOST == "python" and before:
            earlier, change = change, [w - old for w, old in zip(real, before)]
            for param, d, last in zip(params[:num_predicted], change, earlier or change):
                param.data += factors[0] * d + factors[1] * last
        loss = F.cross_entropy(net(x), x[:, :4].argmax(1))
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        if HOST == "python" and step >= 2:
            before, given = real, late or [torch.zeros_like(w) for w in real]
            late = [param.grad / scaler.get_scale() for param in params]
            for param, weight, gradient in zip(params, real, given):
                param.data, param.grad = weight.clone(), gradient * scaler.get_scale()
        scaler.unscale_(optimizer)
        record(loss, nn.utils.clip_grad_norm_(params, 2.0))
        scaler.step(optimizer)
        scaler.update()
        between and between(net, step)
"""

SCHEDULES = {
    "momentum": "train_late(net := Net(), torch.optim.SGD(net.parameters(), 0.02, 0.9), steps=70)",
    "Adam's momentum": """
        net = Net()
        train_late(net, torch.optim.AdamW(net.parameters(), 0.01, (0.8, 0.99)), factors=(1.8, -0.8))
    """,
    "groups whose momentum differs": """
        net = Net()
        groups = [dict(params=layer.parameters()) for layer in (net.body, net.head)]
        groups[0]["momentum"] = 0.9
        train_late(net, torch.optim.SGD(groups, 0.02), num_predicted=2)
    """,
    "no momentum": """
        train_late(net := Net(), torch.optim.SGD(net.parameters(), 0.05), factors=(0, 0))
    """,
    "a GradScaler whose factor grows": """
        scaler = torch.GradScaler("cpu", 4.0, growth_interval=3)
        train_late(net := Net(), torch.optim.SGD(net.parameters(), 0.02, 0.9), scaler=scaler)
    """,
    "checkpoints, a clamp after each step, and evaluations": """
        class Model(Net):
            def forward(self, x):
                return self.head(checkpoint(self.hidden, x, use_reentrant=False))
        def between(net, step):
            net.head.bias.data.clamp_(-0.2, 0.2)
            if step % 9 == 8:
                with torch.no_grad():
                    record(net(torch.ones(2, 8)))
        train_late(net := Model(), torch.optim.SGD(net.parameters(), 0.02, 0.9), between=between)
    """,
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_delay_keeps_to_its_schedule(share, name):
    result = share(DELAYED, SCHEDULES[name], delay=True)
    result.is_pythons(part=0.3, says="each gradient counts one step late")
    assert "dropped" not in result.output


def test_the_delay_keeps_to_its_schedule_through_200_accidents(share):
    script = """
        from thinwire.share._whole_calls import delay
        delay.ALONE = 600  # a run of accidents would end the delay, which `python` can't foresee
        optimizer = torch.optim.SGD(net.parameters(), 0.01, 0.9, weight_decay=0.05)
        train_late(net, optimizer, 600, revive, rows=6)
    """
    result = share(CHAOS, ACCIDENTS, DELAYED, script, parts=(1, 1, 1), restart=True, delay=True)
    assert count_accidents(result) >= 200
    result.is_pythons(part=0.05)


SUMS = """
class Sum(nn.Module):
    '''Its gradient doesn't depend on the weights, so the delay only moves each to another step.'''
    def __init__(self):
        super().__init__()
        self.lora = nn.Parameter(torch.zeros(100))
    def forward(self, x):
        if HOST == "bob" and x[0, LEAVES:].any():
            os._exit(0)
        return (self.lora * x).sum()
net = track(Sum())
optimizer = torch.optim.SGD(net.parameters(), 1.0)
for step, x in enumerate(torch.eye(100)[:60, None]):
    net(x).backward()
    record(net.lora.grad.sum())
    optimizer.step()
    optimizer.zero_grad()
    BETWEEN
"""


def sums(share, leaves=99, between="", **settings):
    result = share(SUMS.replace("LEAVES", str(leaves)).replace("BETWEEN", between), **settings)
    lost = (result.shared["weights"] != result.python["weights"]).nonzero().flatten().tolist()
    return result, lost


def test_only_the_last_gradient_is_left_out(share):
    result, lost = sums(share, delay=True)
    assert lost == [59]
    assert result.shared["records"] == [1, 1, 0] + [1] * 57


def test_the_delay_ends_without_a_loss_when_the_joiner_has_left(share):
    result, lost = sums(share, leaves=20, delay=True)
    assert lost == []
    assert sorted(result.shared["records"]) == [0] + [1] * 58 + [2]


@pytest.mark.parametrize(
    ("between", "reason"),
    [
        ("net.lora.data[:64] += 9 * (step == 30) - 9 * (step == 59)", "loaded other weights"),
        ("if step == 30: optimizer = torch.optim.SGD(net.parameters(), 1.0)", "a new optimizer"),
    ],
)
def test_other_weights_or_a_new_optimizer_drop_the_late_gradient(share, between, reason):
    result, lost = sums(share, between=between, delay=True)
    assert lost == [30, 59]
    assert "the gradient of step 31 is dropped: the script has" in result.output
    assert reason in result.output


def test_the_gradient_of_a_loss_that_the_script_skips_never_counts(share):
    script = """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.01, 0.9)
        for step, x in enumerate(torch.randn(40, 1, 8)):
            optimizer.zero_grad()
            (loss := net(x).square().mean() * (torch.nan if step in (20, 27) else 1)).backward()
            if loss.isfinite():
                optimizer.step()
    """
    result = share(script, delay=True)
    assert result.error < 0.3
    assert result.output.count("is dropped: the script has skipped that step") == 2


def test_adapters_get_no_delay_without_the_option(share):
    result, lost = sums(share, bits=None)
    assert lost == []
    assert "With --delay" in result.output


def test_the_delay_is_rounded_on_a_slow_link(share):
    result, _ = sums(share, bits=None, rate=1e4, delay=True)
    assert "one step late" in result.output
    assert "travel in 8 bits" in result.output


@pytest.mark.parametrize("rate", [0.1, 0.75], ids=["stable", "stable only without the delay"])
def test_a_loss_that_explodes_under_the_delay_gets_a_warning(share, rate):
    script = f"""
        optimizer = torch.optim.SGD(track(net := nn.Linear(1, 1, bias=False)).parameters(), {rate})
        for step in range(60):
            optimizer.zero_grad()
            (loss := (net(torch.ones(1, 1)) - 1 - 0.01 * (-1) ** step).square().sum()).backward()
            optimizer.step()
        record(loss)
    """
    result = share(script, delay=True)
    assert result.python["records"][0] < 0.01
    has_exploded = result.shared["records"][0] > 100
    assert has_exploded == ("the loss has risen more than tenfold" in result.output) == (rate > 0.5)


def test_a_loop_that_accumulates_says_that_it_needs_no_delay(share):
    share("train(Net())", delay=True).is_pythons(says="--delay has no effect on them")


def test_a_rest_ends_when_the_windows_grow(share):
    script = """
        def after(net):
            if HOST == "first" and train.call == 5:
                from thinwire.share._pool.scheduler import StepState
                ENGINE.pool.scheduler.stay_alone(StepState.SLOWER, 1000)
        train(Net(), after=after, calls=80, window=lambda step: 2 if step < 10 else 4)
    """
    share(script).is_pythons(part=0.25)


def test_packed_weights_keep_their_values_types_and_strides():
    params = [torch.randn(shape) for shape in [(4, 3, 2, 2), (), (5, 1), (0,), (7, 9), (70,)]]
    params[0] = params[0].contiguous(memory_format=torch.channels_last)
    params[2] = params[2].double()
    params[4] = params[4].T
    for shape in [(4, 1, 3, 3), (4, 3, 1, 1)]:
        params.append(torch.randn(shape).to(memory_format=torch.channels_last))
    packing = Packing(params, keys="aababbaa")
    copies = packing.split(packing.read())
    assert sorted(packing.firsts) == [0, 2, 4]
    for param, copy in zip(params, copies, strict=True):
        torch.testing.assert_close(copy, param, rtol=0, atol=0, check_stride=True)
        assert copy.data_ptr() % 16 == 0
        assert not param.numel() or copy.data_ptr() != param.data_ptr()


NEVER_LATE = {
    "a GAN": """
        g, d = track(nn.Linear(3, 8)), track(Net())
        steps = [torch.optim.SGD(net.parameters(), 0.1) for net in (d, g)]
        for step in range(25):
            d.zero_grad()
            F.softplus(d(g(torch.randn(1, 3)).detach())).mean().backward()
            steps[0].step()
            g.zero_grad()
            F.softplus(-d(g(torch.randn(1, 3)))).mean().backward()
            steps[1].step()
    """,
    "two gradients for a step": """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.05)
        for x in torch.randn(25, 1, 8):
            net(x).square().mean().backward()
            moves = [0.1 * weight.grad for weight in net.parameters()]
            torch._foreach_add_([weight.data for weight in net.parameters()], moves)
            optimizer.zero_grad()
            net(x).square().mean().backward()
            torch._foreach_sub_([weight.data for weight in net.parameters()], moves)
            optimizer.step()
            optimizer.zero_grad()
    """,
}


@pytest.mark.parametrize("name", NEVER_LATE)
def test_a_gradient_that_makes_no_step_of_its_own_is_never_late(share, name):
    share(NEVER_LATE[name], delay=True).is_pythons(part=0)


# On a card.

ON_CARD = """
from simulated_card import simulate_card
card = simulate_card() if HOST != "carol" else None
torch.set_default_device(card.device if card else "cpu")
"""


@needs_card
@pytest.mark.parametrize(
    "name",
    [
        "batch norm, and dropout from all generators",
        "attributes and buffers that each call changes",
        "checkpoints, and a switch that is off between the passes",
        "adapters beside the model",
    ],
)
def test_two_cards_give_the_weights_of_python(share, name):
    share(ON_CARD, EXACT[name]).is_pythons(part=0.2)


@needs_card
def test_two_cards_keep_to_the_delays_schedule(share):
    script = SCHEDULES["checkpoints, a clamp after each step, and evaluations"]
    share(ON_CARD, DELAYED, script, delay=True).is_pythons(part=0.3)


@needs_card
def test_a_cpu_beside_two_cards_takes_calls_and_says_that_its_dropout_differs(share):
    script = """
        class Model(Net):
            def forward(self, x):
                return self.head(F.dropout(self.hidden(x), 0.01))
        rows = torch.randn(96, 1, 8)  # now: the CPU's dropout leaves the card's generator alone
        loss_of = lambda net, *_: (net(x := rows[train.call]) - x[:, :4]).square().mean()
        train(Model(), loss_of, window=lambda _: 6, calls=96)
    """
    result = share(ON_CARD, script, parts=(1, 1, 1))
    assert min(result.part("bob"), result.part("carol")) > 0.2
    assert "dropout and noise get other random numbers" in result.output
    assert result.error < 0.2


@pytest.mark.device
@pytest.mark.parametrize("local", [False, True], ids=["sockets", "shared memory"])
def test_the_delay_keeps_to_its_schedule_in_float16(gpu_share, local):
    script = """
        torch.set_default_device("cuda")
        class Model(Net):
            @torch.autocast("cuda", torch.float16)
            def forward(self, x):
                return self.head(checkpoint(self.hidden, x, use_reentrant=False)).float()
        scaler = torch.GradScaler("cuda", 64.0, growth_interval=5)
        optimizer = torch.optim.SGD((net := Model()).parameters(), 0.02, 0.9)
        train_late(net, optimizer, steps=24, scaler=scaler)
    """
    result = gpu_share(BASE, DELAYED, script, delay=True, local=local)
    assert "each gradient counts one step late" in result.output
    assert result.part() > 0.3
    assert result.error < 2e-3


FULL = """
class Model(Net):
    def forward(self, x):
        # Larger outputs make the training unstable, which multiplies rounding errors by thousands.
        return self.head(self.hidden(x).sin().cos() / 20)
def after(net):
    if train.call == 7:  # the optimizer has its state, and a whole window has been seen
        HOST == "python" and open("../limit", "w").write(str(card.peak / 0.95))
    # As a frozen encoder would, between two calls.
    torch.zeros(ROWS, 4000).sum()
if HOST == "first":
    card.limit = float(open("../limit").read())
train(Model(4000), after=after, rows=ROWS, window=lambda _: WINDOW, calls=40)
"""


@needs_card
@pytest.mark.parametrize("rows", [1, 64], ids=["of weights", "of activations"])
@pytest.mark.parametrize("window", [1, 4])
def test_a_card_that_python_fills_to_95_percent_ends_well(share, rows, window):
    script = FULL.replace("ROWS", str(rows)).replace("WINDOW", str(window))
    result = share(ON_CARD, script, delay=window == 1)
    assert "one step late" in result.output or result.error < 1e-5


def test_predicted_weights_reuse_only_memory_that_nobody_holds():
    params = [torch.nn.Parameter(torch.zeros(3, 5)), torch.nn.Parameter(torch.zeros(7))]
    optimizer = torch.optim.SGD(params, 1.0, momentum=0.5)
    prediction = Prediction(params, [optimizer])

    def predict():
        for param in params:
            param.data = param.data + 1  # other memory, as after `model.to`
        return prediction.ahead([optimizer])

    held = predict()
    in_graph = predict()[0].T
    address = predict()[0].data_ptr()
    latest = predict()
    assert latest[0].data_ptr() == address
    assert [float(x.mean()) for x in (held[0], held[1], in_graph, latest[0])] == [2, 2, 3, 5]
