"""From drawn images to a folder: in one place, over clinics, and fine-tuned."""

import json
import shutil
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from PIL import Image, ImageDraw
from safetensors.torch import load_file

from thinwire import loop
from thinwire.errors import InputError, ThinwireError
from thinwire.skin import deployed, encoders
from thinwire.skin.fitting import Blend, teams_of
from thinwire.skin.folds import TEST, split_cases
from thinwire.skin.model import load_model
from thinwire.skin.settings import NOTICE, FineTuning, members_of, parse_members
from thinwire.skin.training import train
from thinwire.vision import read_images

pytestmark = pytest.mark.slow


def changed(images, change):
    return replace(images, records=tuple(replace(r, **change(r)) for r in images))


def assert_same_heads(one, other):
    first, second = (load_file(folder / "heads.safetensors") for folder in (one, other))
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def test_it_learns_classes_and_boxes(results):
    assert results["balanced_accuracy"][0] > 0.9
    assert results["box_iou"]["test"][0] > 0.7


def test_clinics_together_match_central_training_and_beat_each_alone(results):
    assert results["auc"][0] == pytest.approx(results["central"]["auc"], abs=1e-3)
    assert list(results["clinics"]) == ["a", "b", "c"]
    assert all(row["alone"]["auc"] < results["auc"][0] - 0.1 for row in results["clinics"].values())


def test_the_test_set_changes_nothing_in_the_model(images, members, trained, tmp_path):
    other = changed(
        images, lambda r: {"label": "nevus", "boxes": None} if r.split == "test" else {}
    )
    kept = [i for i, r in enumerate(other) if r.split != "test" or i % 2]
    train(other.subset(kept), tmp_path, members)
    assert_same_heads(trained, tmp_path)


def test_a_repeated_run_computes_no_feature(images, members, trained, tmp_path, monkeypatch):
    monkeypatch.delattr(encoders, "pool")
    train(images, tmp_path, members)
    assert_same_heads(trained, tmp_path)


def test_copies_and_patients_of_test_images_are_not_trained_on(images, tmp_path):
    tested, (first, second, *rest) = images.split("test"), images.split("train")
    with Image.open(tested[0].path) as image:
        image.resize((300, 200)).point(lambda v: 0.8 * v).save(tmp_path / "copy.jpg", quality=90)
    copy = replace(first, path=str(tmp_path / "copy.jpg"), group=None)
    records = (*tested, copy, replace(second, group=tested[5].group), *rest)
    cases, notes = split_cases(replace(images, records=records))
    assert [case.record for case in cases if case.fold != TEST] == rest
    assert "with the test set: 2." in " ".join(notes)


def test_class_folders_with_tiny_classes_need_no_boxes_or_split(draw, members, tmp_path):
    for c, count in enumerate([1, 2, 3, *[6] * 11]):
        (folder := tmp_path / "data" / f"class{c:02}").mkdir(parents=True)
        for i in range(count):
            draw(10 * c + i, "nevus")[0].save(folder / f"{i}.png")
    results = train(read_images(tmp_path / "data"), tmp_path, members)
    json.dumps(results, allow_nan=False)
    assert len(results["census"]["train"]) == 14
    assert "most frequent errors" in (tmp_path / "report.html").read_text()
    (result,) = load_model(tmp_path).predict([folder / "0.png"])
    assert result["box"] is None
    assert max(result["probabilities"].values()) < 0.3  # the labels are noise


def test_masks_train_the_detector(images, members, tmp_path):
    lines = ["image,label,mask"]
    for i, record in enumerate(images):
        mask = Image.new("L", (96, 64))
        corners = [x * side for x, side in zip(record.boxes[0], mask.size * 2, strict=False)]
        ImageDraw.Draw(mask).rectangle(corners, 255)
        mask.save(tmp_path / f"m{i}.png")
        shutil.copy(record.path, tmp_path / f"{i}.png")
        lines.append(f"{i}.png,{record.label},{f'm{i}.png' if i % 4 else ''}")
    (tmp_path / "labels.csv").write_text("\n".join(lines))
    results = train(read_images(tmp_path), tmp_path / "out", members)
    assert results["box_iou"]["test"][0] > 0.7
    assert sum(sum(results["census"][s].values()) for s in ("train", "test")) == len(images)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda r: {"label": "nevus"}, "two classes"),
        (lambda r: {"group": "one"}, "no image is left"),
        (lambda r: {"group": r.label, "split": None}, "hold out a test set"),
        (lambda r: {"group": r.label + r.split}, "too few independent"),
    ],
)
def test_data_that_cannot_be_validated_are_refused(images, members, tmp_path, change, message):
    with pytest.raises(InputError, match=message):
        train(changed(images, change), tmp_path, members)


def sites_of(images, tamper=lambda request, replies: replies):
    own = {c: images.subset([i for i, r in enumerate(images) if r.client == c]) for c in "abc"}
    own["b"] = changed(own["b"], lambda r: {"boxes": None})

    def ask(request):
        return tamper(request, {c: deployed.answer(request, own[c], None, "cpu") for c in own})

    return SimpleNamespace(ask=ask)


def test_deployed_clinics_send_no_names_and_get_a_model_of_all_classes(images, tmp_path):
    def inspect(request, replies):
        assert not any(text in repr(replies) for text in (".png", "P1", str(images.root)))
        return replies

    deployed.serve(sites_of(images, inspect), {"backbones": "small@64"}, tmp_path, print)
    test = images.split("test")
    answers = load_model(tmp_path).predict([record.path for record in test])
    assert sum(a["label"] == r.label for a, r in zip(answers, test, strict=True)) > 0.9 * len(test)
    assert "<img" not in (tmp_path / "report.html").read_text()


