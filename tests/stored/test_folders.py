"""The folders that 2bff574 left under frameworks, `serve`, `fed` and `skin` lead where they did."""

import importlib.util
import json
import sys
from pathlib import Path

import pytest

OLD = Path(__file__).with_name("2bff574")

_spec = importlib.util.spec_from_file_location("stored_folders", OLD.with_name("folders.py"))
folders = sys.modules[_spec.name] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(folders)

pytestmark = pytest.mark.slow


@pytest.fixture
def resumed(tmp_path, monkeypatch):
    """Gives where a stored training ends today, and where it ended then."""

    def resume(train):
        monkeypatch.chdir(tmp_path)
        # Not the features that another test, or an earlier run, has computed.
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        folders.unpack(OLD / f"{train.__name__}.tar.xz", tmp_path)
        return train(True), json.loads((OLD / f"{train.__name__}.json").read_text())

    return resume


def close(values):
    """Other processors round differently."""
    if isinstance(values, dict):
        return {name: close(each) for name, each in values.items()}
    return pytest.approx(values, rel=1e-4, abs=1e-6)


@pytest.mark.distributed
def test_checkpoints_of_trainer_lightning_and_accelerate_resume(resumed, frameworks):
    now, then = resumed(folders.frameworks)
    assert now == [close(rank) for rank in then]


@pytest.mark.distributed
@pytest.mark.parametrize("train", [folders.served_loop, folders.served_trainer])
def test_a_served_script_resumes(train, resumed, frameworks):
    now, then = resumed(train)
    assert now == close(then)


def test_a_stopped_fed_train_resumes_and_its_models_predict_the_same(resumed):
    now, then = resumed(folders.fed_simulation)
    assert now == close(then)


@pytest.mark.distributed
def test_a_fed_server_and_its_sites_resume_with_their_keys(resumed):
    now, then = resumed(folders.fed_deployed)
    assert now == close(then)


@pytest.mark.filterwarnings("ignore:.*The run resumes from")  # it was stopped while saving
def test_a_skin_model_predicts_the_same_and_a_stopped_fine_tuning_resumes(resumed):
    now, then = resumed(folders.skin)
    assert now == close(then)
