"""`thinwire plan` with a simulation."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import xml.etree.ElementTree as ET

import pytest
from rich.text import Text

SVG = "{http://www.w3.org/2000/svg}"
QUICK = ("--params", "2M", "--step-time", "0.1s", "--nodes", "2", "--link", "1gbit")


def test_a_plan_is_simulated_and_written(thinwire, tmp_path):
    code, out, err = thinwire("plan", *QUICK, "--write", "plan.toml")
    assert code == 0, err
    assert "simulated" in out
    assert "Run it: thinwire run plan.cluster.toml --processes 2 --method" in out
    assert "own model, not" in " ".join(out.split())
    assert (tmp_path / "plan.toml").read_text().startswith("# ")


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.parametrize(("link", "workers"), [("1 kbit/s", 1), ("10gbit", 2)])
def test_the_printed_command_works_as_printed(thinwire, tmp_path, link, workers):
    code, out, err = thinwire(
        "plan", "--task", "thinwire.testing.toys:Moons", "--step-time", "20 ms",
        "--nodes", "2", "--link", link, "--write", "plan.toml",
    )  # fmt: skip
    assert code == 0, err
    command = next(line for line in out.splitlines() if line.startswith("Run it: "))
    words = shlex.split(command.removeprefix("Run it: "))
    assert words[words.index("--processes") + 1] == str(workers)
    done = subprocess.run([sys.executable, "-m", *words], cwd=tmp_path, capture_output=True,
                          text=True, timeout=120)  # fmt: skip
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_simulated_plan_has_one_verdict_and_it_comes_first(thinwire):
    asked = ["plan", "office", *QUICK[:4], "--target", "energy", "--methods", "topk"]
    code, out, err = thinwire(*asked)
    assert code == 0, err
    told = " ".join(out.split())
    assert "for the least energy" in told[:200]
    assert out.count("› ") == 2  # the choice, and the legend
    code, out, _ = thinwire(*asked, "--json")
    assert told.startswith(json.loads(out)["answer"])


@pytest.mark.parametrize("name", ["there.toml", "beside.toml", "nowhere/x.toml"])
def test_a_file_that_cannot_be_written_is_refused_before_the_work(
    thinwire, tmp_path, monkeypatch, name
):
    from thinwire.api.plan import Planning

    monkeypatch.setattr(Planning, "answer", None)  # would be the work
    (tmp_path / "there.toml").touch()
    (tmp_path / "beside.cluster.toml").touch()
    code, out, err = thinwire("plan", *QUICK, "--write", name)
    assert (code, out) == (2, "")
    assert "--write" in err


def test_json_holds_the_simulation_or_null(thinwire):
    code, out, _ = thinwire("plan", *QUICK, "--target", "bytes", "--json")
    assert code == 0
    told = json.loads(out)["simulation"]
    assert told["target"] == "bytes"
    assert {"alone", "ddp", "gtopk density=0.001"} <= {row["label"] for row in told["rows"]}
    code, out, _ = thinwire("plan", *QUICK, "--no-simulate", "--json")
    assert json.loads(out)["simulation"] is None


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["office", "--cluster", "office"], "--cluster has no effect"),
        (["--no-simulate", "--target", "bytes"], "--target has no effect with --no-simulate"),
        (["--gpu", "t4", "--params", "8G", "--write", "x.toml"], "nothing is advised"),
        (["--scale", "2,4", "--write", "x.toml"], "--write has no effect with --scale"),
        (["--target", "energy"], "state no power"),
        (["--target", "price"], "state no price"),
        (["--deadline", "1 h"], "deadline without samples"),
        (["--deadline", "1", "--samples", "1M"], "no unit"),
        (["--steps", "9", "--samples", "1M"], "give one"),
        (["--optimizer", "adamv"], "did you mean"),
        (["--scale", "2,4", "--no-simulate"], "--no-simulate has no effect with --scale"),
        (["--plot", "x.png"], "must end in .svg"),
        (["--plot", "nowhere/x.svg"], "a folder that exists"),
        (["--layer-times", "x.toml"], "--layer-times needs --model"),
    ],
)
def test_what_has_no_effect_is_refused(thinwire, arguments, says):
    own = () if "office" in arguments else QUICK
    code, _, err = thinwire("plan", *own, *arguments)
    assert code == 2
    assert says in " ".join(err.split())


def test_a_plan_names_share_for_scripts(thinwire):
    assert "\nthinwire share train.py\n" in thinwire("plan", *QUICK, "--no-simulate")[1]
    for words in (["mine.py"], ["--model", "mine.py"]):
        code, _, err = thinwire("plan", *words)
        assert (code, "thinwire share mine.py" in " ".join(err.split())) == (2, True)


def test_a_cluster_is_named_without_an_option(thinwire):
    code, out, err = thinwire("plan", "gigabit", "--model", "resnet20", "--no-simulate")
    assert code == 0, err
    assert "on gigabit" in " ".join(out.split())


RENTED = """
schema = 1
name = "rented"
latency = "0.1 ms"
[defaults]
link = "1 Gbit/s"
flops = "5 TFLOP/s"
memory_rate = "300 GB/s"
price = "2.5 /h"
[[nodes]]
name = "vm"
count = 3
"""


def test_a_price_and_a_deadline_are_shown_and_drawn(thinwire, tmp_path):
    (tmp_path / "rented.toml").write_text(RENTED)
    code, out, err = thinwire(
        "plan", "rented.toml", "--params", "2M", "--step-time", "0.1s", "--target", "price",
        "--samples", "1M", "--deadline", "30 min", "--plot", "steps.svg",
    )  # fmt: skip
    assert code == 0, err
    assert "It meets the deadline of 30 min" in " ".join(out.split())
    assert any(line.startswith("✗ alone") for line in out.splitlines())
    picture = ET.fromstring((tmp_path / "steps.svg").read_text())
    words = "".join(picture.itertext())
    assert "simulated, program by program" in words
    assert words.count("(the advice)") == 1
    assert words.count("a step") == 3
    assert "alone: " in words
    assert words.count("vm-2") == 2


def test_closed_forms_are_drawn_where_nothing_is_simulated(thinwire, tmp_path):
    code, out, err = thinwire("plan", *QUICK, "--no-simulate", "--plot", "steps.svg", "--json")
    assert code == 0, err
    assert json.loads(out)["simulation"] is None
    picture = ET.fromstring((tmp_path / "steps.svg").read_text())
    assert "closed forms, phase by phase" in "".join(picture.itertext())
    classes = {path.get("class") for path in picture.iter(f"{SVG}path")}
    assert classes == {"compute", "send", "wait"}


GROWING = ("--params", "2M", "--step-time", "0.1s", "--link", "1gbit", "--scale")


@pytest.mark.slow
def test_more_and_more_workers_are_drawn_with_a_named_line_for_each_method(thinwire, tmp_path):
    sizes = ",".join(map(str, [1000, *range(1, 40, 2)]))
    code, out, err = thinwire("plan", *GROWING, sizes, "--plot", "scale.svg", "--json")
    assert code == 0, err
    methods = {each["method"] for each in json.loads(out)["scaled"]}
    picture = ET.fromstring((tmp_path / "scale.svg").read_text())
    texts = [(text.get("class"), text.text) for text in picture.iter(f"{SVG}text")]
    assert {text for css, text in texts if css == "name halo"} == methods
    lines = [
        path for path in picture.iter(f"{SVG}path") if path.get("class", "").startswith("line")
    ]
    assert len(lines) == len(methods)
    across = [text for css, text in texts if css == "tick" and not str(text).endswith("%")]
    assert (across[0], across[-1]) == ("1", "1,000")
    assert 4 < len(across) < 15  # twenty would be on top of each other


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["8", "--plot", "x.svg"], "--plot with --scale 8: a line needs two different numbers"),
        (["8,8", "--plot", "x.svg"], "two different numbers"),
        (["2,8", "--plot", "x.png"], "must end in .svg"),
        (["2,8", "--plot", "nowhere/x.svg"], "a folder that exists"),
    ],
)
def test_a_picture_that_cannot_be_drawn_is_refused_before_the_work(
    thinwire, tmp_path, arguments, says
):
    code, out, err = thinwire("plan", *GROWING, *arguments)
    assert (code, out) == (2, "")
    assert says in " ".join(err.split())
    assert list(tmp_path.iterdir()) == []


def test_a_link_by_name_brings_its_rate_and_latency_and_says_whose_they_are(thinwire):
    asked = ["plan", "--model", "resnet50", "--nodes", "4", "--no-simulate", "--link"]
    code, out, err = thinwire(*asked, "1gbe-tcp")
    assert code == 0, err
    assert "1gbe-tcp: published rate" in " ".join(out.split())
    assert "give a latency" not in " ".join(out.split())
    code, out, _ = thinwire(*asked, "rdma-100g")
    assert code == 0
    assert "give a latency" in " ".join(out.split())  # nobody has published one
    code, _, err = thinwire(*asked, "2gbe-tcp")
    assert code == 2
    assert "10gbe-tcp" in err


def test_terminal_pipe_json_and_python_give_one_answer(thinwire, monkeypatch):
    import thinwire as tw

    asked = ["plan", "three-pcs", "--params", "20M", "--step-time", "1s", "--steps", "5k"]
    piped, told = thinwire(*asked)[1], json.loads(thinwire(*asked, "--json")[1])
    found = tw.plan("three-pcs", params=20e6, step_time=1, steps=5000)
    assert repr(found).split() == piped.split()
    assert json.loads(json.dumps(found.rows)) == told["predictions"]
    assert piped.splitlines()[-1] == told["line"]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert sorted(Text.from_ansi(thinwire(*asked)[1]).plain.split()) == sorted(piped.split())


def test_the_written_files_hold_the_advised_settings_and_machines(thinwire, tmp_path):
    from thinwire.cluster import load_cluster
    from thinwire.run.settings import MethodSpec, assign, read_settings

    (tmp_path / "c.toml").write_text(RENTED + '[[nodes]]\nname = "far"\nlink = "1 kbit/s"')
    thinwire("plan", "c.toml", "--model", "resnet50", "--no-simulate", "--write", "plan.toml")
    assert load_cluster(tmp_path / "plan.cluster.toml").size == 3
    thinwire("plan", *QUICK, "--methods", "topk:density=0.02", "--write", "topk.toml")
    [done] = assign([MethodSpec(name="topk")], read_settings(tmp_path / "topk.toml"), {})
    assert done.method.density == 0.02


def test_auto_among_the_methods_is_the_plans_own_advice(thinwire):
    plain, named = (thinwire("plan", *QUICK, *more)[1] for more in ((), ("--methods", "auto")))
    assert plain.splitlines()[-1] == named.splitlines()[-1]
