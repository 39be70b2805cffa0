"""What a script has changed since its checkpoint is applied or named."""

import shutil
import warnings
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import thinwire as tw
from thinwire.checkpoints._writing import wait_for_writers
from thinwire.errors import InputError
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def train(folder, steps, schedule=None, wrap=lambda x: x, method="ssgd", load=None, **settings):
    """Resume, and save after each step. Returns the start, the settings and the weights."""
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2))
    optimizer = torch.optim.AdamW(model.parameters(), **settings)
    kept = {"average": wrap(nn.Linear(1, 1))}
    with tw.distribute(wrap(model), optimizer, method=method):
        if schedule:
            kept["scheduler"] = schedule(optimizer)
        start = tw.load(folder, **kept | (load or {}))
        group = optimizer.param_groups[0]
        for _ in range(steps):
            model(torch.randn(4, 2)).exp().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if schedule:
                kept["scheduler"].step()
            else:
                group["lr"] /= 2
            tw.save(folder, **kept)
    for each in (folder, folder.parent):
        wait_for_writers(each)
    return start, group, [x.tolist() for x in (*model.parameters(), kept["average"].weight)]


@pytest.mark.support("Checkpoints", "another learning rate or weight decay at a resume", "works")
def test_changed_settings_are_applied_once_and_the_others_restored(tmp_path, capsys):
    train(tmp_path, 2, lr=0.4, foreach=True)
    _, group, _ = train(tmp_path, 0, lr=0.4, weight_decay=0.5, betas=(0.5, 0.6))
    found = [group[key] for key in ("lr", "weight_decay", "betas", "foreach")]
    assert found == [0.1, 0.5, (0.5, 0.6), None]
    assert train(tmp_path, 1, lr=0.02)[1]["lr"] == 0.01
    assert "lr from 0.4 to 0.02" in capsys.readouterr().err
    assert train(tmp_path, 0, lr=0.02)[1]["lr"] == 0.01
    with pytest.warns(UserWarning, match="amsgrad is False, not True"):
        train(tmp_path, 1, lr=0.02, amsgrad=True)


def warm(optimizer, length=9):
    parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, length)]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


def cycle(optimizer, rate=0.1):
    return lr_scheduler.OneCycleLR(optimizer, rate, 9)


@pytest.mark.parametrize(
    ("saved", "change", "words"),
    [
        (warm, {"lr": 0.5}, "lr is 0.001, not 0.5.*scheduler=None"),
        (warm, {"schedule": partial(warm, length=20)}, "T_max is 9, not 20"),
        (warm, {"schedule": lr_scheduler.LinearLR}, "of a SequentialLR, not of a LinearLR"),
        (cycle, {"schedule": partial(cycle, rate=0.2)}, "max_lr is 0.1, not 0.2"),
    ],
)
def test_a_changed_schedule_is_named_and_can_be_started(saved, change, words, tmp_path):
    rate, new = train(tmp_path, 3, saved)[1]["lr"], {"schedule": saved} | change
    assert train(tmp_path, 0, saved)[1]["lr"] == rate
    with pytest.warns(UserWarning, match=words):
        assert train(tmp_path, 0, **new)[1]["lr"] == rate
    expected = train(tmp_path / "new", 1, **new)[1]["lr"]
    assert train(tmp_path, 1, load={"scheduler": None}, **new)[1]["lr"] == expected


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ssgd", "localsgd"])
@pytest.mark.parametrize("order", [1, -1])
def test_a_checkpoint_loads_with_and_without_compile(method, order, tmp_path):
    first, second = [lambda x: x, partial(torch.compile, backend="eager")][::order]
    weights = train(tmp_path, 2, wrap=first, method=method)[2]
    assert train(tmp_path, 0, wrap=second, method=method)[2] == weights
    assert "1.weight" in torch.load(max(tmp_path.iterdir()) / "model.pt")


def test_one_checkpoint_is_chosen_by_its_path(tmp_path):
    weights = train(tmp_path, 1)[2]
    older = train(tmp_path, 1)[0].path
    for path in (older, shutil.copytree(older, tmp_path / "best")):
        start, _, found = train(path, 0)
        assert (start.steps, start.path, found) == (1, path, weights)
    train(older, 4)
    assert (train(tmp_path, 0)[0].steps, train(older, 0)[0].steps) == (5, 1)
    for path, words in {older / "model.pt": "is a file", tmp_path / "9-step-9-a": "exist"}.items():
        with pytest.raises(InputError, match=words):
            train(path, 0)


def on_hosts(rank, size, folder, first):
    with warnings.catch_warnings(record=True, action="always") as told:
        start, _, weights = train(folder / str(first + rank), 2, method="localsgd")
    return start.steps, weights[:-1], " ".join(str(each.message) for each in told)


@pytest.mark.distributed
def test_a_host_may_leave_with_its_files(tmp_path):
    assert run_processes(on_hosts, 3, tmp_path, 0)[0][0] == 0
    first, second = run_processes(on_hosts, 2, tmp_path, 1)
    assert first[:2] == (2, second[1])
    assert "rank-0-of-3.pt is missing on all hosts" in first[2]
