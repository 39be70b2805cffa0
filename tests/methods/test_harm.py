"""Settings that do harm are named, with settings that work."""

import ast
import re
import warnings

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.methods import build_method
from thinwire.methods.harm import Cautions, SettingsWarning
from thinwire.testing.processes import run_processes


def told(name, size=2, steps=0, model=None, rank=0, **settings):
    with warnings.catch_warnings(record=True, action="always") as caught:
        cautions = Cautions(build_method(name, settings), rank, size)
        cautions.begin(model or nn.Linear(1, 1))
        for _ in range(2):
            cautions.length(steps)
    return [str(each.message) for each in caught]


def advised(text):
    """The settings after "Take", up to the offer of auto."""
    pairs = re.findall(r'(\w+)=("\w+"|[\d.]+)', text.partition("Take ")[2].partition(", or")[0])
    return {key: ast.literal_eval(value) for key, value in pairs}


@pytest.mark.parametrize(
    ("name", "steps", "settings"),
    [
        ("diloco", 90, {}),
        ("diloco", 450, {}),
        ("streaming", 200, {}),
        ("slowmo", 20, {}),
        ("sparseloco", 120, {}),
        ("topk", 120, {"density": 0.001, "warmup": 0}),
        ("localsgd", 50, {"every": 100}),
    ],
)
def test_a_short_training_is_told_once_and_the_advice_is_quiet(name, steps, settings):
    (text,) = told(name, steps=steps, **settings)
    assert told(name, steps=steps, rank=1, **settings) == []
    assert told(name, steps=100_000, **settings) == []
    better = advised(text)
    assert better
    better = better if "method" in better else settings | better
    assert told(better.pop("method", name), steps=steps, **better) == []


@pytest.mark.parametrize("name", ["diloco", "sparseloco", "topk", "powersgd"])
def test_a_method_that_acts_in_one_process_says_so(name):
    model = nn.Linear(1, 1)
    with pytest.warns(SettingsWarning, match='even in one process.*method="auto"'):
        tw.distribute(model, torch.optim.SGD(model.parameters(), 0.1), method=name)
    tw.finish()


@pytest.mark.parametrize("name", ["auto", "alone", "ssgd", "ddp", "localsgd"])
def test_a_plain_loop_in_one_process_is_quiet(name):
    assert told(name, size=1, steps=10) == []


def test_local_steps_beside_batch_norm_name_update_bn():
    model = nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(1))
    assert "update_bn" in told("diloco", model=model)[0]
    assert told("ssgd", model=model) == []
    model[1].eval()
    assert told("diloco", model=model) == []


def fine_tune(method, **settings):
    torch.manual_seed(0)
    model = nn.Linear(64, 64)
    true = model.weight.detach().T + torch.randn(64, 64) / 16
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 90)

    def loss(x):
        return (model(x) - x @ true - 0.2 * torch.randn(x.shape)).square().mean()

    with tw.distribute(model, optimizer, method=method, **settings):
        torch.manual_seed(1 + tw.rank())
        for _ in range(90):
            optimizer.zero_grad()
            loss(torch.randn(16, 64)).backward()
            optimizer.step()
            scheduler.step()
    return loss(torch.randn(2000, 64)).item()


def three_fine_tunes(rank, size, better):
    with warnings.catch_warnings(record=True, action="always") as caught:
        losses = fine_tune("ssgd"), fine_tune("diloco:paper", every=30), fine_tune(**better)
    return losses, [str(each.message) for each in caught if each.category is SettingsWarning]


@pytest.mark.distributed
def test_the_advised_settings_bring_a_short_diloco_near_dense_training():
    (text,) = told("diloco", steps=90)
    (dense, defaults, better), said = run_processes(three_fine_tunes, 2, advised(text))[0]
    assert [warning.partition("Take")[0] for warning in said] == [text.partition("Take")[0]]
    assert defaults > 3 * dense
    assert better < 1.15 * dense


@pytest.mark.slow
def test_one_process_ends_lower_as_the_plain_loop_that_its_warning_advises():
    with pytest.warns(SettingsWarning, match='use method="auto"'):
        assert fine_tune("auto") < fine_tune("topk")
