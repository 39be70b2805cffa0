"""`fed` on findings, on uneven classes and on data of which much can't be read."""

import json
import runpy

import numpy as np
import pytest
import torch
from local_sites import LocalLink, use_fixed_noise, use_local_messages
from PIL import Image
from sklearn.metrics import roc_auc_score

from thinwire.api import fed, skin
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.flower.rounds import Coordinator
from thinwire.federated.flower.site import Site
from thinwire.federated.flower.sites import Sites
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.study import train_images
from thinwire.report import read_record, render
from thinwire.skin.folds import check_images
from thinwire.skin.settings import members_of
from thinwire.skin.training import rules_of_run
from thinwire.vision import read_images
from thinwire.wire._invitations.address import Address

pytestmark = pytest.mark.slow
SMALL = {"model": "small", "size": 8}
FINDINGS = ("Edema", "Effusion", "Mass")
SITES = ("north", "south")


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def save(path, rng, brighter):
    path.parent.mkdir(parents=True, exist_ok=True)
    pixels = rng.integers(0, 100, (8, 8, 3)) + rng.integers(0, 60, 3) + brighter
    Image.fromarray(pixels.astype(np.uint8)).save(path)


def chexpert(root, rng, first):
    """Writes a site's images and tables. Returns the truth of its test images."""
    header = f"Path,Sex,Age,Frontal/Lateral,AP/PA,{','.join(FINDINGS)}"
    for split, count in ("train", 40), ("valid", 24):
        rows, truth = [header], {}
        for _ in range(count):
            name = f"{split}/patient{(first := first + 1):05}/study1/view1_frontal.png"
            present = rng.random(3) < 0.4
            save(root / name, rng, 40 * present)
            own = truth[root / name] = np.where(rng.random(3) < 0.1, -1, present)
            cells = [rng.choice(["", "0.0"]) if x == 0 else f"{x}.0" for x in own]
            rows.append(f"CheXpert-v1.0/{name},Male,50,Frontal,AP,{','.join(cells)}")
        (root / f"{split}.csv").write_text("\n".join(rows))
    return truth


def nih(root, rng, first):
    rows = ["Image Index,Finding Labels,Follow-up #,Patient ID,OriginalImage[Width,Height],"]
    truth = {}
    for i in range(first, first + 64):
        path, present = root / f"images_001/images/{i:08}_000.png", rng.random(3) < 0.4
        save(path, rng, 40 * present)
        names = "|".join(np.compress(present, FINDINGS)) or "No Finding"
        rows.append(f"{path.name},{names},{i % 2},{i},8,8,")
        truth[path] = present.astype(int)
    (root / "Data_Entry_2017.csv").write_text("\n".join(rows))
    paths = list(truth)
    boxes = f"Image Index,Finding Label,Bbox [x,y,w,h],,,\n{paths[-1].name},Infiltrate,1,1,4,4"
    (root / "BBox_List_2017.csv").write_text(boxes)
    for name, own in ("train_val_list", paths[:40]), ("test_list", paths[40:]):
        (root / f"{name}.txt").write_text("\n".join(path.name for path in own))
    return {path: truth[path] for path in paths[40:]}


def areas(folder, truth):
    """By scikit-learn, from what `fed predict` gives."""
    results = fed.predict(folder, list(truth), "cpu")
    probabilities = np.array([[r["probabilities"][name] for name in FINDINGS] for r in results])
    pairs = zip(FINDINGS, np.array(list(truth.values())).T, probabilities.T, strict=True)
    return {name: roc_auc_score(y[y >= 0], p[y >= 0]) for name, y, p in pairs}


def deploy(data, out, monkeypatch, said, **rounds):
    def start(name):
        images = read_images(data / name)
        gate = Gate(name, [record.path for record in images])
        return Site(images, out / name, "cpu", None, said.append, gate)

    use_local_messages(monkeypatch)
    server = Coordinator(out, None, SMALL, rounds, 2)
    sites = Sites(LocalLink(start, SITES), "vision", said.append, 100, 30, server.terms)
    sites.wait_for(2)
    return server.run(sites)["all sites"]


@pytest.mark.parametrize("layout", [chexpert, nih])
def test_findings_train_on_every_image_with_scikit_learn_s_aucs(tmp_path, layout):
    truth, out = layout(tmp_path / "data", np.random.default_rng(0), 0), tmp_path / "run"
    options = {"model": SMALL, "rounds": 4, "steps": 4, "clients": 2, "personalize": 1}
    study = train_images(tmp_path / "data", out=out, **options)
    assert (sum(map(len, study.parts.values())), study.federated.scores["images"]) == (40, 24)
    assert read_record(out).runs[0].scores.by_class == pytest.approx(areas(out, truth), abs=1e-9)
    assert study.federated.scores["score"] > 0.7
    assert "mean AUC" in render(out).verdict
    assert "AUC, federated" in (out / "report.html").read_text()
    saved, file = runpy.run_path(str(out / "model" / "model.py")), next(iter(truth))
    (result,) = fed.predict(out, [file], "cpu", confidence=0.3)
    alone = saved["predict"](saved["load"](out / "model"), file)["probabilities"].tolist()
    assert alone == pytest.approx(list(result["probabilities"].values()))
    assert result["findings"] == [name for name, p in zip(FINDINGS, alone, strict=True) if p >= 0.3]


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("layout", [chexpert, nih])
def test_deployed_findings_have_scikit_learn_s_aucs(tmp_path, monkeypatch, layout, secure):
    rng, truth = np.random.default_rng(0), {}
    for i, name in enumerate(SITES):
        truth |= layout(tmp_path / name, rng, 100 * i)
    scores = deploy(tmp_path, tmp_path / "run", monkeypatch, [], rounds=4, steps=4, secure=secure)
    assert scores.images == 48
    # In a secure sum, two images in one bin are a tie: half of one of over 300 pairs.
    error = 0.5 / 300 if secure else 1e-9
    assert scores.by_class == pytest.approx(areas(tmp_path / "run", truth), abs=error)
    assert scores.value > 0.7
    assert "mean AUC" in json.loads((tmp_path / "run/results.json").read_text())["summary"][0]


