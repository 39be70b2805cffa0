"""`reproduce skin` holds where the paper's effects exist, and fails when their code is broken."""

import csv

import numpy as np
import pytest
from PIL import Image

from thinwire.api.reproduce.skin import SkinPaper
from thinwire.errors import InputError
from thinwire.skin import encoders, fitting

pytestmark = pytest.mark.slow

ENSEMBLE, DETECTION = "gain over the best member in validation", "classes whose interval is above 0"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Only a crop shows the fine stripes of one class, and only the whole the edge of another."""
    root, rng = tmp_path_factory.mktemp("two views"), np.random.default_rng(0)
    rows = [["image", "label", "split", "x0", "y0", "x1", "y1"]]
    for i in range(150):
        label = ("plain", "striped", "edged")[i % 3]
        skin = rng.normal((215, 170, 150), 9, (16, 16, 3)).repeat(16, 0).repeat(16, 1)
        x, y = rng.integers(70, 130, 2)
        skin[y : y + 64, x : x + 64] = rng.normal((90, 70, 60), 5)
        if label == "striped":
            skin[y + 4 : y + 60, x : x + 64] += np.tile([40, 40, -40, -40], 14)[:, None, None]
        if label == "edged":
            skin[:24] += (-30, 30, 60)
        Image.fromarray(skin.clip(0, 255).astype(np.uint8)).save(root / f"{i}.png")
        rows.append([f"{i}.png", label, "test" if i < 60 else "train", x, y, x + 64, y + 64])
    with open(root / "labels.csv", "w") as file:
        csv.writer(file).writerows(rows)
    return root


def run(folder):
    return SkinPaper(data=folder, backbones=("small@64",)).run().lines


def verdicts(lines):
    return {line.name: line.holds for line in lines if line.judged}


def test_two_claims_are_judged_and_not_the_papers_accuracy(folder):
    lines = run(folder)
    assert verdicts(lines) == {ENSEMBLE: True, DETECTION: True}
    assert "not comparable" in lines[-1].note
    with pytest.raises(InputError, match="--data"):
        SkinPaper().run()


def test_a_detector_that_finds_no_lesion(folder, monkeypatch):
    monkeypatch.setattr(encoders, "detect", lambda maps, _: [[] for _ in maps[0]])
    assert verdicts(run(folder))[DETECTION] is False


def test_an_ensemble_that_subtracts_one_view_from_the_other(folder, monkeypatch):
    teams_of = fitting.teams_of

    def broken(members, blends, frozen):
        teams = teams_of(members, blends, frozen)
        return teams | {"ensemble": teams["whole"] - teams["crop"]}

    monkeypatch.setattr(fitting, "teams_of", broken)
    assert verdicts(run(folder))[ENSEMBLE] is False
