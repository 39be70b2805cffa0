"""`auto` takes local steps only with an optimizer that keeps the averages."""

import contextlib
import io
import warnings
from functools import partial

import odd_optimizers as odd
import pytest
import torch
from schedulefree import AdamWScheduleFree

import thinwire as tw
from thinwire.loop.auto import _merges
from thinwire.loop.base import _links
from thinwire.loop.core._running import running
from thinwire.loop.core._timing import StepTimer
from thinwire.methods import SSGD, Continuous
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

FAST, SLOW = 0.001, 20.0
"""Seconds of an exchange; a step takes 1."""

UNDOING = {
    "masters": {"make": odd.Masters},
    "masters at a high rate": {"make": partial(odd.Masters, lr=0.03)},
    "masters of bf16": {"make": partial(odd.Masters, lr=1e-6), "dtype": torch.bfloat16},
    "masters after rates of zero": {"make": odd.Masters, "idle": 2},
    "masters after rates of zero for long": {"make": odd.Masters, "idle": 100},
    "masters after a skipped step": {"make": odd.Masters, "skipped": 1},
    "hidden masters": {"make": odd.HiddenMasters},
    "madgrad": {"make": odd.Madgrad},
}
KEEPING = {
    "adam": {"make": odd.Adam},
    "a high rate": {"make": partial(odd.Adam, lr=0.03)},
    "a first rate of zero": {"make": odd.Adam, "idle": 1},
    "rates of zero for long": {"make": odd.Adam, "idle": 100},
    "a skipped step": {"make": odd.Adam, "skipped": 1},
    "schedule-free": {"make": AdamWScheduleFree},
    "schedule-free with a warm-up": {"make": partial(AdamWScheduleFree, warmup_steps=100)},
    "schedule-free after a rate of zero": {"make": AdamWScheduleFree, "idle": 1},
    "lookahead": {"make": odd.Lookahead},
    "prodigy": {"make": odd.Prodigy},
    "kahan": {"make": partial(odd.Kahan, lr=1e-5), "dtype": torch.bfloat16},
    "clamping": {"make": odd.Clamping},
}


def with_timer(params):
    optimizer = torch.optim.Adam(params)
    optimizer.register_step_post_hook(lambda *_: None)
    return optimizer


def train(method, make, exchange=SLOW, dtype=torch.float32, idle=0, skipped=None, **settings):
    """The weights before the training's end, its method, the lines and the warnings."""
    clock, stop = [0.0], settings.pop("stop", 16)
    slow_after = settings.pop("slow_after", stop)
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 32).to(dtype)
    optimizer = make(model.parameters())
    getattr(optimizer, "train", bool)()
    group = optimizer.param_groups[0]
    rate = group["lr"]
    with (
        pytest.MonkeyPatch.context() as patch,
        contextlib.redirect_stderr(io.StringIO()) as lines,
        warnings.catch_warnings(record=True, action="always") as caught,
    ):
        patch.setattr(StepTimer, "_busy", lambda _: clock[0])
        patch.setattr(StepTimer, "_all_waits", lambda _: SLOW * max(clock[0] - slow_after, 0))
        patch.setattr(
            _links, "time_all_reduce", lambda *_: (0.0, SLOW if clock[0] > slow_after else exchange)
        )
        with tw.distribute(model, optimizer, method=method, **settings):
            for step in range(stop):
                seed = torch.Generator().manual_seed(2 * step + tw.rank())
                x = torch.randn(4, 64, generator=seed).to(dtype)
                group["lr"] = 0.0 if step < idle else rate
                optimizer.zero_grad()
                (model(x) - x[:, :32]).square().mean().backward()
                clock[0] += 1
                if step != skipped:
                    optimizer.step()
            weights, last = model.weight.detach().clone(), running[0].method
    return {
        "weights": weights,
        "method": last,
        "lines": lines.getvalue(),
        "warnings": [
            str(warning.message) for warning in caught if "undoes" in str(warning.message)
        ],
    }


