"""`thinwire report` without a run's folder."""

import contextlib
import os
import re

import pytest

from thinwire.cli.everyday import report
from thinwire.errors import InputError
from thinwire.report import Run
from thinwire.report.heading import header
from thinwire.report.writer import RunWriter


def begin(folder, step):
    fields = {"label": "auto", "method": "auto", "seed": 0, "mode": "real", "settings": {}}
    start = Run(run="auto/0", nodes=["a", "b"], num_params=1, **fields)
    writer = RunWriter.open(folder, header({"verb": "script", "script": "my/train.py"}, ""), start)
    writer.step(step, 5.0, 1.0)
    return contextlib.closing(writer)


def test_the_runs_here_are_listed_with_their_states_and_steps(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "100")
    assert report() == 0
    assert "There are no runs here" in capsys.readouterr().out
    with begin("mine", 10) as writer:
        writer.end(9.0, steps=17)
    with begin("runs/killed", 20):
        pass
    (tmp_path / "runs/broken").mkdir()
    (tmp_path / "runs/broken/share.json").write_text("{")
    for time, path in enumerate(["mine/record.jsonl", "runs/killed/record.jsonl"], start=1):
        os.utime(path, (time * 10**6, time * 10**6))
    with begin("runs/now", 1230):
        report()
        rows = [re.split(r"  +", x.strip()) for x in capsys.readouterr().out.splitlines()[1:5]]
        assert [[row[0], *row[2:]] for row in rows] == [
            ["mine", "train.py", "auto", "done", "17", "9 s"],
            ["runs/killed", "train.py", "auto", "stopped", "20", "5 s"],
            ["runs/broken", "unreadable"],
            ["runs/now", "train.py", "auto", "training", "1,230", "5 s"],
        ]
        report(tmp_path / "runs/now")
        assert "Still training: auto, seed 0, at step 1,230" in capsys.readouterr().out
    report(tmp_path.joinpath("runs").relative_to(tmp_path))
    assert re.search(r"(?s)^(?!.*mine).*runs/now .* stopped", capsys.readouterr().out)
    with pytest.raises(InputError, match="need a run's folder"):
        report(target="0.9")
