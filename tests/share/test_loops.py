"""Plain loops under share end with the weights of `python`, divided or with the reason why not."""

import contextlib

import pytest
from share_lab import CHAOS, Lab, needs_torchscript

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, BASE, *texts, **settings)


BASE = """
class Net(nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.body, self.head, self.sharpness = nn.Linear(8, width), nn.Linear(width, 4), 1.0
    def hidden(self, x):
        return (self.sharpness * self.body(x)).tanh()
    def forward(self, x):
        return self.head(self.hidden(x))

def train(net, loss_of=None, before=None, steps=20, rows=12, extra=()):
    optimizer = torch.optim.SGD([*track(net).parameters(), *extra], 0.05, 0.9, weight_decay=0.01)
    for train.step in range(steps):
        x = torch.randn(rows, 8)
        y = x[:, :4].argmax(1)
        before and before(net, train.step)
        optimizer.zero_grad()
        loss = loss_of(net, x, y) if loss_of else F.cross_entropy(net(x), y)
        loss.backward()
        record(loss, nn.utils.clip_grad_norm_(net.parameters(), 1.0))
        optimizer.step()
"""

DIVIDED = {
    "a loader, a plateau and a small last batch": """
        x = torch.randn(49, 8)
        loader = torch.utils.data.DataLoader(list(zip(x, x[:, :4])), 8, shuffle=True)
        optimizer = torch.optim.AdamW(track(net := Net()).parameters(), 0.01)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.3)
        for epoch in range(4):
            for inputs, targets in loader:
                optimizer.zero_grad()
                F.mse_loss(net.train()(inputs), targets).backward()
                optimizer.step()
            plateau.step(F.mse_loss(net.eval()(x), x[:, :4]).item())
    """,
    "no optimizer, and accumulation": """
        net = track(Net())
        for step in range(30):
            net(torch.randn(8, 8)).square().mean().backward()
            for weight in net.parameters() if step % 3 == 2 else []:
                weight.data -= 0.1 * weight.grad
                weight.grad = None
    """,
    "weights that are halved through .data between two calls": """
        def loss_of(net, x, y):
            F.cross_entropy(net(x), y).backward()
            net.body.weight.data *= 2 if train.step % 2 else 0.5
            return F.cross_entropy(net(x), y)
        train(Net(64), loss_of)
    """,
    "autograd.grad": """
        params = list(track(net := Net()).parameters())
        for step in range(20):
            gradients = torch.autograd.grad(net(torch.randn(8, 8)).square().mean(), params)
            for weight, gradient in zip(params, gradients):
                weight.data = weight.data - 0.1 * gradient
    """,
    "a contrastive loss outside": """
        train(Net(), lambda net, x, y: F.cross_entropy(net(x) @ net(-x).T, torch.arange(len(x))))
    """,
    "a mean, a sum and a count inside": """
        class Model(Net):
            def forward(self, x, *, labels):
                z = super().forward(x)
                right = (z.argmax(1) == labels).sum()
                return dict(mean=F.cross_entropy(z, labels), sum=z.square().sum(), right=right)
        def loss_of(net, x, y):
            out = net(x, labels=y)
            record(out["right"])
            return out["mean"] + 0.01 * out["sum"]
        train(Model(), loss_of, steps=30)
    """,
    "padding that begins after the checks": """
        class Model(Net):
            def forward(self, x, y):
                return F.cross_entropy(super().forward(x), y, ignore_index=-1)
        pad = lambda y: y.masked_fill(torch.rand(12) < 0.3 * (train.step > 12), -1)
        train(Model(), lambda net, x, y: net(x, pad(y)), steps=40)
    """,
    "a GAN": """
        g, d = track(nn.Sequential(nn.Linear(3, 8), nn.Tanh())), track(Net())
        steps = [torch.optim.SGD(net.parameters(), 0.1) for net in (d, g)]
        for step in range(25):
            d.zero_grad()
            F.softplus(-d(torch.randn(8, 8))).mean().backward()
            fake = g(torch.randn(8, 3))
            F.softplus(d(fake.detach())).mean().backward()
            steps[0].step()
            g.zero_grad()
            F.softplus(-d(fake)).mean().backward()
            steps[1].step()
    """,
    "time steps first, with a hidden state": """
        class Model(nn.Module):
            def __init__(self):
                super().__init__()
                self.words, self.rnn = nn.Embedding(9, 6), nn.LSTM(6, 6, 2)
            def forward(self, x, hidden):
                z, hidden = self.rnn(self.words(x), hidden)
                return (z @ self.words.weight.T).view(-1, 9) - 200, hidden  # nearly equal rows
        carried = [torch.zeros(2, 6, 6), torch.zeros(2, 6, 6)]
        def loss_of(net, *_):
            x = torch.randint(9, (5 - train.step % 2, 6))
            z, carried[:] = net(x, tuple(h.detach() for h in carried))
            return F.cross_entropy(z, x.flatten())
        train(Model(), loss_of)
    """,
    "changes by the script": """
        import argparse
        shift, options = 0.0, argparse.Namespace(factor=1.0)
        class Model(Net):
            calls = 0
            def forward(self, x):
                self.calls += 1
                z = super().forward(x * self.mask + shift) * options.factor
                return z * (1 + self.head.training + self.calls / 50) * self.table["gain"]
        def change(net, step):
            global shift
            shift, options.factor, net.sharpness = step / 50, 1 + step // 14 / 9, 1 + step / 40
            net.table["gain"] = 0.5 + (step > 17) / 4
            net.mask.data[step % 8] *= 0.9
            net.body.requires_grad_(not 20 < step < 26)
            net.head.train(step < 30)
            net.body.weight.data *= 0.99
        net = Model()
        net.table = {}
        net.register_buffer("mask", torch.ones(8))
        train(net, before=change, steps=40)
    """,
    "other frozen weights on the joiner": """
        net = Net(5000)
        net.body.requires_grad_(False)
        if HOST == "bob":
            net.body.weight[-40:] += 1
            net.body.bias += 1
        train(net, lambda net, x, y: F.cross_entropy(net(x) / 50, y))
    """,
    "folds, after a module that is only tried out": """
        nn.Linear(2, 2)(torch.ones(4, 2))
        for fold in range(3):
            train(Net(), steps=8)
    """,
    "an unused layer, a gradient's hook, and a write to the output": """
        net = Net()
        net.spare = nn.Linear(2, 2)
        for weight in net.parameters():
            weight.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05) / 2)
        train(net, lambda net, x, y: F.cross_entropy(net(x[:, None]).mul_(2)[:, 0], y))
    """,
    "two backward passes": """
        def loss_of(net, x, y):
            (z := net(x)).square().mean().backward(retain_graph=True)
            return F.cross_entropy(z, y)
        train(Net(), loss_of)
    """,
    "checkpoints of a layer that is used twice, in several buckets": """
        from torch.utils.checkpoint import checkpoint
        class Model(Net):
            def forward(self, x):
                z = self.hidden(x)
                for layer in (*self.layers, self.layers[1]):
                    z = checkpoint(F.linear, z, self.layers[2].weight, use_reentrant=False)
                    z = z + checkpoint(layer, z, use_reentrant=True)
                return self.head(z)
        net = Model(260)
        net.layers = nn.ModuleList(nn.Linear(260, 260) for _ in range(3))
        train(net)
    """,
    "one choice for all rows, and a caption for each": """
        import random
        random.seed(0)
        class Model(Net):
            def forward(self, x, captions):
                k = random.randrange(4)
                lengths = x.new_tensor([[len(caption) / 9] for caption in captions])
                return super().forward(x * lengths).roll(k, 1), k
        def loss_of(net, x, y):
            z, k = net(x, tuple(map(str, x[:, 0].tolist())))
            return F.cross_entropy(z, (y + k) % 4)
        train(Model(), loss_of)
    """,
    "settings in a module and in a closure": """
        import sys
        open("config.py", "w").write("gain = 1.0")
        sys.path.insert(0, os.getcwd())
        import config
        def main(shift=0.0):
            class Model(Net):
                gain = property(lambda _: config.gain)
                def forward(self, x):
                    return super().forward(x + shift) * self.gain
            def change(net, step):
                nonlocal shift
                shift, config.gain = step // 13 / 2, 1 + step // 16
            train(Model(), before=change)
        main()
    """,
    "a list that grows between forward and a backward that is taken over": """
        class Model(Net):
            def forward(self, x):
                z = super().forward(x)
                z.register_hook(lambda g: g / (0 if HOST == "bob" and x[0, 0] == 7 else 1))
                return z
        (net := Model()).outputs = []
        def loss_of(net, x, y):
            x[:, 0] = 7 * (train.step == 15)
            net.outputs.append({"loss": F.cross_entropy(net(x), y)})
            return net.outputs[-1]["loss"]
        train(net, loss_of)
        record(len(net.outputs))
    """,
    "a changing weight of another module": """
        teacher = Net().requires_grad_(False)
        class Model(Net):
            def forward(self, x):
                return super().forward(x) - teacher(x)
        train(Model(), before=lambda net, step: step > 14 and teacher.head.weight.data.mul_(0.9))
    """,
    "spectral norm": """
        nn.utils.spectral_norm((net := Net()).body)
        nn.utils.parametrizations.spectral_norm(net.head)
        train(net)
    """,
    "torch.compile": """
        graphs = []
        train(torch.compile(Net(), backend=lambda graph, _: graphs.append(graph) or graph))
        assert 1 <= len(graphs) <= 2
    """,
    "a GradScaler that overflows": """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.1)
        scaler = torch.GradScaler("cpu", growth_interval=3)
        for step in range(20):
            optimizer.zero_grad()
            z = net(torch.randn(8, 8))
            scaler.scale(z.square().mean() + z[-1].sum() * 1e36 * (step == 13)).backward()
            scaler.step(optimizer)
            scaler.update()
            record(scaler.get_scale())
    """,
    "a joiner that returns NaN now and then": """
        class Model(Net):
            def forward(self, x):
                is_bad = HOST == "bob" and len(x) == 6 and x[0, 0] > 0.8
                return super().forward(x) * (torch.nan if is_bad else 1)
        train(Model(), steps=40)
    """,
}


