"""A name gets the settings that suit the script beside the user's, and keeps a checkpoint's."""

import copy
import re
from dataclasses import replace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from framework_hosts import X, gathered, network, one_model, said, step, vector
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.loop.auto._suited import SuitedSettings
from thinwire.loop.core._running import running
from thinwire.methods import METHODS, Auto, build_method
from thinwire.methods._fitting import RULES, name_of
from thinwire.report import read_record
from thinwire.report.verdict import cautions

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]

NAMES = [name_of(kind) for kind in RULES]
STEPS = 10


def train(folder=None, hooked=False, length=400, **line):
    """The method and the weights. The scheduler is made after the line. With a folder, it saves
    after six steps or resumes from there."""
    net = network()
    model = DistributedDataParallel(net) if hooked else net
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    tw.ddp_hook(model, **line) if hooked else tw.distribute(model, optimizer, **line)
    scheduler = CosineAnnealingLR(optimizer, length)
    first = tw.load(folder, scheduler=scheduler).steps if folder else 0
    for number in range(first, STEPS):
        step(model, optimizer, tw.rank(), number)
        scheduler.step()
        if folder and number == 5:
            tw.save(folder, scheduler=scheduler)
    method = running[0].method if running else None
    tw.finish()
    return method, one_model(net)


def arguments(words):
    return eval(f"dict({words})")


