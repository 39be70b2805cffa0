"""Clinics behind their gates: plain, on secure sums, and within a budget."""

import json
import shutil
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from local_sites import Killed, LocalLink, once, use_fixed_noise, use_local_messages
from promises import promise

from thinwire.errors import InputError, ThinwireError
from thinwire.federated import Settings
from thinwire.federated.flower import trees
from thinwire.federated.flower.sites import Sites
from thinwire.federated.privacy.gate import Gate
from thinwire.federated.privacy.ledger import Ledger
from thinwire.skin import deployed, histograms, scores
from thinwire.skin.encoders import pretrained
from thinwire.skin.fitting import Blend, Fit
from thinwire.skin.model import load_model
from thinwire.skin.settings import FineTuning
from thinwire.skin.site import ClinicSite
from thinwire.skin.training import train
from thinwire.vision.backbones import save_backbone
from thinwire.vision.images import Flaw

pytestmark = pytest.mark.slow


@pytest.fixture
def blurred(images):
    """Every fifth patient has a wrong label, so that no score is perfect. Clinic b has no boxes."""
    records = [
        replace(r, label=images.classes[i % 3]) if i // 2 % 5 == 0 else r
        for i, r in enumerate(images)
    ]
    records = [replace(r, boxes=None) if r.client == "b" else r for r in records]
    return replace(images, records=tuple(records))


@pytest.fixture
def deploy(blurred, tmp_path, monkeypatch):
    use_local_messages(monkeypatch)

    def read_by(images, rules):
        run.read_by.append(rules)
        return replace(images, rules=rules)

    def run(out, hook=lambda *_: None, images=blurred, backbone="small@64", model=None, **privacy):
        folder = tmp_path / out

        def start(name):
            own = images.subset(i for i, r in enumerate(images) if r.client == name)
            ledger = Ledger(tmp_path / f"{out}.{name}")
            gate = Gate(name, [r.path for r in own], ledger=ledger, say=run.told.append)
            return ClinicSite(own, "cpu", model, run.told.append, gate, partial(read_by, own))

        run.said, run.told, run.read_by = [], [], []
        run.link = LocalLink(start, "abc", hook)
        sites = Sites(run.link, "skin", run.said.append, 100, 30)
        sites.wait_for(3)
        options = {"backbones": backbone}
        deployed.serve(sites, options, folder, run.said.append, Settings(**privacy), sites.names)
        results = json.loads((folder / "results.json").read_text())
        return SimpleNamespace(folder=folder, results=results, tapped=run.link.tapped)

    return run


def probabilities(folder, images):
    answers = list(load_model(folder).predict([r.path for r in images.split("test")]))
    return np.array([list(answer["probabilities"].values()) for answer in answers])


@promise("gets the same model as without")
def test_secure_sums_give_the_plain_model_and_scores_despite_restarts(deploy, blurred):
    hooks = [once("a", "losses", "restart", 3), once("b", "unmask", "restart", 4)]
    hooks += [once("c", "key", "restart"), once("c", "variances", "restart")]
    secure = deploy("secure", lambda *x: max(hook(*x) or "" for hook in hooks), secure=True)
    assert "On this clinic's" in "".join(deploy.told)
    assert "--answer probable: top-1 accuracy" in "".join(deploy.told)
    plain = deploy("plain")
    assert (
        np.abs(probabilities(secure.folder, blurred) - probabilities(plain.folder, blurred)).max()
        < 0.005
    )
    ours, theirs = secure.results, plain.results
    assert 0.6 < theirs["auc"][0] < 0.99
    for name, row in theirs["models"].items():
        for split, brief in row.items():
            assert ours["models"][name][split]["auc"] == pytest.approx(brief["auc"], abs=0.005)
    for key in ("census", "confusion", "chosen_member", "no_box", "unfamiliar"):
        assert ours[key] == theirs[key]
    for rule, figures in theirs["answers"].items():
        assert ours["answers"][rule]["accuracy"] == pytest.approx(figures["accuracy"])
    assert ours["box_iou"]["test"] == pytest.approx(theirs["box_iou"]["test"], abs=1e-3)
    assert list(ours["sites"]) == list(theirs["sites"]) == ["a", "b", "c"]
    for _, request, reply in secure.tapped:
        if request["step"] not in ("classes", "key", "unmask"):
            assert all(x.dtype.kind == "u" for x in (reply["body"] or {}).values())
    for run in (plain, secure):
        sent = trees.to_bytes([reply for *_, reply in run.tapped])
        assert not any(text.encode() in sent for text in ("lesions", str(blurred.root)))
        assert "What leaves a clinic" in (run.folder / "report.html").read_text()


