"""`thinwire demo` as a user types it."""

import json
import re

import pytest
from typer.testing import CliRunner

from thinwire.api._demo_run import command
from thinwire.api._demo_run.results import Losses, Step
from thinwire.cli.main import app
from thinwire.units import parse_size


@pytest.mark.slow
@pytest.mark.distributed
def test_ddp_crosses_the_link_and_takes_the_steps_of_one_host(pc):
    a = pc("a", torch=True).start("demo", "--seconds", "0.1", "--out", "demo")
    a.ends_with(0, "`thinwire demo share` shows `share`")
    alone, ddp, default = (
        json.loads((a.folder / f"demo/{name}-losses.json").read_text())
        for name in ("python", "ddp", "thinwire")
    )
    # The demo gives DDP the final loss of one host, on this ground.
    assert ddp["test_loss"] == pytest.approx(alone["evaluations"][1]["loss"], rel=1e-4)
    assert default["evaluations"][-1]["step"] == alone["evaluations"][-1]["step"]
    assert re.search(rf"\nthinwire .* s +{default['test_loss']:.4f}\n", a.output)
    assert len(alone["evaluations"]) == 5
    assert "two thirds" not in a.output
    page = (a.folder / "demo/report.html").read_text()
    traffic = parse_size(re.search(r"DDP: ([\d.]+ \w+) a step", page)[1])
    assert traffic >= 2 * 4 * alone["num_weights"]


@pytest.mark.distributed
@pytest.mark.parametrize("words", [("--seconds", "40", "run"), ("--uneven", "share")])
def test_options_before_the_demos_name_are_not_silently_dropped(pc, words):
    a = pc("a", torch=True).start("demo", *words)
    a.ends_with(2, f"put the options after {words[-1]}")


@pytest.mark.slow
@pytest.mark.parametrize("name", [[], ["run"]])
@pytest.mark.parametrize("options", [[], ["--uneven"]])
def test_both_names_slow_the_second_host_only_if_asked(tmp_path, monkeypatch, name, options):
    class Reached(Exception):
        pass

    def train_on_two_hosts(training, words, link, is_uneven):
        raise Reached(is_uneven)

    losses = Losses(1000, [Step(0), Step(1)], [])
    monkeypatch.setattr(command, "train_alone", lambda training: losses)
    monkeypatch.setattr(command, "train_on_two_hosts", train_on_two_hosts)
    result = CliRunner().invoke(app, ["demo", *name, *options, "--out", str(tmp_path)])
    assert isinstance(result.exception, Reached)
    assert result.exception.args == (bool(options),)
