"""What an earlier version wrote opens, and means what it meant."""

from __future__ import annotations

import importlib
import importlib.util
import io
import json
import lzma
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from rich.console import Console

import thinwire as tw
from thinwire.cluster import load_cluster
from thinwire.models.times import layers_beside, load_layer_times
from thinwire.report import read_record, render
from thinwire.run._tasks import compare
from thinwire.run.settings import read_settings
from thinwire.testing.processes import run_processes

HERE = Path(__file__).parent
OLD = HERE / "03e52e2"

_spec = importlib.util.spec_from_file_location("make_stored", HERE / "make.py")
assert _spec is not None
assert _spec.loader is not None
make = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(make)


def gone_on_with(rank: int, size: int) -> list[str]:
    """The methods whose states lead elsewhere than they did in the version that wrote them."""
    torch.set_num_threads(1)
    file = OLD / (f"states-of-{size}-{rank}.pt.xz" if size > 1 else "states-alone.pt.xz")
    found = torch.load(io.BytesIO(lzma.decompress(file.read_bytes())), weights_only=True)
    wrong = []
    for (name, settings), each in zip(make.METHODS, found, strict=True):
        saved = torch.load(io.BytesIO(each["state"]), weights_only=True)
        model, optimizer = make.pair(7)
        with tw.distribute(model, optimizer, method=name, **settings):
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
            tw.load_state_dict(saved["method"])
            make.steps(model, optimizer, make.STOP, make.STEPS)
        # Another processor rounds differently; another choice of entries would be far off.
        if not torch.allclose(make.flat(model), each["end"], rtol=1e-4, atol=1e-6):
            wrong.append(f"{name} {settings}")
    return wrong


@pytest.mark.support("Checkpoints", "a state of tw.state_dict() that version 0.1.0 wrote", "works")
def test_method_states_saved_alone_lead_where_they_did():
    assert gone_on_with(0, 1) == []


@pytest.mark.distributed
@pytest.mark.slow
def test_method_states_saved_by_two_ranks_lead_where_they_did():
    assert run_processes(gone_on_with, 2, env={"OMP_NUM_THREADS": "1"}) == [[], []]


@pytest.mark.parametrize(("name", "mode"), [("compare", "virtual"), ("run", "real")])
def test_records_are_read_and_drawn(tmp_path: Path, name: str, mode: str):
    folder = shutil.copytree(OLD / name, tmp_path / name)
    record = read_record(folder)
    assert record.warnings == []
    assert {run.status for run in record.runs} == {"ok"}
    assert {run.start.mode for run in record.runs} == {mode}
    assert all(run.evals for run in record.runs)
    render(folder)
    assert "topk density=0.1" in (folder / "report.html").read_text()


def test_a_comparison_is_finished(tmp_path: Path):
    folder = shutil.copytree(OLD / "compare", tmp_path / "compare")
    outcome = compare.resume(folder, Console(file=io.StringIO()), processes=1)
    assert outcome is not None


def test_a_cluster_that_was_probed_is_read():
    cluster = load_cluster(str(OLD / "cluster.toml"))
    assert [node.name for node in cluster.nodes] == ["host0", "host1", "host2"]
    assert cluster.nodes[0].flops == pytest.approx(2e10, rel=1e-3)
    times = load_layer_times(layers_beside(OLD / "cluster.toml"))
    assert times.of("host0") is not None


def test_the_choice_of_a_plan_is_read():
    assert read_settings(OLD / "plan.toml") == {"train.batch": 32, "topk.density": 0.001}
    assert load_cluster(str(OLD / "plan.cluster.toml")).size == 4


def keys(value: Any, place: str = "") -> set[str]:
    """The paths to all plain values, with the first of each list standing for it."""
    if isinstance(value, dict):
        return {k for key, each in value.items() for k in keys(each, f"{place}.{key}")}
    if isinstance(value, list):
        return keys(value[0], f"{place}[]") if value else set()
    return {place}


@pytest.mark.slow
def test_a_plan_as_json_keeps_its_keys(monkeypatch, capsys):
    main = importlib.import_module("thinwire.cli.main").main
    monkeypatch.setattr(sys, "argv", ["thinwire", *make.PLAN, "--json"])
    with pytest.raises(SystemExit):
        main()
    then, now = json.loads((OLD / "plan.json").read_text()), json.loads(capsys.readouterr().out)
    assert keys(then) - keys(now) == {".predictions[].speedup_ssgd"}  # a copy of speedup_ddp
