"""The default comparison, and what commands that name no task mean."""

from __future__ import annotations

import pytest
import torch

from thinwire.report import read_record
from thinwire.run._tasks import compare as comparing
from thinwire.run._tasks import example
from thinwire.run._tasks.weights import KeptWeights, weights_file
from thinwire.tasks import load_task


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("", ("shakespeare", "three-pcs", 1)),
        ("--seeds 3", ("shakespeare", "three-pcs", 3)),
        ("--seeds 7,", ("shakespeare", "three-pcs", 1)),
        ("three-pcs-vpn --methods ddp", ("shakespeare", "three-pcs-vpn", 1)),
        ("office --task shakespeare", ("shakespeare", "office", 1)),
        ("uneven-hosts", ("characters", "uneven-hosts", 1)),
        ("--task digits", ("digits", "office", 3)),
        ("--cluster lab.toml", ("digits", "lab.toml", 3)),
        ("lab.toml", ("digits", "lab.toml", 3)),
        ("--methods alone,localsgd --seeds 2", ("digits", "office", 2)),
        ("--set train.epochs=2", ("digits", "office", 3)),
        ("--target 0.97", ("digits", "office", 3)),
    ],
)
def test_commands_written_for_the_digits_keep_their_meaning(thinwire, monkeypatch, line, meant):
    asked = []

    def stop(request, *_):
        asked.append((request.task, request.cluster, len(request.seeds)))
        raise KeyboardInterrupt

    monkeypatch.setattr(comparing, "compare", stop)
    thinwire("compare", *line.split())
    assert asked == [meant]


@pytest.mark.slow
@pytest.mark.distributed
def test_the_winner_trains_on_and_the_report_keeps_its_text(thinwire, monkeypatch, tmp_path):
    monkeypatch.setattr(comparing, "_MINUTE", 1e9)  # however slow this machine is
    line = "three-pcs -s train.epochs=0.005 -s train.evals=1 --target loss --processes 1 --out out"
    code, out, err = thinwire("compare", *line.split())
    assert code == 0, err
    record = read_record(tmp_path / "out")
    assert len(record.done()) == len(example.METHODS)
    [(run, sample)] = [(run, sample) for run in record.runs for sample in run.samples]
    assert sample.steps > run.end.steps
    assert sample.loss < run.evals[-1].loss
    assert "ROMEO:" in out
    assert "ROMEO:" in (tmp_path / "out/report.html").read_text()

    task = load_task(example.TASK)
    model = KeptWeights(task, weights_file(record.folder, run.start.run)).model()
    assert task.evaluate(model)[1] == pytest.approx(run.evals[-1].loss, rel=1e-4)
    model.load_state_dict(torch.load(tmp_path / "out/model.pt"))
    assert task.evaluate(model)[1] == pytest.approx(sample.loss, rel=1e-4)


@pytest.mark.slow
@pytest.mark.distributed
def test_the_published_methods_on_uneven_hosts_show_their_loss_and_who_waited(thinwire, tmp_path):
    line = "uneven-hosts -s train.epochs=0.008 -s train.evals=1 --target loss --processes 1"
    code, out, err = thinwire("compare", *line.split(), "--out", "out")
    assert code == 0, err
    runs = {run.start.label: run for run in read_record(tmp_path / "out").runs}
    assert list(runs) == list(example.UNEVEN_TUNED)
    assert all(run.evals[-1].loss < run.evals[0].loss for run in runs.values())
    fast, *_, slowest = runs["ddp"].activity
    assert sum(fast.wait) > sum(slowest.wait)
    unequal = "23:23:11:7 samples in auto, diloco, lags, gtopk, odsgd and saps."
    assert unequal in " ".join(out.split())
    assert runs["adsp"].time < runs["ddp"].time
    page = (tmp_path / "out/report.html").read_text("utf-8")
    assert unequal in page
    assert "Replay" in page
    assert page.count(">slowest<") >= len(runs) - 1
