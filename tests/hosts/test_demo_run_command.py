"""`thinwire demo run` as a user types it."""

import json
import re

import pytest

from thinwire.units import parse_size


@pytest.mark.slow
@pytest.mark.distributed
def test_ddp_crosses_the_link_and_takes_the_steps_of_one_host(pc):
    a = pc("a", torch=True).start("demo", "run", "--seconds", "0.1", "--out", "demo")
    a.ends_with(0, "`thinwire demo` shows `share`")
    alone, ddp, default = (
        json.loads((a.folder / f"demo/{name}-losses.json").read_text())
        for name in ("python", "ddp", "thinwire")
    )
    # The demo gives DDP the final loss of one host, on this ground.
    assert ddp["test_loss"] == pytest.approx(alone["evaluations"][1]["loss"], rel=1e-4)
    assert default["evaluations"][-1]["step"] == alone["evaluations"][-1]["step"]
    assert re.search(rf"\nthinwire .* s +{default['test_loss']:.4f}\n", a.output)
    page = (a.folder / "demo/report.html").read_text()
    traffic = parse_size(re.search(r"DDP: ([\d.]+ \w+) a step", page)[1])
    assert traffic >= 2 * 4 * alone["num_weights"]


@pytest.mark.distributed
def test_options_before_run_are_not_silently_dropped(pc):
    a = pc("a", torch=True).start("demo", "--seconds", "5", "run")
    a.ends_with(2, "put the options after run")