@pytest.mark.parametrize("name", DIVIDED)
def test_the_weights_are_those_of_python(share, name):
    result = share(DIVIDED[name])
    result.is_pythons()
    assert "alone:" not in result.output


TORCHSCRIPT = {
    "a transform": """
        scale = export(nn.Tanh())
        train(Net(), lambda net, x, y: F.cross_entropy(net(scale(x)), y))
    """,
    "a teacher": """
        teacher = export(nn.Linear(8, 4).requires_grad_(False))
        train(Net(), lambda net, x, y: F.mse_loss(net(x), teacher(x)))
    """,
    "a frozen graph, inside the model and before it": """
        torch.manual_seed(0)  # its weights become constants, which don't travel
        graph = torch.jit.freeze(export(nn.Linear(8, 8).eval()))
        train(nn.Sequential(graph, Net()), lambda net, x, y: F.cross_entropy(net(graph(x)), y))
    """,
    "a frozen layer": """
        train(nn.Sequential(export(nn.Linear(8, 8).requires_grad_(False)), Net()))
    """,
    "a trained layer": "train(nn.Sequential(export(nn.Linear(8, 8)), Net()))",
    "the model": "train(export(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 4))))",
    "batch norm with alternating batches": """
        net = track(export(nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 4))))
        optimizer = torch.optim.SGD(net.parameters(), 0.05)
        for step in range(20):
            for x in torch.randn(4, 8, 8):
                net(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        record(*(x.sum() for x in net.buffers()))
    """,
    "an attribute that changes": """
        def sharpen(net, step):
            net.sharpness = 1.0 + step // 10
        train(export(Net()), before=sharpen)
    """,
    "a dict that changes": """
        class Scaled(Net):
            def forward(self, x):
                return self.scales["logits"] * self.head(self.hidden(x))
        def rescale(net, step):
            net.scales = {"logits": 1.0 + step // 10}
        rescale(net := Scaled(), 0)
        train(export(net), before=rescale)
    """,
    "a mode that changes": """
        class Moody(Net):
            def forward(self, x):
                return self.head(self.hidden(x if self.training else -x))
        train(export(Moody()), before=lambda net, step: net.train(step < 10))
    """,
}


