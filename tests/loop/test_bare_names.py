"""A name without settings gets those that suit the script, says which, and keeps a checkpoint's."""

import copy
import re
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
from thinwire.loop.auto._bare import BareName
from thinwire.loop.core._running import running
from thinwire.methods import METHODS
from thinwire.methods._fitting import PAPERS_FORMS, RULES, name_of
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
        settings = arguments(published[:-1])
        kind = METHODS[settings.pop("method")]
        assert kind(**settings) == kind(**PAPERS_FORMS[kind])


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
    with mock.patch.object(BareName, "_is_slow", return_value=was_slow):
        method, _ = train("saved", method="adsp")
    with mock.patch.object(BareName, "_is_slow", return_value=not was_slow):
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
    **{name: (60, {"method": name, "density": 0.01}) for name in [*NAMES[:4], "saps"]},
    "SGD": (60, {"method": "gtopk", "density": 0.01, "kind": torch.optim.SGD}),
    "the paper's DiLoCo": (90, {"method": "diloco", "every": 30}),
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
    def trained(**line):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with said() as messages, tw.distribute(model, optimizer, method="diloco", **line):
            for number in range(40):
                step(model, optimizer, tw.rank(), number)
        return model, "update_bn" in "".join(gathered(messages())[0])

    def loss():
        x = X[2].flatten(0, 1)
        return (model.eval()(x)[:, 0] - x.sum(1)).square().mean().item()

    assert not trained()[1]
    model, warns = trained(every=40)
    before = loss()
    torch.optim.swa_utils.update_bn(X[:2].flatten(1, 2), model)
    assert warns
    assert loss() < before
