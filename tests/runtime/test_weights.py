"""Which weights a checkpoint or a run folder holds, and that no frozen one is lost."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.checkpoints._writing import wait_for_writers
from thinwire.errors import InputError
from thinwire.report import read_record
from thinwire.run._tasks.real import Running, run_here
from thinwire.testing.processes import run_processes
from thinwire.testing.toys import Moons


def network(base=0, extra=0):
    """Two frozen layers with a seed each, and a trained one."""
    layers = []
    for seed in (base, 100 + extra, 200):
        torch.manual_seed(seed)
        layers.append(nn.Linear(64, 64).requires_grad_(seed == 200))
    return nn.Sequential(*layers)


def train(model, folder, steps, after_step=None, **settings):
    """Resume, train until `steps` and save after each; the final state dict."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tw.distribute(model, optimizer, **settings):
        for step in range(tw.load(folder).steps, steps):
            torch.manual_seed(10 * step + tw.rank())
            optimizer.zero_grad()
            model(torch.randn(4, 64)).square().mean().backward()
            optimizer.step()
            if after_step:
                after_step(model)
            assert tw.save(folder)
    wait_for_writers(folder)
    return model.state_dict()


def newest(folder, file="model.pt"):
    return max(folder.glob("0*")) / file


def assert_equal(a, b):
    torch.testing.assert_close(dict(a), dict(b), rtol=0, atol=0)


@pytest.mark.parametrize("method", ["ssgd", "diloco", "sparseloco"])
def test_plain_torch_loads_the_global_model(method, tmp_path):
    def tied():
        model = network().requires_grad_()
        model[1].weight = model[0].weight
        return model

    settings = {"method": method} | ({} if method == "ssgd" else {"every": 2})
    train(tied(), tmp_path / "a", 2 if method == "ssgd" else 3, **settings)
    (model := tied()).load_state_dict(torch.load(newest(tmp_path / "a")))
    assert_equal(model.state_dict(), train(tied(), tmp_path / "b", 2, **settings))


@pytest.mark.parametrize("links", [True, False])
def test_random_frozen_layers_are_written_once_and_restored(links, tmp_path, monkeypatch, capsys):
    if not links:
        monkeypatch.setattr(Path, "hardlink_to", lambda *_: os.stat(""))
    train(network(), tmp_path, 1)
    with newest(tmp_path, "frozen.pt").open() as first:
        resumed = train(network(extra=1), tmp_path, 5)
        same = os.path.samestat(os.fstat(first.fileno()), newest(tmp_path, "frozen.pt").stat())
    assert same == links
    assert "restored: '1.weight' and 1 more" in capsys.readouterr().err
    assert list(torch.load(newest(tmp_path))) == ["2.weight", "2.bias"]
    assert_equal(resumed, train(network(), tmp_path / "whole", 5))


def test_a_damaged_file_of_frozen_weights_matters_only_where_they_differ(tmp_path):
    train(network(), tmp_path, 1)
    newest(tmp_path, "frozen.pt").write_bytes(b"PK")
    with pytest.raises(InputError, match=r"other frozen weights.*'1.weight'"):
        train(network(extra=1), tmp_path, 2)
    assert_equal(train(network(), tmp_path, 2), train(network(extra=1), tmp_path, 2))


@pytest.mark.parametrize("stop", [1, 3])
def test_a_moving_average_without_gradients_is_saved(stop, tmp_path):
    def average(model):
        model[1].weight.data.lerp_(model[2].weight.data, 0.1)

    train(network(), tmp_path, stop, average)
    resumed = train(network(), tmp_path, 5, average)
    assert_equal(resumed, train(network(), tmp_path / "whole", 5, average))


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.filterwarnings("ignore")
def test_a_quantised_base_resumes_from_its_digests(bits, tmp_path):
    bnb = pytest.importorskip("bitsandbytes").nn

    def quantised(seed):
        torch.manual_seed(seed)
        kind = bnb.LinearNF4 if bits == 4 else bnb.Linear8bitLt
        base = kind(64, 64, bias=False, **({} if bits == 4 else {"has_fp16_weights": False}))
        return nn.Sequential(base.to("cpu"), nn.Linear(64, 2))

    diloco = {"method": "diloco:paper", "every": 2}
    train(quantised(0), tmp_path, 3, **diloco)
    assert not list(tmp_path.glob("*/frozen.pt"))
    assert list(torch.load(newest(tmp_path))) == ["1.weight", "1.bias"]
    with pytest.raises(InputError, match=r"other frozen weights.*'0\."):
        train(quantised(1), tmp_path, 6, **diloco)
    resumed = train(quantised(0), tmp_path, 6, **diloco)
    assert_equal(resumed, train(quantised(0), tmp_path / "whole", 6, **diloco))


def loops_on_two_hosts(rank, folder):
    diloco = {"method": "diloco:paper", "every": 2}
    train(network(extra=rank), folder, 3, **diloco)
    assert list(torch.load(newest(folder, "frozen.pt"))) == ["1.weight", "1.bias"]
    with pytest.raises(InputError, match=r"other frozen weights.*'0.weight' and 1 more"):
        train(network(base=1), folder, 6, **diloco)
    if rank:
        newest(folder, "frozen.pt").unlink()
    resumed = train(model := network(extra=5 + rank), folder, 6, **diloco)
    assert_equal(resumed, train(network(), folder / "whole", 6, **diloco))

    def second_stage(model):
        return nn.Sequential(model.requires_grad_(False), nn.Linear(64, 2))

    trained = train(second_stage(model), folder / "second", 1)
    assert_equal(train(second_stage(network()), folder / "second", 1), trained)


@dataclass(frozen=True, kw_only=True)
class Unlike(Moons):
    """The first layer is frozen, and its bias differs from rank to rank."""

    def model(self):
        model = super().model()
        model[0].requires_grad_(False).bias.add_(int(os.environ["RANK"]) + int(os.environ["SHIFT"]))
        return model


def tasks_on_two_hosts(rank, folder):
    def run(name, method="ssgd", shift=0, losses="strict", resume=None):
        os.environ["SHIFT"] = str(shift)
        given = {"train.epochs": 2, "train.batch": 4, "train.evals": 1, "wire.losses": losses}
        run_here(Running(cluster="office", task=f"{__name__}:Unlike", method=method, given=given,
                         out=folder / name, resume=resume and str(folder / resume)))  # fmt: skip
        if rank:
            return {}
        (model := Moons().model()).load_state_dict(torch.load(folder / name / "model.pt"))
        assert Moons().evaluate(model)[1] == read_record(folder / name).runs[0].evals[-1].loss
        return model.state_dict()

    for method in ("diloco", "asgd", "dpsgd"):
        run(method, method)
    for losses in ("strict", "elastic"):
        whole = run(f"{losses}-1", losses=losses, resume=losses)
        assert_equal(run(f"{losses}-2", shift=3, losses=losses, resume=losses), whole)
        assert rank or list(torch.load(newest(folder / losses, "frozen.pt"))) == ["0.bias"]


def host(rank, size, program, folder):
    globals()[program](rank, folder / str(rank))


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("program", ["loops_on_two_hosts", "tasks_on_two_hosts"])
def test_an_equal_base_is_never_written_and_all_other_weights_are_kept(program, tmp_path):
    assert run_processes(host, 2, program, tmp_path, env={"OMP_NUM_THREADS": "1"}) == [None, None]