@pytest.mark.parametrize("name", TORCHSCRIPT)
@pytest.mark.parametrize("export", ["script(x)", "trace(x, torch.eye(8))"])
@needs_torchscript
def test_torchscript_keeps_the_weights_of_python(share, name, export):
    result = share(f"export = lambda x: torch.jit.{export}", TORCHSCRIPT[name])
    result.is_pythons()
    assert "alone:" not in result.output


@pytest.mark.parametrize("export", ["script(net)", "trace(net, torch.eye(8))"])
@needs_torchscript
def test_batch_norm_in_torchscript_is_not_split(share, export):
    net = "net = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 4))"
    result = share(net, f"train(torch.jit.{export})")
    result.is_pythons(part=0, says="Sequential trains on first alone")


def test_the_compiler_may_be_imported_after_the_engine_has_begun(tmp_path):
    with contextlib.closing(Lab(is_warm=False)) as lab:
        result = lab.run(tmp_path, BASE, DIVIDED["torch.compile"])
    result.is_pythons()
    assert "alone:" not in result.output


def test_a_trial_whose_random_gradient_overflows_takes_a_smaller_factor(share):
    """The script's own gradient fits into float16 with its GradScaler's factor."""
    script = """
        optimizer = torch.optim.SGD(track(net := nn.Linear(8, 4)).parameters(), 1e-4)
        scaler = torch.GradScaler("cpu", 1024.0)
        for x in 1000 + torch.randn(16, 12, 8):
            with torch.autocast("cpu", torch.float16):
                loss = net(x).float().mean() / 100
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
    """
    result = share(script)
    assert result.part() > 0.3
    assert result.error < 0.01


