"""`thinwire place` in this process."""

from __future__ import annotations

from importlib import resources

import pytest


def test_the_shipped_scenario_says_what_runs_where(thinwire):
    code, out, _ = thinwire("place", "--decisions", "0")
    assert code == 0
    camera = next(line for line in out.splitlines() if line.startswith("camera-0"))
    assert camera.index("find people") < camera.index("read faces") < camera.index("count stock")
    assert "No placement can cost less than" in out
    assert "solver" not in out


def test_names_are_printed_as_they_are_written(thinwire, tmp_path):
    text = (
        resources.files("thinwire.planner.placement").joinpath("scenarios/cameras.toml").read_text()
    )
    text = text.replace("read faces", "[/faces]").replace('"cameras"', '"[red]shop"')
    (tmp_path / "mine.toml").write_text(text)
    code, out, _ = thinwire("place", "mine.toml", "--decisions", "0")
    assert code == 0
    assert "[/faces]" in out
    assert "[red]shop" in out


def test_solvers_are_compared_and_drawn(thinwire, tmp_path):
    code, out, _ = thinwire(
        "place", "--decisions", "60", "--solvers", "local,greedy,ddto", "--plot", "cost.svg"
    )
    assert code == 0
    rows = {line.split()[0]: line for line in out.splitlines() if " J ± " in line}
    assert list(rows) == ["local", "greedy", "ddto"]
    assert "0.0 ± 0.0 %" in rows["greedy"]
    picture = (tmp_path / "cost.svg").read_text()
    assert picture.startswith("<svg")
    assert ">greedy</text>" in picture


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("nowhere.toml",), "no scenario 'nowhere.toml'"),
        (("office",), "has no tasks"),
        (("--plot", "cost.png"), "must end in .svg"),
        (("--solvers", "gredy"), "did you mean 'greedy'"),
        (("--decisions", "59"), "at least 60"),
        (("--decisions", "0", "--plot", "cost.svg"), "--plot has no effect"),
        (("--solvers", "exhaustive"), "16 tasks have 3^16 placements"),
    ],
)
def test_bad_input_is_exit_code_2(thinwire, tmp_path, arguments, named):
    code, _, err = thinwire("place", *arguments)
    assert code == 2
    assert named in err
    assert list(tmp_path.iterdir()) == []
