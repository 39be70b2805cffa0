"""Batch norm under share sees the whole batch, whatever becomes of a joiner."""

import pytest
import torch
from share_lab import CHAOS, Lab
from simulated_card import needs_card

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
    def __init__(self, norm=nn.BatchNorm2d, **options):
        super().__init__()
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Conv2d(3, 3, 3, padding=1), norm(3, **options), nn.SiLU(inplace=True))
            for _ in range(3)
        )
        self.head = nn.Sequential(nn.Flatten(), nn.BatchNorm1d(12), nn.Linear(12, 4))
    def branch(self, block, x):
        return block(x)
    def forward(self, x):
        for block in self.blocks:
            x = x + self.branch(block, x)
        return self.head(x)

def train(net, loss_of=None, before=lambda: None, steps=14, device="cpu"):
    optimizer = torch.optim.SGD(track(net.to(device)).parameters(), 0.02, 0.5)
    generator = torch.Generator().manual_seed(1)
    for train.step in range(steps):
        x = torch.randn(33, 3, 2, 2, generator=generator).add(2).to(device)
        y = x.flatten(1)[:, :4].argmax(1)
        before()
        optimizer.zero_grad()
        loss = loss_of(net, x, y) if loss_of else F.cross_entropy(net(x), y)
        loss.backward()
        record(loss)
        optimizer.step()
    record(*net.buffers())