def test_three_hosts_take_the_parts_that_were_asked_for(share):
    result = share("train(Net(), steps=40)", parts=(2, 1, 1))
    result.is_pythons(says="first alone would have needed")
    # The first step and two timed ones are undivided.
    assert result.part("bob") == result.part("carol") == pytest.approx(37 / 40 / 4)
    page = (result.folder / "first/report/report.html").read_text()
    assert "Training loss" in page
    assert "carol (CPU, 1 thread) computed 23 %" in page
    losses = [loss for _, loss in result.figures["losses"]]
    assert losses == pytest.approx(result.python["records"][::2], 1e-4)


def test_fixed_parts_wait_for_a_joiner_whose_task_the_first_host_has_withdrawn(share):
    result = share("""
        import time
        class Model(Net):
            def forward(self, x):
                if (x == 2).all():  # a new operation, so the first host repeats the call whole
                    time.sleep(0.5 * (HOST == "bob"))
                    return super().forward(x).tanh()
                return super().forward(x)
        def loss_of(net, x, y):
            return F.cross_entropy(net(x.fill_(2) if train.step == 3 else x), y)
        train(Model(), loss_of)
    """)
    result.is_pythons()
    # The first step, the repeated one and two timed ones are undivided.
    assert result.part() == pytest.approx(16 / 20 / 2)


@pytest.mark.survives("OutOfMemoryError")
def test_a_joiner_with_less_memory_gets_fewer_rows(share):
    result = share("""
        class Model(Net):
            def forward(self, x):
                if HOST == "bob" and len(x) > 4:
                    raise torch.OutOfMemoryError
                return super().forward(x)
        train(Model(), steps=40)
    """)
    result.is_pythons(part=0.2, says="bob has run out of memory, and gets smaller pieces")


