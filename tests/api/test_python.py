"""`tw.compare`, `tw.plan` and `tw.simulate`, and the notebook that shows them."""

from __future__ import annotations

import ast
import importlib
import json
import pydoc
import shutil
import subprocess
import sys
from html import escape
from pathlib import Path
from types import ModuleType
from xml.etree import ElementTree

import pytest

import thinwire as tw

EXAMPLES = Path(__file__).parents[2] / "examples"
FOUR = {"model": "resnet50", "nodes": 4, "link": "1gbit"}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_first_screen_of_help_leads_to_the_functions():
    page = "\n".join(pydoc.plain(pydoc.render_doc(tw)).splitlines()[:24])
    for name in ("compare", "plan", "simulate", "distribute"):
        assert f"tw.{name}(" in page
        assert name in dir(tw)


def test_the_module_plan_does_not_hide_the_function():
    assert importlib.import_module("thinwire.api.plan").plan is tw.plan
    assert tw.plan is importlib.import_module("thinwire.api").plan


def test_a_plan_takes_numbers_and_objects_as_it_takes_their_words():
    found = tw.plan(tw.load_cluster("gigabit"), params=25.6e6, step_time=0.2)
    assert found.rows == tw.plan("gigabit", params="25.6M", step_time="200 ms").rows
    assert found.rows[0]["compute"] == pytest.approx(0.2)
    assert found.rows[0]["label"] == "alone"
    assert found.best in [row["label"] for row in found.rows]


@pytest.mark.slow
def test_a_plan_simulates_the_methods_that_it_is_given():
    from thinwire.methods import LocalSGD

    found = tw.plan(params="1M", step_time=0.01, nodes=2, link="1gbit", methods=[LocalSGD(every=3)])
    assert [row["settings"] for row in found.rows if row["method"] == "localsgd"] == [{"every": 3}]
    assert "simulated" in found.plot().svg


def test_a_frame_has_a_row_for_each_method():
    pytest.importorskip("pandas")
    found = tw.plan(**FOUR)
    assert found.to_frame().loc["alone", "speedup_alone"] == 1
    assert len(found.to_frame()) == len(found.rows)


def test_without_pandas_a_frame_says_what_to_install(monkeypatch):
    found = tw.plan(**FOUR)
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(tw.InputError, match="pip install pandas"):
        found.to_frame()


@pytest.mark.parametrize(
    ("verb", "arguments", "message"),
    [
        ("plan", {**FOUR, "latncy": 1}, "did you mean 'latency'"),
        ("plan", {**FOUR, "methods": "topk", "simulate": False}, "methods has no effect"),
        ("plan", {"cluster": 4}, "a preset's name"),
        ("compare", {"args": "-v"}, "without a script"),
        ("compare", {"methods": [int]}, "a Method class"),
        ("simulate", {"cluster": "office"}, "a .py file"),
    ],
)
def test_bad_arguments_are_refused(verb, arguments, message, tmp_path):
    with pytest.raises(tw.InputError, match=message):
        getattr(tw, verb)(**arguments)
    assert not list(tmp_path.iterdir())


@pytest.mark.distributed
def test_a_commands_refusal_is_raised_with_its_message():
    with pytest.raises(tw.InputError, match=r"^script 'none\.py': there is no such file$"):
        tw.simulate("none.py")


@pytest.mark.distributed
def test_a_program_needs_no_main_guard():
    Path("program.py").write_text(
        "import thinwire as tw\nprint('begun')\n"
        "found = tw.compare(task='thinwire.testing.toys:Moons', methods='alone', seeds=[7],\n"
        "                   settings={'train.epochs': 0.2})\nprint(found.record.done())\n"
        "assert '--seeds=7,' in found.record.header.command"
    )
    done = subprocess.run([sys.executable, "program.py"], capture_output=True, timeout=300)
    assert done.stdout == b"begun\n{('alone', 7)}\n", done.stderr
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.distributed
def test_the_notebook_runs_and_shows_its_results(tmp_path, monkeypatch):
    shutil.copy(EXAMPLES / "train_digits.py", tmp_path)
    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    shown = []
    for cell in json.loads((EXAMPLES / "first_look.ipynb").read_text())["cells"]:
        if cell["cell_type"] == "code":
            *statements, last = map(ast.unparse, ast.parse("".join(cell["source"])).body)
            exec("\n".join(statements), vars(main))
            shown.append(eval(last, vars(main)))
    plan, steps, result, curves, times, losses = shown
    assert "samples/s" in plan._repr_html_()
    assert escape(result.verdict) in result._repr_html_()
    assert list(times) == ["alone", "ddp", "__main__:EveryFew"]
    assert times[result.best] > 0
    for figure, title in (
        (steps, "resnet50"),
        (curves, "Test accuracy"),
        (losses, "Training loss"),
    ):
        assert title in "".join(ElementTree.fromstring(figure.svg).itertext())
    with pytest.raises(tw.InputError, match="no run logged a test accuracy"):
        main.run.plot("accuracy")


@pytest.mark.slow
def test_a_module_is_planned_like_its_name():
    from torchvision.models import squeezenet1_1

    named, built = (
        tw.plan(model=model, nodes=2, link="1gbit") for model in ("squeezenet1_1", squeezenet1_1())
    )
    assert built.rows == named.rows
    with pytest.raises(tw.InputError, match="model is a function: give a torch module or a name"):
        tw.plan(model=squeezenet1_1, nodes=2, link="1gbit")