@pytest.fixture(scope="module")
def uneven(tmp_path_factory):
    """One image in eight is ill, and a little redder on average."""
    rng, root = np.random.default_rng(0), tmp_path_factory.mktemp("uneven")
    for i in range(480):
        ill, site, split = i % 8 == 0, SITES[i // 8 % 2], ("train", "test")[i >= 320]
        save(root / site / split / ("well", "ill")[ill] / f"{i}.png", rng, [25 * ill, 0, 0])
    return root


def test_uneven_classes_are_trained_for_the_balanced_accuracy(uneven, tmp_path, monkeypatch):
    options = {"model": SMALL, "rounds": 4, "baselines": ()}
    plain, balanced = (train_images(uneven, balance=x, **options).federated for x in (False, None))
    assert plain.scores["by_class"]["ill"] < 0.35 < 0.5 < balanced.scores["by_class"]["ill"]
    deployed = deploy(uneven, tmp_path, monkeypatch, [], rounds=4)
    assert deployed.by_class == balanced.scores["by_class"]


def test_a_budget_answers_for_the_balanced_accuracy_too(uneven, monkeypatch):
    options = {"model": SMALL | {"frozen": True}, "baselines": (), "epsilon": 50, "rounds": 10}
    scores = []
    for balance in (False, None):
        use_fixed_noise(monkeypatch)
        study = train_images(uneven, balance=balance, **options)
        scores.append(study.federated.scores["overall"]["balanced accuracy"])
    assert scores[1] > scores[0] + 0.05


def test_clients_that_are_drawn_from_even_classes_keep_their_skew(tmp_path):
    rng = np.random.default_rng(0)
    for i in range(40):
        save(tmp_path / "data" / "ab"[i % 2] / f"{i}.png", rng, 0)
    options = {"model": SMALL, "rounds": 1, "baselines": (), "split": "classes:1", "clients": 2}
    assert not train_images(tmp_path / "data", **options).settings.balance


@pytest.fixture
def lossy(tmp_path):
    """At each site, 4 of 16 images are broken."""
    rng = np.random.default_rng(0)
    for site in SITES:
        for i in range(16):
            save(path := tmp_path / "data" / site / "ab"[i % 2] / f"{i}.png", rng, 0)
            if i < 4:
                path.write_bytes(b"?")
    return tmp_path / "data"


def test_a_large_loss_stops_fed_train_and_an_accepted_one_stands_beside_the_score(lossy, tmp_path):
    options = {"model": SMALL, "baselines": (), "out": tmp_path / "run"}
    with pytest.raises(InputError, match=r"(?s)8 of the 32 images.*not an image.*--accept-loss"):
        train_images(lossy, rounds=1, **options)
    train_images(lossy, rounds=1, columns={"accept_loss": True}, **options)
    assert train_images(lossy, rounds=2, **options).federated.resumed
    assert "Images used: 24. Left out: 8 that could not be read." in render(options["out"]).verdict


def test_a_large_loss_stops_a_site_before_it_connects_or_trains(lossy, tmp_path, monkeypatch):
    with pytest.raises(InputError, match="4 of the 16 images"):
        fed.join(Address.parse("127.0.0.1", 1), lossy / "north", out=tmp_path / "site", wait=0)
    with pytest.raises(ThinwireError, match="no site"):
        deploy(lossy, tmp_path / "run", monkeypatch, said := [], rounds=1)
    assert "north is left out: can't read more than a fifth" in " ".join(said)


def test_a_run_of_the_last_release_resumes_with_its_loss_and_without_balance(
    lossy, tmp_path, monkeypatch
):
    options = {"model": SMALL, "baselines": (), "decay": "none"}
    with monkeypatch.context() as earlier:
        earlier.setattr("thinwire.federated.study._stored_rules", lambda folder: 2)
        train_images(lossy, rounds=1, out=tmp_path / "run", **options)
        whole = train_images(lossy, rounds=2, **options)
    resumed = train_images(lossy, rounds=2, out=tmp_path / "run", **options)
    assert not resumed.settings.balance
    torch.testing.assert_close(*(run.federated.model.state_dict() for run in (resumed, whole)))


def test_skin_refuses_a_large_loss_and_findings_unless_it_resumes(lossy, tmp_path):
    members, out = members_of("small", []), tmp_path / "skin"
    with pytest.raises(InputError, match="8 of the 32 images"):
        skin.train(lossy, out, members, "cpu")
    nih(tmp_path / "nih", np.random.default_rng(0), 0)
    with pytest.raises(InputError, match=r"Data_Entry_2017\.csv gives several findings"):
        skin.train(tmp_path / "nih", out, members, "cpu")
    (out / "checkpoints").mkdir(parents=True)
    check_images(read_images(lossy, rules=rules_of_run(out)))
