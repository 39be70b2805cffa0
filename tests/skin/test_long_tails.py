"""Rare classes beside common ones, and a saved model's scores against scikit-learn's."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from sklearn import metrics
from typer.testing import CliRunner

from thinwire.api import fed, skin
from thinwire.api._scoring import score
from thinwire.cli.main import app
from thinwire.errors import InputError
from thinwire.federated.study import train_images
from thinwire.skin import heads
from thinwire.skin.model import load_model
from thinwire.skin.settings import members_of
from thinwire.skin.training import train
from thinwire.vision import read_images
from thinwire.vision.task import ModelSettings, VisionTask

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:y_pred contains")]


def draw(folder, rows, strength):
    """`rows` have a class number, a split and a skin tone."""
    folder.mkdir()
    rng, lines = np.random.default_rng(len(rows)), ["image,label,split,Skin tone"]
    for i, (label, split, tone) in enumerate(rows):
        colour = np.random.default_rng(label).integers(0, 255, 3)
        pixels = (1 - strength) * rng.integers(0, 255, (8, 8, 3)) + strength * colour
        Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{i}.png")
        lines.append(f"{i}.png,kind_{label:02},{split},{tone}")
    (folder / "manifest.csv").write_text("\n".join(lines))
    return read_images(folder)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Both kinds of model, of four common and 14 rare classes; and a clinic's harder images."""
    root = tmp_path_factory.mktemp("tails")
    rows = [(c, "train", "") for c, count in enumerate([40] * 4 + [2] * 14) for _ in range(count)]
    images = draw(root / "old", rows + [(i % 4, "test", "") for i in range(40)], 0.4)
    train(images, root / "skin", members_of(None, ["small@32"]))
    train_images(
        images, model={"model": "small", "size": 8}, rounds=4, baselines=(), out=root / "fed"
    )
    draw(root / "new", [(i % 7, "", "<b>V" if i < 14 else "II") for i in range(50)], 0.25)
    return root


def test_rare_classes_leave_the_common_ones_their_answers(root):
    results = json.loads((root / "skin/results.json").read_text())
    assert results["accuracy"] == results["answers"]["balanced"]["accuracy"][0] >= 0.9
    assert "top-5 accuracy" in (root / "skin/report.html").read_text()
    shifts = json.loads((root / "fed/model/config.json").read_text())["answer_shifts"]
    assert not any(shifts["probable"])  # no class has enough images to be held back


def test_sums_calibrate_tiny_classes_as_one_place_does(root, tmp_path):
    images = read_images(root / "old")
    records = (replace(record, client=f"clinic {i % 3}") for i, record in enumerate(images))
    members = members_of(None, ["small@32"])
    train(replace(images, records=tuple(records)), tmp_path, members, secure=True)
    central, secure = (load_file(out / "heads.safetensors") for out in (root / "skin", tmp_path))
    assert central["offsets"][4:].abs().min() > 0
    for name in ("weights", "offsets", "divisors"):
        torch.testing.assert_close(secure[name], central[name], rtol=0.01, atol=0.01)


def test_shrunk_means_find_rare_classes_in_many_dimensions():
    torch.manual_seed(0)
    centres = torch.nn.functional.pad(3 * torch.randn(30, 4), (0, 146))
    labels = torch.cat([torch.arange(600) % 10, 10 + torch.arange(40) % 20])
    (moments := heads.Moments()).add(
        *heads.fold_sums(centres[labels] + torch.randn(640, 150), labels, torch.arange(640) % 5, 30)
    )
    rare = 10 + torch.arange(400) % 20
    x = centres[rare] + torch.randn(400, 150)
    shrunk, plain = (
        (heads.logits(x, moments.heads(None, shrink)[1]).argmax(1) == rare).float().mean()
        for shrink in (True, False)
    )
    assert shrunk > plain + 0.1


def test_a_stored_model_keeps_its_rule_and_warns_of_it(root, tmp_path):
    folder, files = shutil.copytree(root / "skin", tmp_path / "stored"), [root / "new/0.png"]
    assert "caution" not in next(load_model(folder).predict(files))
    tensors = load_file(root / "skin/heads.safetensors")
    del tensors["divisors"]
    save_file(tensors, folder / "heads.safetensors")
    (result,) = (model := load_model(folder)).predict(files)
    evened = np.array([*result["probabilities"].values()]) / tensors["counts"].numpy()
    assert [*result["balanced"].values()] == pytest.approx(evened / evened.sum())
    assert "--answer probable" in result["caution"]
    assert not replace(model, answer="probable").caution
    assert not replace(model, tensors=tensors | {"counts": torch.tensor([1372, 374, 254])}).caution