def test_a_class_of_eight_images_is_calibrated_alike_with_secure_aggregation(deploy, blurred):
    melanomas = [r for r in blurred.split("train") if r.label == "melanoma"]
    images = blurred.subset(i for i, r in enumerate(blurred) if r not in melanomas[8:])
    runs = [deploy(str(secure), images=images, secure=secure) for secure in (False, True)]
    assert runs[1].results["census"]["train"]["melanoma"] == 8
    plain, secure = (probabilities(run.folder, images) for run in runs)
    assert np.abs(secure - plain).max() < 0.005


def test_intervals_from_sums_agree_with_resampling_patients():
    torch.manual_seed(0)
    groups = torch.arange(600) // 2
    labels, counts = groups % 3, torch.ones(3).double()
    logits = torch.eye(3)[labels] + torch.randn(300, 3)[groups] + torch.randn(2, 600, 3)
    weights = {"one": [1.0, 0], "two": [0, 1.0], "ensemble": [0.5, 0.5]}
    blends = {name: Blend(torch.tensor(x), torch.zeros(3)) for name, x in weights.items()}
    fit = Fit([None, None], blends, counts, None, 1.0, logits, labels)
    reply = {"labels": labels, "logits": logits, "groups": groups, "distances": torch.rand(600)}
    reply |= {"overlaps": {"val": [], "test": [0.5]}, "no_box": 0}
    own = list(blends.values())
    total = histograms.class_histograms(own, logits, labels, counts)
    total = {
        k: x.double()
        for k, x in (total | histograms.further_counts(own[2], reply, counts, 1)).items()
    }

    def variances(at):
        totals = total["histograms"][at], total["hits"][at]
        return histograms.squared_influences([own[i] for i in at], reply, counts, *totals)

    ours, theirs = histograms.evaluate(fit, total, total, variances), scores.evaluate(fit, [reply])
    for key in ("auc", "balanced_accuracy", "ensemble_gain"):
        assert ours[key][0] == pytest.approx(theirs[key][0], abs=5e-4)
        assert ours[key][2] - ours[key][1] == pytest.approx(
            theirs[key][2] - theirs[key][1], rel=0.15
        )
    for key in ("sensitivity", "specificity"):
        assert ours["by_class"][1][key] == pytest.approx(theirs["by_class"][1][key])
    assert ours["calibration"]["error"] == pytest.approx(theirs["calibration"]["error"], abs=0.015)
    limit = histograms.distance_quantile(histograms.distance_histogram(reply["distances"]), 0.99)
    assert 1 <= limit / reply["distances"].quantile(0.99, interpolation="higher") < 1.002


@pytest.mark.parametrize("privacy", [{}, {"secure": True}, {"epsilon": 3}])
def test_a_missing_photo_stops_the_run_and_its_name_stays(deploy, blurred, tmp_path, privacy):
    first = next(r for r in blurred.split("train") if r.client == "c")
    moved = replace(first, path=str(tmp_path / "JaneDoe.png"))
    with pytest.raises(ThinwireError, match="no answer from c") as caught:
        deploy("run", images=replace(blurred, records=(*blurred, moved)), **privacy)
    said = "\n".join([*deploy.said, str(caught.value)])
    assert "can't read one of its images" in said
    assert "JaneDoe" not in said + repr(deploy.link.tapped)
    assert not (tmp_path / "run" / "skin.json").exists()


def test_a_clinic_is_told_of_a_small_class_and_can_use_its_copy_of_the_backbone(
    deploy, blurred, tmp_path
):
    save_backbone(pretrained("small", 64), tmp_path / "theirs")
    shutil.copytree(tmp_path / "theirs", tmp_path / "ours")
    *rest, last = blurred
    images = replace(blurred, records=(*rest, replace(last, label="scarce")))
    images = replace(images, classes=(*images.classes, "scarce"))

    def away(name, request):
        if "census" not in request["step"]:  # the server has its copy, and only clinic a theirs
            shutil.rmtree(tmp_path / "theirs", ignore_errors=True)

    deploy("run", away, images, f"{tmp_path / 'theirs'}@64", str(tmp_path / "ours"))
    assert any("too small to hide" in line and "scarce (1)" in line for line in deploy.told)


