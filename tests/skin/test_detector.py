"""`skin train --detector` on drawn lesions."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from sklearn.metrics import roc_auc_score
from typer.testing import CliRunner

from thinwire.cli.main import app
from thinwire.errors import InputError, ThinwireError
from thinwire.skin.model import load_model
from thinwire.skin.object_detector import with_classed_boxes
from thinwire.skin.settings import Detection
from thinwire.skin.training import train
from thinwire.vision.images import Box, Mask, Record
from thinwire.vision.task import VisionTask

pytestmark = pytest.mark.slow
SMALL = Detection(model="small", size=64, epochs=2)


def skin(*words):
    return CliRunner().invoke(app, ["skin", *map(str, words)], catch_exceptions=False).stdout


@pytest.fixture
def few(images):
    """Twelve test images and 24 others, of which six are in the val split."""
    chosen = *images.split("test").records[:12], *images.split("train").records[:24]
    records = [replace(record, client=None) for record in chosen]
    records[-6:] = [replace(record, split="val") for record in records[-6:]]
    return replace(images, records=tuple(records))


def test_the_detector_learns_and_its_report_counts_what_it_predicts(images, tmp_path):
    options = "--backbone=small@64", "--detector=small@64", "--detector-epochs=6", "--clinic=none"
    printed = skin("train", images.root, "--out", tmp_path, *options)
    results = json.loads((tmp_path / "results.json").read_text())
    found, test = results["object_detector"], images.split("test")
    assert found["splits"]["test"]["accuracy"] > 0.6  # guessing scores a third
    assert found["splits"]["test"]["box_iou"]["detector"] > 0.5
    assert found["splits"]["test"]["box_iou"]["cropping"] == results["box_iou"]["test"][0]

    answers = json.loads(skin("predict", tmp_path, *(r.path for r in test), "--json"))
    calls = np.array([answer["detections"][0]["label"] for answer in answers])
    truth, best = np.array([r.label for r in test]), np.zeros((len(test), 3))
    for row, each in zip(best, VisionTask.load(tmp_path / "detector").predict(test), strict=True):
        np.maximum.at(row, each.labels.numpy(), each.scores.numpy())
    for c, (name, row) in enumerate(zip(results["classes"], found["by_class"], strict=True)):
        assert row["sensitivity"]["detector"][0] == (calls[truth == name] == name).mean()
        auc = roc_auc_score(truth == name, best[:, c] / best.sum(1))
        assert row["auc"]["detector"] == pytest.approx(auc)
        assert row["auc"]["cropping"] == results["models"]["crop"]["test"]["auc_by_class"][c]
    centre = np.reshape(answers[0]["detections"][0]["box"], (2, 2)).mean(0) / (96, 64)
    assert centre == pytest.approx(np.reshape(test[0].boxes[0][:4], (2, 2)).mean(0), abs=0.1)
    assert f"detector: {calls[0]} " in skin("predict", tmp_path, test[0].path)

    page = (tmp_path / "report.html").read_text()
    assert "box IoU, detector</th>" in page
    assert "<b>red" not in page
    assert "On 36 test images the detector's accuracy is" in printed
    assert not list(tmp_path.rglob("*.py"))


def test_a_detector_of_torchvision_trains_and_loads(few, members, tmp_path, monkeypatch):
    from torchvision import models

    name = "fasterrcnn_mobilenet_v3_large_320_fpn"
    theirs = models.get_model(name, weights_backbone=None).state_dict()
    monkeypatch.setattr(models.WeightsEnum, "get_state_dict", lambda *_, **__: theirs)
    detection = Detection(model=f"torchvision:{name}", size=64, epochs=1)
    found = train(few, tmp_path, members, detection=detection)["object_detector"]
    assert found["splits"]["test"]["images"] == 12
    (answer,) = load_model(tmp_path).predict([few[0].path])
    assert {box["label"] for box in answer["detections"]} <= set(answer["probabilities"])


def test_it_resumes_exactly_ignores_held_out_images_and_leaves_the_ensemble(few, members, tmp_path):
    def interrupt(stage, done, total):
        if (stage, done) == ("Detector: epochs", 1):
            raise KeyboardInterrupt

    stopped, whole, told = tmp_path / "stopped", tmp_path / "whole", []
    with pytest.raises(KeyboardInterrupt):
        train(few, stopped, members, detection=SMALL, progress=interrupt)
    results = train(few, stopped, members, detection=SMALL, progress=lambda *x: told.append(x))
    assert [done for stage, done, _ in told if stage == "Detector: epochs"] == [1, 2]
    assert {k: x["images"] for k, x in results["object_detector"]["splits"].items()} == {
        "val": 6,
        "test": 12,
    }
    moved = (Box(0, 0, 0.3, 0.3, "nevus"),)
    records = tuple(r if r.split == "train" else replace(r, boxes=moved) for r in few)
    train(replace(few, records=records), whole, members, detection=SMALL)
    for file in ("detector/model.safetensors", "heads.safetensors"):
        torch.testing.assert_close(*(load_file(x / file) for x in (stopped, whole)), rtol=0, atol=0)

    shutil.rmtree(stopped / "detector")
    with pytest.raises(InputError, match=r"has no config\.json"):
        load_model(stopped)
    train(replace(few, records=records), whole, members)
    assert (whole / "heads.safetensors").read_bytes() == (
        stopped / "heads.safetensors"
    ).read_bytes()
    assert "detections" not in next(load_model(whole).predict([few[0].path]))


def test_a_mask_gives_boxes_of_the_diagnosis_without_its_specks(tmp_path):
    mask = np.zeros((256, 256), np.uint8)
    mask[64:128, 32:160] = mask[200:203, 200:203] = 1
    Image.fromarray(mask).save(path := str(tmp_path / "mask.png"))
    record = Record(path, "nevus", mask=Mask(path, index={0: 0, 1: 1}))
    assert with_classed_boxes(record, ["nevus"]).boxes == (Box(0.125, 0.25, 0.625, 0.5, "nevus"),)
    boxed = replace(record, boxes=(Box(0, 0, 1, 1, "lesion"), Box(0, 0, 1, 1, "wart")))
    labels = [box.label for box in with_classed_boxes(boxed, ["nevus", "wart"]).boxes]
    assert labels == ["nevus", "wart"]


def test_what_cannot_be_trained_is_refused(images, few, members, tmp_path, monkeypatch):
    unmarked = replace(few, records=tuple(replace(record, boxes=None) for record in few))
    for data, options, message in (
        (images, {}, "give --clinic none"),
        (few, {"epsilon": 3.0}, "don't cover --detector"),
        (unmarked, {}, "needs boxes or masks"),
        (few, {"detection": Detection(model="mine:build")}, "holds no code"),
    ):
        with pytest.raises(InputError, match=message):
            train(data, tmp_path / "out", members, **{"detection": SMALL} | options)
    assert not (tmp_path / "out").exists()
    with pytest.raises(InputError, match="no effect without --detector"):
        skin("train", images.root, "--out", tmp_path, "--detector-epochs=2")
    monkeypatch.setattr(VisionTask, "loss", lambda *_: torch.tensor(np.nan, requires_grad=True))
    with pytest.raises(ThinwireError, match="in epoch 1 the detector reached NaN"):
        train(few, tmp_path, members, detection=SMALL)
    assert not (tmp_path / "skin.json").exists()
