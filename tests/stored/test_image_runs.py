"""Runs that began under earlier rules of reading resume on their images, and manifests open."""

import importlib.util
import json
import sys
from pathlib import Path

import pytest

from thinwire.vision import read_images

HERE = Path(__file__).parent

pytestmark = pytest.mark.slow


def load(name, monkeypatch):
    spec = importlib.util.spec_from_file_location(name, HERE / f"{name}.py")
    monkeypatch.setitem(sys.modules, name, module := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def resumed(tmp_path, monkeypatch):
    """Gives where a stored run ends today, and where it ended then."""
    folders, image_runs = load("folders", monkeypatch), load("image_runs", monkeypatch)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def resume(name, version="f74c9f73"):
        folders.unpack(HERE / f"{version}/{name}.tar.xz", tmp_path)
        then = json.loads((HERE / f"{version}/{name}.json").read_text())
        return getattr(image_runs, name)(True), then

    return resume


def test_fed_train_resumes_with_the_placeholders_that_it_began_with(resumed):
    now, then = resumed("fed_by_fifth_rules")
    assert now == pytest.approx(then, rel=1e-4, abs=1e-6)
    assert (len(read_images("data", rules=5)), len(read_images("data"))) == (50, 40)


def test_fed_train_resumes_by_the_sixth_rules(resumed):
    now, then = resumed("fed_by_sixth_rules", "e0d119f4")
    assert now == pytest.approx(then, rel=1e-4, abs=1e-6)
    assert len(read_images("data", rules=6)) == 40


@pytest.mark.parametrize(("rules", "version"), [("fifth", "f74c9f73"), ("sixth", "e0d119f4")])
@pytest.mark.filterwarnings("ignore:.*checkpoint")  # it was stopped while saving, and saves often
def test_a_fine_tuning_of_skin_resumes_on_the_same_images(resumed, rules, version):
    now, then = resumed(f"skin_by_{rules}_rules", version)
    assert now == then
    assert now["steps"][0] > 1


def test_manifests_with_copied_columns_mean_what_they_meant(resumed):
    now, then = resumed("manifests_with_copies")
    assert now == then
    notes = {file: " ".join(read_images(file).notes) for file in then}
    assert "too high" not in notes["patients.csv"]
    assert "no patients, only lesions" in notes["lesions.xlsx"]
    assert "disagrees" not in " ".join(notes.values())