@pytest.mark.parametrize("answer", ["balanced", "probable"])
@pytest.mark.parametrize("kind", ["skin", "fed"])
def test_scores_in_all_and_by_group_are_scikit_learns(root, tmp_path, kind, answer):
    folder = shutil.copytree(root / kind, tmp_path / kind)
    if kind == "skin":  # the two rules must differ
        tensors = load_file(root / "skin/heads.safetensors")
        save_file(tensors | {"divisors": tensors["counts"].clone()}, folder / "heads.safetensors")
    else:
        config = json.loads((file := folder / "model/config.json").read_text())
        config["answer_shifts"]["probable"][5] = 5
        file.write_text(json.dumps(config))
    api, images = {"skin": skin, "fed": fed}[kind], read_images(root / "new")
    results = score(folder, images.root, by=["skin_tone"], answer=answer, out=tmp_path)
    assert results["answers"]["balanced"] != results["answers"]["probable"]
    groups = results["by"]["skin_tone"]
    assert {tone: own["too_small"] for tone, own in groups.items()} == {"<b>V": True, "II": False}
    for tone, group in (("", results), *groups.items()):
        records = [r for r in images if tone in r.columns["skin_tone"]]
        answers = list(api.predict(folder, [r.path for r in records], answer=answer))
        truth, said = np.array([r.label for r in records]), [a["label"] for a in answers]
        deciding = [[*a.get(answer, a["probabilities"]).values()] for a in answers]
        classes = list(answers[0]["probabilities"])
        areas = [
            metrics.roc_auc_score(truth == c, [a["probabilities"][c] for a in answers])
            for c in images.classes
        ]
        assert {name: x[0] for name, x in group["scores"].items()} == pytest.approx(
            {
                "accuracy": metrics.accuracy_score(truth, said),
                "balanced accuracy": metrics.balanced_accuracy_score(truth, said),
                "top-5 accuracy": metrics.top_k_accuracy_score(
                    truth, deciding, k=5, labels=classes
                ),
                "mean AUC": np.mean(areas),
            }
        )
        assert all(low <= x <= high and low < high for x, low, high in group["scores"].values())
    assert "&lt;b&gt;V (too small)" in (tmp_path / "scores.html").read_text("utf-8")


def test_another_spelling_is_the_same_class_and_an_unknown_one_is_missed(root, tmp_path):
    file = tmp_path / "manifest.csv"
    file.write_text(f"image,label\n{root}/old/0.png,Kind 00\n{root}/old/1.png,burn")
    line = ["skin", "score", str(root / "skin"), str(file), "--out", str(tmp_path)]
    assert "count as missed: burn" in CliRunner().invoke(app, line).output
    scores = json.loads((tmp_path / "scores.json").read_text())["scores"]
    assert scores["accuracy"][0] == scores["top-5 accuracy"][0] == 0.5
    for options in {"by": ["tone"]}, {"only": "test"}, {"answer": "best"}:
        with pytest.raises(InputError, match=f"--{next(iter(options))}"):
            score(root / "skin", file, **options)


@pytest.mark.parametrize("task", ["findings", "segmentation", "detection"])
def test_other_tasks_are_scored_beside_a_class_that_the_model_lacks(root, tmp_path, task):
    truth = np.arange(64, dtype=np.uint8).reshape(8, 8) // 22
    Image.fromarray(truth).save(tmp_path / "mask.png")
    files = [root / f"new/{i}.png" for i in range(8)]
    rows = [
        f"{x},{'ab'[i % 2]},mask.png,1=a|2=b,1 1 7 7 a|0 0 3 3 b,{i // 4}"
        for i, x in enumerate(files)
    ]
    (tmp_path / "manifest.csv").write_text(
        "\n".join(["image,findings,mask,mask_classes,boxes,site", *rows])
    )
    classes, size = (["background", "a"], 8) if task == "segmentation" else (["a"], 32)
    model = VisionTask(ModelSettings(task=task, classes=classes, model="small", size=size))
    model.save(tmp_path / "model")
    results = score(tmp_path / "model", tmp_path, by=["site"], out=tmp_path)
    scores = {name: own["score"][0] for name, own in results["by"]["site"]["0"]["by_class"].items()}
    answers = list(model.predict(files[:4]))
    if task == "findings":
        area = metrics.roc_auc_score([1, 0, 1, 0], [float(a.probabilities[0]) for a in answers])
        assert scores == {"a": area}
    elif task == "segmentation":
        masks = np.ravel([truth] * 4), np.ravel([a.mask.numpy() for a in answers])
        assert [*scores.values()] == pytest.approx(metrics.jaccard_score(*masks, average=None))
    else:
        assert (scores["b"], results["by_class"]["b"]["count"]) == (0, 8)