def test_a_budget_survives_a_restart_of_the_server_and_leaves_out_the_rest(
    deploy, blurred, tmp_path
):
    with pytest.raises(Killed):
        deploy("run", once("b", "sum", "kill the server", 9), epsilon=3, secure=True)
    run = deploy("run", epsilon=3, secure=True)
    assert Ledger(tmp_path / "run.a").spent(1e-5) == pytest.approx(3, rel=0.002)
    assert not deploy.read_by
    assert {key for *_, r in run.tapped for key in r["body"]} == {"key", "sum", "seeds"}
    assert not {"census", "auc"} & set(run.results)
    assert "Left out to keep the budget" in (run.folder / "report.html").read_text()
    (answer,) = load_model(run.folder).predict([blurred[0].path])
    assert (answer["novelty"], answer["warning"], answer["box"]) == (None, None, None)


def test_a_budget_that_the_last_version_began_resumes_by_its_rules_of_reading(deploy, tmp_path):
    with pytest.raises(Killed):
        deploy("run", once("b", "sum", "kill the server", 9), epsilon=3)
    ledger = tmp_path / "run.a"
    lines = map(json.loads, ledger.read_text().splitlines())
    kept = ("secret", "run", "noise", "release")
    old = [{key: line[key] for key in kept if key in line} for line in lines]
    ledger.write_text("".join(json.dumps(line) + "\n" for line in old if line))
    deploy("run", epsilon=3)
    assert deploy.read_by == [2]


def test_simulated_secure_clinics_give_the_plain_model(images, members, trained, tmp_path):
    results = train(images, tmp_path, members, secure=True)
    assert np.abs(probabilities(tmp_path, images) - probabilities(trained, images)).max() < 0.005
    assert results["privacy"]["secure"]


def test_a_simulated_budget_saves_the_model_that_it_scored(images, members, tmp_path, monkeypatch):
    use_fixed_noise(monkeypatch)
    results = train(images, tmp_path, members, secure=True, epsilon=30)
    assert results["models"]["without noise"]["test"]["auc"] > 0.99
    test = images.split("test")
    answers = load_model(tmp_path).predict([record.path for record in test])
    right = np.mean([a["label"] == r.label for a, r in zip(answers, test, strict=True)])
    assert right == pytest.approx(results["accuracy"])
    assert right > 0.6


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"secure": True, "clinic": "none"}, "several clinics"),
        ({"epsilon": 3, "fine_tuning": FineTuning()}, "frozen backbones"),
    ],
)
def test_privacy_that_would_have_no_effect_is_refused(images, members, tmp_path, options, message):
    with pytest.raises(InputError, match=message):
        train(images, tmp_path, members, **options)


def test_names_and_pictures_lie_beside_the_models_folder(images, members, tmp_path):
    flawed = replace(images, flaws=(Flaw("JaneDoe.png", "is listed twice", False),))
    results = train(flawed, tmp_path / "model", members, clinic="none")
    assert "JaneDoe" in repr(results["notes"])
    assert results["private_report"].endswith("model-private.html")
    for sign in (b"JaneDoe", b"data:image/jpeg", b"<b>Private.</b>"):
        named = [x.name for x in tmp_path.rglob("*.*") if sign in x.read_bytes()]
        assert named == ["model-private.html"]


def test_a_model_is_replaced_only_by_the_same_training(images, blurred, members, tmp_path):
    train(images, tmp_path, members, clinic="none")
    train(images, tmp_path, members, clinic="none")
    first = (tmp_path / "heads.safetensors").read_bytes()
    with pytest.raises(InputError, match=r"skin\.json already exists, from another"):
        train(blurred, tmp_path, members, clinic="none", progress=lambda *_: pytest.fail("work"))
    results = train(images, tmp_path, members, clinic="none", seed=1)
    assert f"is now in {tmp_path / 'earlier-1'}" in results["notes"][-1]
    assert (tmp_path / "earlier-1/heads.safetensors").read_bytes() == first
    assert load_model(tmp_path / "earlier-1").classes == load_model(tmp_path).classes
