"""FedCV's reproduction runs what it can and names the rest."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from PIL import Image

from thinwire.api.reproduce import fedcv
from thinwire.errors import InputError

pytestmark = pytest.mark.slow


def test_without_data_the_digits_run_and_the_rest_is_named(monkeypatch):
    monkeypatch.setattr(fedcv, "_SEEDS", (0,))
    monkeypatch.setattr(fedcv, "_DIGITS", replace(fedcv._DIGITS, rounds=3, clients=4))
    monkeypatch.setattr(fedcv, "_TRICKS", {"learning": ({"lr": 1e-9}, -1)})
    monkeypatch.setattr(fedcv, "_MODELS", {"small": ("small", "classification")})
    result = fedcv.FedCVPaper().run()
    ours = {line.name.partition(" (")[0]: line.ours for line in result.lines}
    assert ours["central"] > ours["IID"] > ours["non-IID"]
    assert ours["learning, central"] > 50
    (head,) = result.sections()["upload a round, frozen backbone"]
    assert head.ours == 4 * (256 + 1) * 10 / 1e6
    assert "isic2017/ (segmentation), aquarium/ (detection)" in result.notes[-1]
    assert result.untested == ("non-IID data in segmentation", "non-IID data in detection")


@pytest.fixture
def lesions(tmp_path):
    """Masks from three cameras, of which the first took most pictures. The test split has none."""
    rows = ["image,split,mask"]
    for i, width in enumerate([40] * 12 + [48] * 6 + [56] * 2 + [40] * 4):
        Image.new("RGB", (width, 32), (10 * i, 0, 0)).save(tmp_path / f"{i}.png")
        mask = Image.new("L", (width, 32))
        mask.paste(255, (0, 0, 8 + i, 16))
        mask.save(tmp_path / f"{i}_mask.png")
        rows.append(f"{i}.png,{'train' if i < 20 else 'val'},{i}_mask.png")
    (tmp_path / "labels.csv").write_text("\n".join(rows))
    return tmp_path


def test_the_rate_is_chosen_on_other_images_and_seeds_than_are_reported(lesions, monkeypatch):
    e = replace(fedcv._EXPERIMENTS[1], clients=2)
    data, runs = fedcv._read(e, lesions), []
    assert [len(images) for images in data] == [17, 3, 4]
    assert len({r.path for images in data for r in images}) == 24
    assert {r.client for r in data.train} == {"40 px", "other"}

    def study(e, sets, split, seed, lr, **_):
        runs.append((sets[1], seed, lr))
        score = 100 * lr * (1 if split == "iid" else 0.5)
        return SimpleNamespace(federated=score, central=score, alone={"one": 0})

    monkeypatch.setattr(fedcv, "_study", study)
    monkeypatch.setattr(fedcv, "_score", lambda e, score: score)
    lines = {line.name.partition(" (")[0]: line for line in fedcv._lines(e, data)}
    assert runs[:3] == [(data.validation, 9, lr) for lr in e.rates]
    assert runs[3:] == [(data.test, seed, 0.01) for seed in (0, 1, 2)] * 2
    assert lines["IID - non-IID"].judged
    # A drawn split of one class has no skew, so it judges nothing.
    lines = fedcv._lines(replace(e, skewed="dirichlet:0.1"), data)
    assert [line.judged for line in lines if "IID - non-IID" in line.name] == [False]


def test_a_folder_without_the_data_is_refused(tmp_path):
    with pytest.raises(InputError, match="none of these folders: cifar10/"):
        fedcv.FedCVPaper(data=tmp_path).run()
