"""`compare` and `simulate` with a user's script."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from thinwire.cluster import cluster_to_toml, load_cluster
from thinwire.report import compare, read_record
from thinwire.run._simulated import script

SCRIPT = """
import os, sys, torch
from thinwire import distribute, finish, log, rank

model = torch.nn.Linear(40, 1)  # no seed
if os.path.exists("checkpoint"):
    torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.1)
distribute(model, optimizer, method="localsgd", every=5, log_every=1)
if os.path.exists("broken") and rank() == 1:
    os.remove("broken")
    raise ValueError("a bad batch")
for x in torch.randn(int(sys.argv[2]), 32, 40):
    optimizer.zero_grad()
    loss = (model(x) - x[:, :1]).square().mean()
    loss.backward()
    optimizer.step()
    log(loss=loss)
finish()
print("from the script")
"""


def command(folder: Path, line: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, "-m", "thinwire", *line.split()]
    return subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=300)


@pytest.mark.slow
@pytest.mark.distributed
def test_a_script_runs_with_each_method_and_a_failed_one_can_be_resumed(tmp_path):
    (tmp_path / "t.py").write_text(SCRIPT)
    (tmp_path / "broken").touch()
    line = "compare t.py --methods alone,ddp,localsgd --workers 2 --out out -- --steps 20"
    done = command(tmp_path, line)
    assert done.returncode == 1, done.stderr
    assert "failed: ddp/0" in done.stderr
    assert "a bad batch" in done.stderr
    assert "from the script" not in done.stdout
    assert "same weights" not in done.stdout

    (tmp_path / "checkpoint").touch()
    done = command(tmp_path, "compare --resume out")
    assert done.returncode == 0, done.stderr
    record = read_record(tmp_path / "out")
    alone, ddp, local = record.runs
    assert record.superseded == 1
    assert [(len(r.start.nodes), r.end.steps) for r in record.runs] == [(1, 20), (2, 20), (2, 20)]
    assert ddp.end.messages[1] // local.end.messages[1] == 5  # the script's `every` holds
    assert alone.end.computed[0] == pytest.approx(local.end.computed[0], rel=0.2)
    assert alone.steps[0].loss == local.steps[0].loss
    assert "same weights" in ddp.notes[0].text
    assert compare(record).chosen.label == "alone"


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(
    "body",
    [
        "",
        "torch.distributed.all_reduce(torch.ones(1))",
        "torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))",  # never trained
    ],
)
def test_a_script_that_would_ignore_the_method_is_refused(tmp_path, body):
    (tmp_path / "t.py").write_text(
        f"import torch\ntorch.distributed.init_process_group('gloo')\n{body}"
    )
    done = command(tmp_path, "compare t.py --workers 2 --methods ddp,gtopk")
    assert done.returncode == 2, done.stderr
    assert "needs a script that calls tw.distribute" in done.stderr


def test_machines_that_come_and_go_are_refused(thinwire, tmp_path):
    (tmp_path / "t.py").touch()
    text = cluster_to_toml(load_cluster("three-pcs"))
    (tmp_path / "c.toml").write_text(text.replace('"laptop"', '"laptop"\naway = [{until = "5 s"}]'))
    code, _, err = thinwire("simulate", "c.toml", "t.py")
    assert code == 2
    assert "'laptop' has `away`" in err


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("simulate t.py", ("three-pcs", 0, ())),
        ("simulate office --workers 2 t.py --lr 1 -h", ("office", 2, ("--lr", "1", "-h"))),
        ("simulate t.py -c office -- --workers 4", ("office", 0, ("--workers", "4"))),
        ("simulate --cluster office --workers 2 t.py -- --seed 4", ("office", 2, ("--seed", "4"))),
    ],
)
def test_the_scripts_arguments_are_told_from_ours(thinwire, monkeypatch, line, meant):
    asked = []
    monkeypatch.setattr(script, "run_script", asked.append)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    assert thinwire(*line.split())[0] == 0
    assert [(each.cluster, each.workers, each.arguments) for each in asked] == [meant]


@pytest.mark.slow
@pytest.mark.distributed
def test_the_users_model_survives_a_comparison_and_a_simulation(tmp_path):
    (tmp_path / "t.py").write_text(SCRIPT + "rank() or torch.save(model.state_dict(), 'final.pt')")
    (model := tmp_path / "final.pt").write_bytes(b"trained")
    done = command(tmp_path, "compare t.py --methods alone,ddp --workers 2 --out a -- --steps 5")
    assert "overwritten or removed final.pt. That is undone" in done.stderr, done.stderr
    assert model.read_bytes() == b"trained"
    assert len(list(tmp_path.glob("a/logs/*/written/final.pt"))) == 2

    done = command(tmp_path, "simulate three-pcs t.py --workers 2 --out b -- --steps 5")
    assert "What was there before is in b/originals" in done.stderr, done.stderr
    assert (tmp_path / "b/originals/final.pt").read_bytes() == b"trained"
    assert model.read_bytes() != b"trained"


@pytest.mark.slow
@pytest.mark.distributed
def test_a_comparison_leaves_the_choice_of_a_method_to_its_verdict(tmp_path):
    (tmp_path / "t.py").write_text(SCRIPT)
    done = command(tmp_path, "compare t.py --methods gtopk --workers 2 -- --steps 20")
    text = " ".join(done.stdout.split())
    assert "the training has 20. Check its final loss in the table" in text, done.stderr