@pytest.mark.parametrize("hooked", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_the_line_repeats_the_run_and_spells_the_published_form(name, hooked):
    with said() as messages:
        method, weights = train(hooked=hooked, length=3000, method=name)
    (line,) = (text for text in gathered(messages())[0] if "runs as" in text)
    assert "for AdamW, 2 ranks and a schedule of 3000" in line
    fitted, _, published = line.partition("runs as ")[2].partition(" (the paper's form is ")
    again, same = train(hooked=hooked, length=3000, **arguments(fitted))
    assert method == again != METHODS[name]()
    assert weights == same or not method.traits.synchronous
    assert bool(published) == (name != "continuous")  # which is no paper's method
    if published:
        assert arguments(published[:-1]) == {"method": f"{name}:paper"}


ONE_SETTING = {
    "topk": {"warmup": 2},
    "gtopk": {"lr_scale": 1.2},  # which the class refuses without select="updates"
    "oktopk": {"density": 0.5},
    "lags": {"merge": 0},
    "saps": {"window": 5},
    "odsgd": {"warmup": 2},
    "adsp": {"rate": "fixed"},
    "ashl": {"pace": "speed"},
    "diloco": {"up": "bf16"},
    "continuous": {"signs": False},
}


@pytest.mark.parametrize("name", NAMES)
def test_a_setting_overrides_only_itself_and_the_line_has_all_others(name):
    own, hooked = ONE_SETTING[name], NAMES.index(name) % 2
    suited, _ = train(hooked=hooked, method=name)
    with said() as messages:
        method, _ = train(hooked=hooked, method=name, **own)
    assert method == replace(suited, **own) != suited
    (line,) = (text for text in gathered(messages())[0] if "runs as" in text)
    printed = arguments(line.partition("runs as ")[2].partition(" (the paper")[0])
    assert build_method(printed.pop("method"), printed) == method


@pytest.mark.parametrize("name", ["gtopk", "lags", "diloco"])
def test_the_paper_s_form_gets_nothing_added_and_takes_further_settings(name):
    own = {"every": 3} if name == "diloco" else {"density": 0.5}
    with said() as messages:
        method, _ = train(method=f"{name}:paper", **own)
    assert method == METHODS[name](**own, **{"adaptive": True} if name == "lags" else {})
    assert not [text for text in messages() if "runs as" in text]


@pytest.mark.parametrize("name", ["gtopk", "lags"])
def test_a_hook_that_selects_from_gradients_sends_during_backward_at_a_suited_density(name):
    model = DistributedDataParallel(net := network())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    with said() as messages, tw.ddp_hook(model, method=name, select="gradients") as hook:
        for number in range(3):
            step(model, optimizer, tw.rank(), number)
            one_model(net)
        assert hook.is_on_buckets == (name == "gtopk")
        assert hook.method == METHODS[name](density={"gtopk": 0.07, "lags": 0.061}[name])
    assert sum("runs as" in text for text in gathered(messages())[0]) == 1
    assert vector(net) != vector(network())


def test_lags_gets_suited_settings_beside_the_number_of_passes():
    model = network()
    with tw.distribute(model, torch.optim.SGD(model.parameters()), method="lags", accumulate=2):
        assert running[0].method.select == "updates"


def test_a_script_that_needs_buckets_keeps_the_given_density():
    model = DistributedDataParallel(network())
    outside = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([*model.parameters(), outside], lr=0.05)
    with said() as messages, tw.ddp_hook(model, method="topk", density=0.5) as hook:
        step(model, optimizer, tw.rank(), 0)
        assert hook.method == METHODS["topk"](density=0.5)
    assert any("It can't select from updates" in text for text in gathered(messages())[0])


def test_a_checkpoint_brings_the_added_settings_but_replaces_no_given_one():
    method, weights = train("saved", method="gtopk", warmup=2)
    assert train("saved", length=40_000, method="gtopk", warmup=2) == (method, weights)
    with pytest.raises(tw.InputError, match="warmup=2"):
        train("saved", method="gtopk", warmup=3)
    tw.finish()


def test_a_hook_keeps_a_given_setting_that_differs_from_its_checkpoint_s_and_warns():
    def run(density, numbers, saved=()):
        model = DistributedDataParallel(network())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with tw.ddp_hook(model, method="gtopk", density=density) as hook:
            for part, state in zip((model, optimizer), saved, strict=False):
                part.load_state_dict(state)
            for number in numbers:
                step(model, optimizer, tw.rank(), number)
            assert hook.method == METHODS["gtopk"](density=density, select="updates")
            with hook.shared():
                return copy.deepcopy([model.state_dict(), optimizer.state_dict()])

    saved = run(0.5, range(3))
    with said() as messages:
        run(0.25, range(3, 6), saved)
    assert any("saved with GTopK(density=0.5" in text for text in gathered(messages())[0])


@pytest.mark.parametrize("static_graph", [False, True])
def test_a_hook_without_a_method_is_auto_and_resumes_as_that(static_graph):
    def run(numbers, saved=(), **line):
        model = DistributedDataParallel(network(), static_graph=static_graph)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
        with tw.ddp_hook(model, **line) as hook:
            assert line or hook.asked == Auto()
            for part, state in zip((model, optimizer), saved, strict=False):
                part.load_state_dict(state)
            for number in numbers:
                step(model, optimizer, tw.rank(), number)
            return copy.deepcopy([model.state_dict(), optimizer.state_dict()])

    fast_link = mock.patch("thinwire.loop.base._links.time_all_reduce", return_value=(0.0, 1e-9))
    with fast_link, said() as messages:
        resumed = run(range(2, 4), run(range(2)))
    assert vector(resumed[0]) == pytest.approx(vector(run(range(4), method="ddp")[0]), abs=1e-6)
    assert not [text for text in messages() if re.search("lossy|without one|restarts", text)]


def test_a_setting_without_its_method_is_refused():
    with pytest.raises(tw.InputError, match='density is not a setting of "auto"'):
        tw.ddp_hook(network(), density=0.01)


def test_a_longer_training_exchanges_less_and_the_ranks_agree_on_the_shortest():
    short, long = (train(length=length, method="gtopk")[0] for length in (400, 40_000))
    assert long.density == 0.01 < short.density
    assert train(length=(40_000, 400)[tw.rank()], method="gtopk")[0] == short


@pytest.mark.parametrize("published", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_a_resumed_run_keeps_the_settings_of_its_checkpoint(name, published):
    method, weights = train("saved", method=METHODS[name]() if published else name)
    resumed, same = train("saved", length=40_000, method=name)
    assert resumed == method
    assert weights == same or not method.traits.synchronous


@pytest.mark.parametrize("was_slow", [False, True])
def test_a_run_resumes_with_its_traffic_on_another_link(was_slow):
    with mock.patch.object(SuitedSettings, "_is_slow", return_value=was_slow):
        method, _ = train("saved", method="adsp")
    with mock.patch.object(SuitedSettings, "_is_slow", return_value=not was_slow):
        resumed, _ = train("saved", method="adsp")
    assert resumed == method
    assert (method.down == "topk") == was_slow


@pytest.mark.parametrize("static_graph", [False, True])
@pytest.mark.parametrize("first", ["gtopk", METHODS["gtopk"]()], ids=["bare", "published"])
def test_a_ddp_script_resumes_on_buckets_if_it_saved_there(first, static_graph):
    def run(method, numbers, saved=None):
        model = DistributedDataParallel(network(), static_graph=static_graph)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
        with tw.ddp_hook(model, method=method):
            for part, state in zip((model, optimizer), saved or (), strict=False):
                part.load_state_dict(state)
            for number in numbers:
                step(model, optimizer, tw.rank(), number)
            dist.barrier()
            return copy.deepcopy([model.state_dict(), optimizer.state_dict()])

    resumed = run("gtopk", range(7, 10), run("gtopk", range(4, 7), run(first, range(4))))
    assert vector(resumed[0]) == vector(run(first, range(10))[0])


@pytest.mark.parametrize("name", ["topk", "gtopk", "oktopk", "lags"])
def test_rank_0_may_evaluate_and_save_alone(name):
    model = DistributedDataParallel(net := network())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with said() as messages, tw.ddp_hook(model, method=name):
        for _ in range(2):
            model.train()
            for number in DataLoader(range(5)):
                step(model, optimizer, tw.rank(), int(number))
            if tw.rank() == 0:
                with torch.no_grad():
                    net.eval()(X[0, 0])
                torch.save(net.state_dict(), "model.pt")
    weights = one_model(net)
    assert tw.rank() or vector(torch.load("model.pt")) == weights
    assert not [text for text in messages() if "own model" in text]


def test_a_loop_may_weigh_its_ranks_and_take_no_step_on_one():
    def weights(steps, amount):
        model = network()
        with tw.distribute(model, torch.optim.SGD(model.parameters(), 0.05), method="topk") as pair:
            for number in range(steps):
                if amount:
                    tw.weigh(amount)
                step(*pair, tw.rank(), number)
        return one_model(model)

    assert weights(3, 1 + tw.rank()) != weights(3, 1) == weights(3, 0)
    assert weights(3 * tw.rank(), 0) != vector(network())


@pytest.mark.parametrize("hooked", [False, True])
def test_a_warning_comes_early_also_from_a_schedule_of_epochs_and_is_recorded(hooked):
    model = DistributedDataParallel(network()) if hooked else network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    scheduler = CosineAnnealingLR(optimizer, 20)
    line = {"method": "gtopk", "density": 0.01}
    tw.ddp_hook(model, **line) if hooked else tw.distribute(model, optimizer, record="run", **line)
    with said() as messages:
        for number, _ in zip(range(5), DataLoader(range(20)), strict=False):
            step(model, optimizer, tw.rank(), number)
    scheduler.step()
    tw.finish()
    if tw.rank() == 0:
        (warning,) = (text for text in messages() if "has only 400 steps" in text)
        assert hooked or cautions(read_record("run")) == [f"Warning: {warning}."]


def fine_tune(steps, kind=torch.optim.AdamW, **line):
    """The held-out loss of a regression, and rank 0's warnings."""
    torch.manual_seed(0)
    model = nn.Linear(32, 32)
    true = model.weight.detach().T + torch.randn(32, 32) / 8
    optimizer = kind(model.parameters(), lr=2.0 if kind is torch.optim.SGD else 0.015)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)

    def loss(x):
        return (model(x) - x @ true - 0.2 * torch.randn(x.shape)).square().mean()

    with said() as messages, tw.distribute(model, optimizer, **line):
        torch.manual_seed(1 + tw.rank())
        for _ in range(steps):
            optimizer.zero_grad()
            loss(torch.randn(16, 32)).backward()
            optimizer.step()
            scheduler.step()
    advice = [text for text in gathered(messages())[0] if re.search("Take|Leave out", text)]
    return loss(torch.randn(2000, 32)).item(), advice


HARMFUL = {
    **{name: (60, {"method": METHODS[name](density=0.01)}) for name in [*NAMES[:4], "saps"]},
    "SGD": (60, {"method": "gtopk:paper", "density": 0.01, "kind": torch.optim.SGD}),
    "one setting": (60, {"method": "gtopk", "density": 0.01}),
    "the paper's DiLoCo": (90, {"method": "diloco:paper", "every": 30}),
    "strong momentum": (90, {"method": "diloco", "every": 9, "outer_lr": 1, "outer_momentum": 0.6}),
    "no rule": (90, {"method": "streaming"}),
    "one round": (30, {"method": "localsgd", "every": 100, "kind": torch.optim.SGD}),
    "sparse rounds": (60, {"method": "sparseloco"}),
    "out of reach": (15, {"method": "saps", "kind": torch.optim.SGD}),
}


@pytest.mark.parametrize("case", HARMFUL)
def test_following_a_warning_lowers_the_loss_and_ends_the_warning(case):
    steps, line = HARMFUL[case]
    before, (warning,) = fine_tune(steps, **line)
    advice = arguments(
        re.search(r"Take (.*?), or", warning)[1].replace(" and", ",").replace(" with", ",")
    )
    kept = {key: value for key, value in line.items() if key == "kind" or "method" not in advice}
    after, warnings = fine_tune(steps, **kept | advice)
    assert after < before
    assert not [text for text in warnings if "it needs about" not in text]


def test_odsgd_ends_lower_without_the_setting_that_it_warns_of():
    before, (warning,) = fine_tune(40, method="odsgd", local_momentum=0)
    assert "Leave out local_momentum" in warning
    assert fine_tune(40, method="odsgd")[0] < before


def test_batch_norm_is_named_only_for_long_rounds_and_recomputing_it_then_lowers_the_loss():
    def trained(method, **line):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with said() as messages, tw.distribute(model, optimizer, method=method, **line):
            for number in range(40):
                step(model, optimizer, tw.rank(), number)
        return model, "update_bn" in "".join(gathered(messages())[0])

    def loss():
        x = X[2].flatten(0, 1)
        return (model.eval()(x)[:, 0] - x.sum(1)).square().mean().item()

    assert not trained("diloco")[1]
    model, warns = trained("diloco:paper", every=40)
    before = loss()
    torch.optim.swa_utils.update_bn(X[:2].flatten(1, 2), model)
    assert warns
    assert loss() < before