UNDIVIDED = {
    "its call also sets penalty": """
        class Model(Net):
            def forward(self, x):
                self.penalty = self.hidden(x).mean().item()
                return super().forward(x)
        train(Model(), lambda net, x, y: F.cross_entropy(net(x), y) * (1 + net.penalty))
    """,
    "its call also sets center": """
        class Model(Net):
            def forward(self, x):
                z = super().forward(x - self.center)
                self.center.data.lerp_(x.mean(0), 0.1)
                return z
        (net := Model()).register_buffer("center", torch.zeros(8))
        train(net)
    """,
    "its pass writes to queue": """
        class Model(Net):
            def forward(self, x):
                self.queue.data[7:19] += x
                return super().forward(x)
        (net := Model()).register_buffer("queue", torch.zeros(4000, 8))
        train(net)
        record(net.queue[:20])
    """,
    "a value from inside its call": """
        def make(kept=[]):
            class Model(Net):
                def forward(self, x):
                    kept.append(self.hidden(x))
                    return self.head(kept[-1])
            return Model(), lambda net, x, y: F.cross_entropy(net(x), y) + kept.pop().std()
        train(*make())
    """,
    "the script's hook on body": """
        (net := Net()).body.register_forward_hook(lambda _, x, z: record(z.mean()))
        train(net)
    """,
    "neither its parameter nor its input": """
        gain = torch.ones(4, requires_grad=True)
        class Model(Net):
            def forward(self, x):
                return super().forward(x) * gain
        train(Model(), extra=[gain])
    """,
    "differentiates its gradient": """
        def loss_of(net, x, y):
            (slope,) = torch.autograd.grad(net(x.requires_grad_()).sum(), x, create_graph=True)
            return slope.square().mean()
        train(Net(), loss_of)
    """,
    "steps inside backward": """
        def update(weight):
            weight.data -= 0.1 * weight.grad
        (net := Net()).body.bias.register_post_accumulate_grad_hook(update)
        train(net)
    """,
    "output 0 changes when the batch is split": """
        class Model(Net):
            def forward(self, x):
                return super().forward(0.7 * x + 0.3 * x[torch.randperm(len(x))])
        train(Model())
    """,
    "split by samples, the gradient of body": """
        class Model(Net):
            def forward(self, x):
                z = self.hidden(x)
                z.register_hook(lambda slope: slope / slope.norm())
                return self.head(z)
        train(Model())
    """,
    "when the batch is split by samples": """
        class Model(Net):
            def forward(self, x):
                return super().forward(x + x.flip(0) if torch.rand(1) < 0.3 else x)
        train(Model())
    """,
    "its call also sets bank": """
        import collections
        class Model(Net):
            def forward(self, x):
                self.bank.append(x.mean(0))
                return super().forward(x - self.bank[0])
        (net := Model()).bank = collections.deque(maxlen=3)
        train(net)
    """,
    "computed from other weights": """
        doubled = lambda net: {name: 2 * weight for name, weight in net.named_parameters()}
        train(Net(), lambda net, x, y: torch.func.functional_call(net, doubled(net), x).std())
    """,
    "reads the gradient of one of its outputs": """
        class Model(Net):
            def forward(self, x):
                return self.head(features := self.hidden(x)), features
        def loss_of(net, x, y):
            z, features = net(x)
            features.register_hook(torch.neg)
            return F.cross_entropy(z, y)
        train(Model(), loss_of)
    """,
    "changes its inputs": """
        class Model(Net):
            def forward(self, x):
                return super().forward(x.mul_(2))
        train(Model(), lambda net, x, y: F.mse_loss(net(x), x[:, :4]))
    """,
    "Batch norm needs 8 samples": "train(nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 4)))",
    "its batch has one sample": "train(Net(), rows=1)",
    "builds no such model there": "train(Net(17 if HOST == 'bob' else 16))",
}


@pytest.mark.parametrize("reason", UNDIVIDED)
def test_what_cannot_be_divided_trains_on_the_first_host_and_says_why(share, reason):
    result = share(UNDIVIDED[reason])
    result.is_pythons(part=0, says=reason)
    assert result.error == 0  # so the checks have left no trace


LATE = {
    "contrastive": """
        class Model(Net):
            factor = 0.0
            def forward(self, x, y):
                z = super().forward(x)
                return F.cross_entropy(z, y) + self.factor * (z * z.roll(1, 0)).mean()
        ramp = lambda net, step: step > 14 and setattr(net, "factor", 0.5)
        train(Model(), lambda net, x, y: net(x, y), ramp)
    """,
    "differentiates its gradient": """
        def loss_of(net, x, y):
            loss = F.cross_entropy(net(x.requires_grad_()), y)
            if train.step > 14:
                loss = loss + torch.autograd.grad(loss, x, create_graph=True)[0].square().sum()
            return loss
        train(Net(), loss_of)
    """,
    "split by samples": """
        class Model(Net):
            def forward(self, x, y, step):
                z = super().forward(x)
                loss = F.cross_entropy(z, y)
                return loss + (z @ z.T).logsumexp(1).mean() if step > 14 else loss
        train(Model(), lambda net, x, y: net(x, y, train.step))
    """,
    "also sets outlier": """
        class Model(Net):
            def forward(self, x):
                if x.max() > 50:
                    self.outlier = x.max().item()
                return super().forward(x)
        def loss_of(net, x, y):
            x[-1, 0] += 99 * (train.step > 14)
            loss = F.cross_entropy(net(x), y)
            record(getattr(net, "outlier", 0))
            return loss
        train(Model(), loss_of)
    """,
}