"""

WHOLE = {
    "a residual network": "train(Net())",
    "no weights, and a cumulative mean": "train(Net(affine=False, momentum=None))",
    "frozen layers": """
        net = Net(nn.SyncBatchNorm)
        net.blocks[0].requires_grad_(False)
        net.blocks[1][1].eval()
        net.blocks[2][1].requires_grad_(False)
        train(net)
    """,
    "a layer and the model are used twice": """
        net = Net()
        net.blocks[2] = net.blocks[0]
        train(net, lambda net, x, y: F.cross_entropy(net(x) - net(-x), y))
    """,
    "gradients of the input and of one layer": """
        def loss_of(net, x, y):
            loss = F.cross_entropy(net(x.requires_grad_()), y)
            for leaf in (x, net.blocks[2][0].weight):
                record(*torch.autograd.grad(loss, leaf, retain_graph=True))
            return loss
        train(Net(), loss_of)
    """,
    "a late gradient penalty": """
        def loss_of(net, x, y):
            loss = F.cross_entropy(net(x.requires_grad_()), y)
            if train.step > 11:
                loss = loss + torch.autograd.grad(loss, x, create_graph=True)[0].norm()
            return loss
        train(Net(), loss_of)
    """,
    "a host has no rows for a layer": """
        class Model(Net):
            def forward(self, x, chosen):
                z = x.clone()
                z[chosen] = self.blocks[0](x[chosen])
                return self.head(z)
        chosen = lambda: torch.arange(33) >= 20 * (train.step > 10)
        train(Model(), lambda net, x, y: F.cross_entropy(net(x, chosen()), y))
    """,
    "an output that is read late": """
        class Model(Net):
            def forward(self, x):
                return (z := super().forward(x)), z.repeat(1, 100)
        def loss_of(net, x, y):
            z, large = net(x)
            if train.step > 11:
                record(large.mean(1))
            return F.cross_entropy(z, y)
        train(Model(), loss_of)
    """,
}


@pytest.mark.parametrize("name", WHOLE)
def test_weights_and_statistics_are_those_of_python(share, name):
    result = share(WHOLE[name], parts=(2, 1, 1))
    result.is_pythons(says="batch norm sees the whole batch")
    assert "unlike" not in result.output
    assert "again" not in result.output


def test_local_statistics_give_other_weights(share):
    result = share("train(Net())", local_norm=True)
    assert "since the run has --local-norm" in result.output
    assert result.error > 0.01


def test_in_bfloat16_the_weights_are_nearer_to_pythons_than_with_local_statistics(share):
    script = """
        train(Net(), torch.autocast("cpu")(lambda net, x, y: F.cross_entropy(net(x), y)))
    """
    whole = share(script)
    assert whole.part() > 0.25
    assert whole.error < share(script, local_norm=True).error / 5


@needs_card
def test_cards_and_a_cpu_take_turns(share):
    script = """
        from simulated_card import simulate_card
        train(Net(), steps=4, device="cpu" if HOST == "carol" else simulate_card().device)
    """
    share(script, parts=(1, 1, 1)).is_pythons(says="batch norm sees the whole batch")


LOCAL = {
    "a checkpoint computes it again": """
        from torch.utils.checkpoint import checkpoint
        Net.branch = lambda self, block, x: checkpoint(block, x, use_reentrant=False)
        train(Net())
    """,
    "the model calls it on groups of samples": """
        Net.branch = lambda self, block, x: torch.cat([block(rows) for rows in x.split(8)])
        train(Net())
    """,
    "the machines choose different layers": """
        Net.branch = lambda self, block, x: block(x) if torch.rand(()) > 0.3 else 0
        train(Net(), steps=30)
    """,
    "a layer computes its statistics by its own code": """
        class Norm(nn.BatchNorm2d):
            def forward(self, x):
                mean = x.mean((0, 2, 3)) if self.training else self.running_mean
                self.running_mean.lerp_(mean.detach().clone(), 0.1)
                return x - mean[:, None, None]
        train(Net(Norm))
    """,
    "only some machines' losses reach one of its layers": """
        class Model(Net):
            def forward(self, x, labelled):
                losses = [block(x).mean((1, 2, 3)) for block in self.blocks]
                rare = losses[1] if labelled.any() else losses[1].detach()
                return losses[0] + (losses[2] + rare) * labelled
        train(Model(), lambda net, x, y: net(x, torch.arange(33) > 29).mean())
    """,
    "the script compiles": 'train(torch.compile(Net(), backend="eager"))',
}


@pytest.mark.parametrize("reason", LOCAL)
def test_a_batch_stays_whole_where_batch_norm_could_not_see_all_of_it(share, reason):
    result = share(LOCAL[reason])
    assert "trains on first alone: its batch norm would see only a part" in result.output
    assert f"since {reason}. --local-norm allows that" in result.output
    if "choose" not in reason:  # whose layers are random, and may agree for a few steps
        result.is_pythons(part=0)
        assert "unlike on one PC" not in result.output


def test_with_local_norm_a_compiled_models_batch_is_split(share):
    result = share(LOCAL["the script compiles"], local_norm=True)
    assert "since the run has --local-norm" in result.output
    assert result.part() > 0.2


def test_a_layer_that_only_a_backward_function_skips_is_named_and_ends_the_split(share):
    result = share("""
        class Gate(torch.autograd.Function):
            forward = staticmethod(lambda ctx, x, on: setattr(ctx, "on", bool(on)) or x.clone())
            backward = staticmethod(lambda ctx, x: (x if ctx.on else None, None))
        class Model(Net):
            def forward(self, x, labelled):
                losses = [block(x).mean((1, 2, 3)) for block in self.blocks]
                return losses[0] + (losses[2] + Gate.apply(losses[1], labelled.any())) * labelled
        train(Model(), lambda net, x, y: net(x, torch.arange(33) > 29).mean())
    """)
    assert "is inexact, since only some machines' losses reach" in result.output
    assert "trains on first alone" in result.output


@pytest.mark.parametrize("weights", ["*net.blocks.parameters()", "x[0].weight for x in net.blocks"])
def test_a_layer_that_one_loss_misses_is_noticed_where_the_script_names_weights(share, weights):
    reason = "only some machines' losses reach one of its layers"
    script = f"""
        def train_named(net, loss_of, backward=torch.Tensor.backward):
            torch.Tensor.backward = lambda loss: backward(loss, inputs=[{weights}])
            train(net, loss_of)
    """
    result = share(script, LOCAL[reason].replace("train(", "train_named("))
    result.is_pythons(part=0, says=reason)


@pytest.mark.parametrize("fault", ["x * torch.nan", "1 / 0"])
@pytest.mark.survives("ZeroDivisionError")
def test_a_takeover_in_the_middle_of_backward_has_the_joiners_masks(share, fault):
    script = """
        class Fault(torch.autograd.Function):
            forward = staticmethod(lambda _, x: x.clone())
            backward = staticmethod(lambda _, x: {} if HOST == "bob" and net.step == 12 else x)
        Net.branch = lambda self, block, x: block(F.dropout(Fault.apply(x)))
        train(net := Net(), before=lambda: setattr(net, "step", train.step))
    """
    sound = share(script.format("x"))
    result = share(script.format(fault))
    assert "first computes the share of bob again" in result.output
    torch.testing.assert_close(result.shared["weights"], sound.shared["weights"], atol=1e-6, rtol=0)


def test_a_joiner_goes_on_after_an_error_that_the_script_catches_in_backward(share):
    share("""
        class Fault(torch.autograd.Function):
            forward = staticmethod(lambda _, x: x.clone())
            backward = staticmethod(lambda _, x: 1 / 0 if os.environ.pop("FAULT", "") else x)
        Net.branch = lambda self, block, x: Fault.apply(block(x))
        def loss_of(net, x, y):
            if train.step == 2:
                z = net(x)
                os.environ["FAULT"] = "now"
                try:
                    z.square().sum().backward()
                except ZeroDivisionError:
                    net.zero_grad()
            return F.cross_entropy(net(x), y)
        train(Net(), loss_of)
    """).is_pythons()


def test_the_time_of_a_call_that_is_repeated_whole_counts_as_lost(share):
    result = share("""
        from thinwire.share import _time
        from thinwire.share._by_rows import norm_exchange
        from thinwire.share._pool.scheduler import Scheduler
        os.lost, plain = 0.0, _time.now
        def lose(*_):
            os.lost += 10
            raise norm_exchange.JoinerLostError
        norm_exchange.Lockstep.others, _time.now = lose, lambda: plain() + os.lost
        Scheduler.note_shared = lambda self, kind, work, seconds, _: print(f"lost {seconds >= 10}")
        train(Net(), steps=4)
    """)
    result.is_pythons(part=0, says="lost True")


def test_joiners_are_killed_frozen_and_cut_off_between_the_layers(share):
    script = """
        RATES = dict(forward=0.02, backward=0.12, receiving=0.002, sending=0.002)
        from thinwire.share._checking import sketch as _check
        _check.WIDTH = 61
        Net.branch = lambda self, block, x: Tempt.apply(block(x))
        train(Net(), before=revive, steps=90)
    """
    result = share(CHAOS, script, parts=(1, 1, 1), restart=True)
    assert (result.folder / "faults").read_text().count("backward") >= 10
    result.is_pythons(part=0.08)
