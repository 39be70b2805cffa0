"""A checkpoint of `auto` resumes with the method that it holds, however `auto` chooses today."""

import importlib
import json
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ENDS = json.loads((HERE / "f455c40e/auto_choices.json").read_text())
UNDECIDED = [name for name in ENDS if name.startswith("undecided")]

pytestmark = pytest.mark.distributed


@pytest.fixture
def resumed(frameworks, tmp_path, monkeypatch):
    """Gives each script's name, with what it notes today and what it noted then."""
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as importing:
        importing.syspath_prepend(HERE)
        folders, scripts = map(importlib.import_module, ("folders", "auto_choices"))
    folders.unpack(HERE / "f455c40e/auto_choices.tar.xz", tmp_path)

    def resume(name):
        ends = scripts.auto_choices(True, [name])[name]
        return [(script, ends[script], then) for script, then in ENDS[name].items()]

    return resume


def close(values):
    """Other processors round differently."""
    return pytest.approx(values, rel=1e-4, abs=1e-5)


def assert_trains_on_to_one_model(script, now):
    half = len(now["last"]) // 2
    assert now["last"][:half] == close(now["last"][half:]), script
    assert now["last"] != close(now["first"]), script


@pytest.mark.parametrize("name", [name for name in ENDS if name not in UNDECIDED])
def test_a_loop_a_ddp_script_and_a_trainer_resume_with_the_chosen_method(name, resumed):
    for script, now, then in resumed(name):
        assert len(now["methods"]) == 2, (
            script
        )  # one for each rank, from the first pass to the last
        for method, stored in zip(now["methods"], then["methods"], strict=True):
            assert method.items() >= stored.items(), script
        assert now["step"] == then["step"], script
        assert now["first"] == close(then["first"]), script
        if (name, script) == ("by_speed", "own loop"):  # each rank has samples of its own
            assert len(now["samples"]) == len(then["samples"])
        else:
            assert now["samples"] == then["samples"], script
        if name == "by_speed":  # the speeds decide where it ends
            assert_trains_on_to_one_model(script, now)
        else:
            assert now["last"] == close(then["last"]), script


@pytest.mark.parametrize("name", UNDECIDED)
def test_they_resume_from_a_checkpoint_before_the_choice(name, resumed):
    for script, now, then in resumed(name):
        assert now["step"] == then["step"], script
        assert now["first"] == close(then["first"]), script
        assert now["samples"] == then["samples"], script
        assert_trains_on_to_one_model(script, now)