@pytest.mark.parametrize("reason", LATE)
def test_what_begins_after_the_checks_spoils_no_step(share, reason):
    share(LATE[reason]).is_pythons(says=reason)


FAULTS = {
    "none": ("", "has passed the check"),
    "scale": ("if HOST == 'bob': z.register_hook(lambda slope: 1.1 * slope)", "fails the check"),
    "layer": ("if HOST == 'bob': z = self.head(hidden.detach())", "the gradient of body"),
    "contrastive": ("z, y = z @ z.T, torch.arange(len(z))", "split by samples"),
}


@pytest.mark.parametrize("half", [False, True], ids=["float32", "bfloat16"])
@pytest.mark.parametrize("fault", FAULTS)
def test_the_check_catches_a_planted_fault(share, fault, half):
    line, verdict = FAULTS[fault]
    result = share(f"""
        class Model(Net):
            def forward(self, x, y):
                z = self.head(hidden := F.dropout(self.hidden(x), 0.2))
                {line}
                return F.cross_entropy(z, y)
        train(Model(), torch.autocast("cpu", enabled={half})(lambda net, x, y: net(x, y)), steps=12)
    """)
    assert verdict in result.output
    assert (result.part() == 0, result.error == 0) == (fault != "none",) * 2


def test_the_second_check_sees_a_layer_whose_gradient_was_zero(share):
    result = share("""
        class Model(Net):
            def forward(self, x):
                return self.head(self.hidden(x).detach() if HOST == "bob" else self.hidden(x))
        train(Model(), before=lambda net, step: step < 7 and net.head.weight.data.zero_())
    """)
    result.is_pythons(part=0.1, says="the gradient of body")


def test_later_checks_leave_no_trace_and_find_a_joiner_that_has_gone_wrong(share):
    result = share("""
        from thinwire.share._checking import schedule
        schedule.EVERY = 8
        class Model(Net):
            def forward(self, x):
                z = super().forward(x)
                z.register_hook(lambda slope: slope * (1 + (HOST == "bob" and x[0, 0].item() == 7)))
                return z
        def loss_of(net, x, y):
            x[:, 0] = 7 * (train.step > 14)
            return F.cross_entropy(net(x), y)
        train(Model(), loss_of)
    """)
    result.is_pythons(says="fails the check")


def test_noise_on_the_cpu_leaves_the_batches_as_under_python(share):
    result = share("""
        class Model(Net):
            def forward(self, x):
                z = self.hidden(x)
                return self.head(z + 0 * F.dropout(z + torch.randn_like(z)))
        train(Model(50), lambda net, x, y: net(x[train.step % 5 // 4 :]).square().mean())
    """)
    result.is_pythons(says="dropout and noise get other random numbers")


def test_each_piece_has_its_own_masks(share):
    script = """
        net = track(nn.Sequential(nn.Linear(1, 64), nn.Dropout()))
        masks = set()
        for step in range(8):
            (z := net(torch.ones(6, 1))).sum().backward()
            masks |= set(map(tuple, (z == 0).tolist()))
            net.zero_grad()
        assert len(masks) == 48
    """
    assert share(script, parts=(1, 1, 1)).part("carol") > 0.2