def test_a_clinic_that_drops_out_is_named(images, tmp_path):
    sites = sites_of(images, lambda q, r: r if q["step"] == "census" else {"a": 0, "b": 0})
    with pytest.raises(ThinwireError, match="no answer from c"):
        deployed.serve(sites, {"backbones": "small@64"}, tmp_path, print)
    assert not (tmp_path / "skin.json").exists()


def test_a_clinic_answers_only_the_steps_of_training(images, tmp_path):
    with pytest.raises(InputError, match="unknown step"):
        deployed.answer({"step": "boxes"}, images, tmp_path, "cpu")


def test_fine_tuning_changes_the_backbone_and_resumes_exactly(images, members, tmp_path):
    steps = []

    def interrupt(stage, done, total):
        if stage.startswith("Fine-tuning"):
            steps.append(done)
            if len(steps) == 5:
                raise KeyboardInterrupt

    tuning = FineTuning(epochs=2, batch=16, lr=0.003)
    assert train(images, tmp_path / "a", members, fine_tuning=tuning)["auc"][0] > 0.9
    with pytest.raises(KeyboardInterrupt):
        train(images, tmp_path / "b", members, fine_tuning=tuning, progress=interrupt)
    loop.finish()
    for _ in range(2):
        train(images, tmp_path / "b", members, fine_tuning=tuning, progress=interrupt)
        assert steps == [1, 2, 3, 4, 5, 5, 6, 7, 8, *range(1, 9)]  # one member after the other
        assert_same_heads(tmp_path / "a", tmp_path / "b")
    tuned = load_model(tmp_path / "b").encoders
    pairs = zip(tuned.backbones[0].parameters(), tuned.for_detector.parameters(), strict=False)
    kept = [new.equal(old) for new, old in pairs]
    assert (kept[0], kept[-1]) == (True, False)


def test_one_tuned_member_weighs_as_much_as_all_frozen_ones():
    members = [*parse_members(["a", "b"]), *parse_members(["tuned a:crop"])]
    blends = {str(m): Blend(row, row) for m, row in zip(members, torch.eye(5), strict=True)}
    teams = teams_of(members, blends, frozen=4)
    assert teams["ensemble"].tolist() == [0.125] * 4 + [0.5]
    assert teams["whole"].tolist() == [0.5, 0, 0.5, 0, 0]


def test_tuned_members_join_frozen_ones_and_a_later_one_trains_alone(images, members, tmp_path):
    stages = set()
    frozen = train(images, tmp_path / "frozen", members, clinic="none")
    how = {"fine_tuning": FineTuning(epochs=1, batch=16), "progress": lambda s, *_: stages.add(s)}
    train(images, tmp_path, members, tuned=parse_members(["small@64:crop"]), **how)
    stages.clear()
    results = train(images, tmp_path, members, tuned=parse_members(["small@64"]), **how)
    assert [stage for stage in stages if "Fine" in stage] == ["Fine-tuning small@64:whole"]
    assert results["tuned"] == ["tuned small@64:whole", "tuned small@64:crop"]
    assert set(results["models"]) == {*frozen["models"], *results["tuned"]}
    model, before = load_model(tmp_path), load_model(tmp_path / "frozen")
    assert model.encoders.digests()[:2] == before.encoders.digests()
    assert len(set(model.encoders.digests())) == 3
    answers = list(model.predict([r.path for r in images.split("test")]))
    top = [max(answer["probabilities"].values()) for answer in answers]
    assert [sum(top) / len(top)] == pytest.approx(results["calibration"]["stated"], abs=1e-4)
    assert "begin with “tuned”" in (tmp_path / "report.html").read_text()


@pytest.mark.distributed
def test_two_ranks_share_the_fine_tuning(images, tmp_path):
    launch = "torch.distributed.run --nproc-per-node 2 --rdzv-backend c10d --local-addr 127.0.0.1"
    verb = "--rdzv-endpoint 127.0.0.1:0 -m thinwire skin train --backbone small@64 --fine-tune"
    words = [*f"{launch} {verb} --epochs 2 --batch 16".split(), images.root, "--out", tmp_path]
    done = subprocess.run(
        [sys.executable, "-m", *words], capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stderr
    assert "Fine-tuning small@64:crop: 4 of 4" in done.stderr
    assert done.stdout.count("Mean AUC") == 1


def test_a_pretrained_model_predicts_what_its_report_counted(images, tmp_path, hub):
    try:
        results = train(images, tmp_path, members_of(None, ["resnet18@32"]), clinic="none")
    except InputError as error:
        if "could not be fetched" not in str(error):
            raise
        pytest.skip("no model hub answers")
    answers = list(load_model(tmp_path).predict([r.path for r in images.split("test")]))
    top = [max(answer["probabilities"].values()) for answer in answers]
    assert [sum(top) / len(top)] == pytest.approx(results["calibration"]["stated"], abs=1e-4)


def test_the_report_is_offline_and_escapes_class_names(trained):
    page = (trained / "report.html").read_text()
    assert all(text in page for text in (NOTICE, "&lt;b&gt;red", "What leaves a clinic"))
    assert not any(text in page for text in ("<b>red", "://", "<script"))