def trainings(rank, size):
    runs = {name: train("auto", **case) for name, case in (UNDOING | KEEPING).items()}
    for name in ("masters", "madgrad"):
        runs[f"ssgd, {name}"] = train("ssgd", **UNDOING[name])
        runs[f"continuous, {name}"] = train("continuous", **UNDOING[name])
    runs["continuous, adam"] = train("continuous", odd.Adam)
    for name, make in (("adam", odd.Adam), ("masters", odd.Masters)):
        runs[f"fast, {name}"] = train("auto", make, FAST)
        runs[f"slower, {name}"] = train("auto", make, FAST, slow_after=8, stop=96)
        runs[f"localsgd, {name}"] = train("localsgd", make, every=8)
    runs["masters in a hook"] = train("auto", odd.hooked_masters, stop=200)
    runs["ssgd, masters in a hook"] = train("ssgd", odd.hooked_masters, stop=200)
    runs["a timer"] = train("auto", with_timer, stop=1)
    runs["a timer, later"] = train("auto", with_timer)
    runs["ssgd, adam"] = train("ssgd", odd.Adam)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_merges, "_may_undo", lambda _: False)
        runs["localsgd, unwatched"] = train("localsgd", odd.Adam, every=8)
    return runs


@pytest.fixture(scope="module")
def ranks():
    runs = run_processes(trainings, 2)
    assert all(isinstance(own, dict) for own in runs), runs
    return runs


@pytest.mark.parametrize("name", [*UNDOING, "slower, masters"])
def test_an_optimizer_that_undoes_merges_keeps_one_model_and_a_line_says_why(ranks, name):
    first, second = (runs[name] for runs in ranks)
    compress = "none" if "bf16" in name else "bf16"
    assert first["method"] == second["method"] == SSGD(compress=compress)
    assert first["weights"].equal(second["weights"])
    assert first["lines"].count("computes the weights from its own state") == 1
    assert not first["warnings"]


@pytest.mark.parametrize("name", ["masters", "madgrad"])
def test_that_model_is_ddps(ranks, name):
    torch.manual_seed(0)
    start = torch.nn.Linear(64, 32).weight
    exact = ranks[0][f"ssgd, {name}"]["weights"]
    assert (ranks[0][name]["weights"] - exact).norm() < 0.02 * (exact - start).norm()


@pytest.mark.parametrize("name", [*KEEPING, "slower, adam"])
def test_other_optimizers_get_local_steps(ranks, name):
    for runs in ranks:
        assert isinstance(runs[name]["method"], Continuous)
        assert not runs[name]["warnings"]


@pytest.mark.parametrize("name", ["adam", "masters"])
def test_steps_that_stay_exact_keep_their_bits(ranks, name):
    assert ranks[0][f"fast, {name}"]["weights"].equal(ranks[0][f"ssgd, {name}"]["weights"])


def test_a_hook_costs_no_exact_step(ranks):
    for runs in ranks:
        assert isinstance(runs["a timer"]["method"], Continuous)
        assert isinstance(runs["a timer, later"]["method"], Continuous)
        assert not runs["a timer, later"]["warnings"]


def test_a_hook_that_undoes_merges_gets_exact_steps_after_the_first_few(ranks):
    torch.manual_seed(0)
    start = torch.nn.Linear(64, 32).weight
    exact = ranks[0]["ssgd, masters in a hook"]["weights"]
    for runs in ranks:
        run = runs["masters in a hook"]
        assert (run["method"], run["warnings"]) == (SSGD(compress="bf16"), [])
        # Ranks that had gone on with local steps would be further away than the start is.
        assert (run["weights"] - exact).norm() < 0.25 * (exact - start).norm()
    assert ranks[0]["masters in a hook"]["lines"].count("from its own state") == 1


def test_a_named_method_warns_once(ranks):
    for name in ("continuous, masters", "continuous, madgrad", "localsgd, masters"):
        assert [len(runs[name]["warnings"]) for runs in ranks] == [1, 0]
    assert not ranks[0]["continuous, adam"]["warnings"]


def test_a_probe_takes_its_shift_back(ranks):
    probed, plain = (ranks[0][f"localsgd, {name}"]["weights"] for name in ("adam", "unwatched"))
    torch.testing.assert_close(probed, plain, rtol=0, atol=1e-6)