def test_local_batch_norm_has_enough_rows_and_its_running_mean_has_all(share):
    script = """
        class Model(nn.Sequential):
            def forward(self, x):
                assert len(x) >= 8 or not self[0].training or HOST == "bob"
                return super().forward(x)
        train(net := Model(nn.BatchNorm1d(8), nn.Linear(8, 4)), rows=24)
        record(net[0].running_mean, net[0].num_batches_tracked)
    """
    result = share(script, parts=(1, 9), local_norm=True)
    assert "batch norm sees each machine's samples" in result.output
    assert result.part() == pytest.approx(17 / 20 * 16 / 24)
    assert result.shared["records"][-9:] == pytest.approx(result.python["records"][-9:], abs=1e-6)


@pytest.mark.parametrize(
    "use",
    ["pass", "record(kept[0].mean(1))", "loss = loss + logits.square().mean()"],
    ids=["never", "after the step", "in the loss"],
)
def test_logits_beside_a_loss_travel_only_once_they_are_used(share, use):
    result = share(f"""
        class Model(Net):
            def forward(self, x, y):
                z = super().forward(x)
                return z.repeat(1, 5000), F.cross_entropy(z, y)
        kept = []
        def loss_of(net, x, y):
            logits, loss = net(x, y)
            assert logits.shape == (12, 20000)
            if train.step > 14:
                {use}
            kept[:] = [logits]
            return loss
        train(Model(), loss_of)
    """)
    result.is_pythons()
    assert (result.figures["bytes"] < 6 * 20000 * 4) == (use == "pass")


def test_few_bits_keep_close_to_python_on_three_hosts(share):
    script = (
        "train(nn.Sequential(nn.Linear(8, 256), nn.Linear(256, 256), nn.Linear(256, 4)), steps=40)"
    )
    result = share(script, bits=4, parts=(1, 1, 1))
    assert "travel in 4 bits" in result.output
    assert 0 < result.error < 0.03
    assert result.part("first") < 0.4
    assert result.figures["bytes"] < 0.16 * 40 * 4 * 4 * 69_000


def test_parts_by_speed_give_the_same_weights_whatever_they_are(share):
    script = """
        import time
        class Model(Net):
            def forward(self, x):
                time.sleep(0.002 * len(x))
                return super().forward(x)
        train(Model(), steps=40)
    """
    assert share(script, parts=None).error < 1e-4


def test_joiners_are_killed_frozen_and_cut_off_at_200_random_points(share):
    script = """
        RATES = dict(forward=0.1, backward=0.1, receiving=0.05, sending=0.02)
        from thinwire.share._checking import sketch as _check
        from thinwire.share._transport import buckets
        _check.WIDTH, buckets._BUCKET = 61, 64
        class Model(Net):
            def forward(self, x):
                return self.head(Tempt.apply(self.hidden(x)))
        train(Model(), before=revive, steps=380)
    """
    result = share(CHAOS, script, parts=(1, 1, 1), restart=True)
    faults = [line.split()[1:3] for line in (result.folder / "faults").read_text().splitlines()]
    assert len(faults) >= 200
    assert len(set(map(tuple, faults))) == 3 * 4
    result.is_pythons(part=0.08)


def test_calls_are_not_watched_during_a_rest_and_are_again_before_its_end(share):
    script = """
        net, watched = track(nn.Linear(8, 4)), []
        for step in range(30):
            output = net(torch.ones(8, 8))
            watched.append(bool(output.grad_fn.metadata))
            output.sum().backward()
            if HOST == "first":
                from thinwire.share._pool.scheduler import StepState
                ENGINE.pool.scheduler.stay_alone(StepState.TIMED, 30 - ENGINE.pool.clock.passes)
        record(*(step for step in range(30) if watched[step]))
    """
    assert share(script, parts=None).shared["records"] == [0, 1, 2, 3, 26, 27, 28, 29]


def test_a_joiner_that_stalls_with_signs_of_life_is_taken_over(share):
    result = share("""
        import time
        from thinwire.share._pool import pending
        class Model(Net):
            def forward(self, x):
                time.sleep(999 * (HOST == "bob" and x[0, 0].item() == 7))
                return super().forward(x)
        def loss_of(net, x, y):
            if train.step == 15:
                x[:, 0], pending.STALL = 7, 0.1
            return F.cross_entropy(net(x), y)
        train(Model(), loss_of)
    """)
    result.is_pythons(says="bob doesn't answer, so others compute its share")
