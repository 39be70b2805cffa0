"""The three tasks learn on every kind of model, and their models load without thinwire."""

import json
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from simulated_accelerator import simulate_accelerator

from thinwire.errors import InputError
from thinwire.testing.processes import run_processes
from thinwire.vision import networks, read_images
from thinwire.vision.backbones import load_backbone, save_backbone
from thinwire.vision.images import Box
from thinwire.vision.task import Batch, ModelSettings, VisionTask

pytestmark = pytest.mark.slow

TASKS = ("classification", "segmentation", "detection")
COLOURS = ("red", "green")


@pytest.fixture(autouse=True)
def private_cache(tmp_path, monkeypatch):
    import huggingface_hub.constants  # noqa: F401  # it must find its own cache first

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


@pytest.fixture(scope="module")
def records(tmp_path_factory):
    """A red or green square on 96×64 pixels of noise. The masks' top four rows are ignored."""
    root, rng, boxes = tmp_path_factory.mktemp("squares"), np.random.default_rng(0), []
    for name in ("images", "masks"):
        (root / name).mkdir()
    for i in range(48):
        x, y = int(rng.integers(22)) * 3, int(rng.integers(4, 34))
        image, mask = rng.integers(0, 60, (64, 96, 3), np.uint8), np.zeros((64, 96), np.uint8)
        image[y : y + 30, x : x + 30, i % 2] = 255
        mask[y : y + 30, x : x + 30], mask[:4] = 1 + i % 2, 255
        Image.fromarray(image).save(root / f"images/{i:02}.png")
        Image.fromarray(mask).save(root / f"masks/{i:02}.png")
        boxes.append(Box(x / 96, y / 64, (x + 30) / 96, (y + 30) / 64, COLOURS[i % 2]))
    pairs = zip(read_images(root), boxes, strict=True)
    return [replace(record, label=box.label, boxes=(box,)) for record, box in pairs]


def make(kind, model="small", device="cpu", **settings):
    classes = ("background", *COLOURS) if kind == "segmentation" else COLOURS
    settings = {"size": 64, "classes": classes, **settings}
    return VisionTask(ModelSettings(task=kind, model=model, **settings), device=device)


def train(task, records, epochs=1):
    torch.default_generator.manual_seed(0)
    optimizer = torch.optim.Adam(task.model.parameters(), 3e-3, foreach=False)
    for start in [*range(0, len(records), 4)] * epochs:
        optimizer.zero_grad()
        loss = task.loss(task.batch(records[start : start + 4], augment=True))
        assert loss.isfinite()
        loss.backward()
        optimizer.step()
    return task


def predicted(task, record):
    return {k: v for k, v in vars(next(task.predict([record]))).items() if v is not None}


@pytest.mark.parametrize("kind", TASKS)
def test_each_task_learns_and_predicts_in_the_images_pixels(kind, records):
    task = train(make(kind, augment="flip"), records[:40], epochs=9 if kind == "detection" else 6)
    classes, record = task.settings.classes, records[41]
    scores = task.evaluate(records[40:]).scores(classes)
    assert scores.overall.get("AP50", scores.value) > 0.85
    clients = task.evaluate(records[40:43]) + task.evaluate([]) + task.evaluate(records[43:])
    assert clients.scores(classes) == scores
    assert task.model.training
    found, box = predicted(task, record), np.array(record.boxes[0][:4]) * [96, 64, 96, 64]
    if kind == "classification":
        assert found["probabilities"].argmax() == 1
    elif kind == "segmentation":
        assert Image.fromarray(found["mask"].numpy() == 2).getbbox() == pytest.approx(box, abs=5)
    else:
        assert found["labels"][0] == 1
        assert found["boxes"][0].tolist() == pytest.approx(box, abs=5)
    assert task.draw(record, 96).size == (196, 84)


@pytest.mark.parametrize(
    ("kind", "model", "frozen"),
    [
        ("classification", "test_efficientnet", False),
        ("classification", "mobilenetv3_small_050", True),
        ("classification", "test_vit", False),
        ("classification", "torchvision:shufflenet_v2_x0_5", True),
        ("segmentation", "test_vit", True),
        ("segmentation", "mobilenetv3_small_050", False),
        ("segmentation", "torchvision:deeplabv3_mobilenet_v3_large", True),
        ("segmentation", "torchvision:lraspp_mobilenet_v3_large", False),
        ("detection", "test_efficientnet", True),
        ("detection", "test_vit", False),
        ("detection", "torchvision:ssdlite320_mobilenet_v3_large", True),
    ],
)
def test_library_models_train_with_a_last_batch_of_one_and_reload(
    kind, model, frozen, records, tmp_path
):
    task = train(make(kind, model, pretrained=False, frozen=frozen), records[:5])
    assert task.flops() > 0
    task.save(tmp_path)
    again = VisionTask.load(tmp_path)
    torch.testing.assert_close(predicted(again, records[0]), predicted(task, records[0]))


def test_a_frozen_backbone_is_computed_once_and_is_no_part_of_the_model(records):
    task = make("classification", frozen=True)
    before = {k: v.clone() for k, v in task.network.backbone.state_dict().items()}
    train(task, records, epochs=2).evaluate(records)
    assert task.features.computed == len(records)
    assert train(make("classification", frozen=True), records).features.computed == 0
    assert list(task.model.state_dict()) == ["backbone_digest", "head.weight", "head.bias"]
    torch.testing.assert_close(task.network.backbone.state_dict(), before)
    other = VisionTask(task.settings, seed=1)
    assert not other.model.backbone_digest.equal(task.model.backbone_digest)


def test_a_changed_file_is_recomputed_and_a_broken_one_skipped(records, tmp_path):
    task, file = make("classification", frozen=True), tmp_path / "a.png"
    both = [records[0], replace(records[1], path=str(file))]
    for side in (10, 99):
        Image.new("RGB", (side, side)).save(file)
        assert task.prepare(both) == both
    assert task.features.computed == 3
    file.write_bytes(b"broken")
    assert (task.prepare(both), list(task.skipped)) == (both[:1], [str(file)])


def test_ignored_pixels_count_in_neither_loss_nor_score(records):
    task = make("segmentation")
    batch = task.batch(records[:2])
    logits = torch.randn(2, 3, 64, 64, requires_grad=True)
    with task.model.register_forward_hook(lambda *_: logits):
        task.loss(batch).backward()
    assert logits.grad.any((0, 1, 3)).tolist() == [False] * 4 + [True] * 60
    assert task.loss(Batch(batch.inputs, torch.full_like(batch.targets, -1))) == 0
    assert task.evaluate(records[:2]).counts[:2].sum(1).tolist() == [2 * 60 * 64] * 2


def test_crowds_and_background_images_train_without_boxes(records):
    crowd = (records[0].boxes[0]._replace(crowd=True),)
    empty = [replace(records[0], boxes=crowd), replace(records[1], boxes=())]
    task = train(make("detection"), empty)
    assert [target["boxes"].shape for target in task.batch(empty).targets] == [(0, 4)] * 2
    assert task.evaluate(empty).scores(COLOURS).value is None


def test_labels_follow_the_models_classes(records):
    task = make("classification", classes=("blue", "green"))
    assert task.batch(records[1:2]).targets.tolist() == [1]
    with pytest.raises(InputError, match=r"00\.png: the model has no class 'red'"):
        task.batch(records[:1])
    with pytest.raises(InputError, match=r"01\.png: its mask has class 2"):
        make("segmentation", classes="ab").batch(records[:2])


def test_a_saved_detector_runs_without_thinwire_on_a_rotated_photo(records, tmp_path):
    task = train(make("detection"), records[:24])
    task.save(tmp_path, {"red": 7, "green": 90})
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.open(records[0].path).rotate(90, expand=True).save(tmp_path / "a.png", exif=exif)
    code = """
import json, sys
sys.modules["thinwire"] = None
from model import load, predict
print(json.dumps({k: v.tolist() for k, v in predict(load("."), "a.png").items()}))
"""
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, timeout=300)
    theirs, ours = json.loads(printed), predicted(task, records[0])
    assert theirs["boxes"][0] == pytest.approx(ours["boxes"][0].tolist(), abs=1e-3)
    assert theirs["category_ids"] == [(7, 90)[label] for label in theirs["labels"]]
    torch.testing.assert_close(predicted(task, tmp_path / "a.png"), ours)


@pytest.mark.parametrize(("name", "channels"), [("large.jpg", 3), ("transparent.png", 4)])
def test_the_saved_predict_decodes_as_training_does(name, channels, tmp_path):
    task, file = make("segmentation"), tmp_path / name
    noise = np.random.default_rng(0).integers(0, 256, (300, 400, channels), np.uint8)
    Image.fromarray(noise).save(file)
    torch.testing.assert_close(networks.predict(task.network.eval(), file), predicted(task, file))


def test_strong_augmentation_follows_the_seed_and_spares_the_cached_pixels(records):
    task, drawn = make("classification", augment="strong"), []
    plain = task.batch(records).inputs
    for _ in range(2):
        torch.manual_seed(0)
        drawn.append(task.batch(records, augment=True).inputs)
    assert drawn[0].equal(drawn[1])
    assert not drawn[0].equal(plain)
    assert task.batch(records).inputs.equal(plain)


@pytest.mark.parametrize("model", ["test_vit", "mobilenetv3_small_050"])
def test_timm_loads_a_saved_classifier_and_other_tasks_start_from_it(model, records, tmp_path):
    import timm

    task = train(make("classification", model, pretrained=False), records[:4])
    task.save(tmp_path)
    theirs = timm.create_model(f"local-dir:{tmp_path}", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(theirs))
    logits = theirs(transform(Image.open(records[0].path))[None])[0]
    torch.testing.assert_close(logits.softmax(0), predicted(task, records[0])["probabilities"])
    segmenter = make("segmentation", str(tmp_path), size=32)
    assert next(segmenter.network.parameters()).equal(next(theirs.parameters()))


def test_pretrained_weights_come_by_name(records, hub):
    try:
        task = make("classification", "resnet18")
    except InputError as error:
        if "could not be fetched" not in str(error):
            raise
        pytest.skip("no model hub answers")
    assert task.settings.frozen
    assert task.network.backbone.body.bn1.running_mean.any()
    assert train(task, records[:40], 3).evaluate(records[40:]).scores(COLOURS).value == 1


def test_torchvision_keeps_the_pretrained_weights_that_fit(tmp_path, monkeypatch):
    from torchvision import models

    name = "lraspp_mobilenet_v3_large"
    theirs = models.get_model(name, weights_backbone=None)
    monkeypatch.setattr(models.WeightsEnum, "get_state_dict", lambda *_, **__: theirs.state_dict())
    ours = make("segmentation", f"torchvision:{name}").network
    torch.testing.assert_close(ours.backbone.body.state_dict(), theirs.backbone.state_dict())
    assert ours.head.classifier.cbr[0].weight.equal(theirs.classifier.cbr[0].weight)
    assert ours.head.classifier.low_classifier.out_channels == 3


def test_a_whole_cnn_gets_a_higher_rate_than_a_transformer_unless_its_run_is_old(tmp_path):
    rates = []
    for name, legacy in ("resnet10t", False), ("resnet10t", True), ("test_vit", False):
        make("classification", name, pretrained=False).save(tmp_path / name)
        chosen = ModelSettings(
            task="classification", classes=COLOURS, model=str(tmp_path / name), frozen=False
        )
        rates.append(VisionTask(chosen, legacy=legacy).recipe.lr)
    assert rates == [3e-3, 2e-4, 2e-4]


def test_dinov2_loads_from_a_transformers_folder(tmp_path):
    from transformers import Dinov2Config, Dinov2Model

    theirs = Dinov2Model(Dinov2Config(hidden_size=24, num_hidden_layers=4)).eval()
    theirs.save_pretrained(tmp_path)
    stats = {"image_mean": [0.5] * 3, "image_std": [0.25] * 3}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(stats))
    images = torch.rand(2, 3, 28, 28)
    tokens = theirs((images - 0.5) / 0.25).last_hidden_state
    torch.testing.assert_close(load_backbone(tmp_path, 28)(images), [tokens[:, 0]])
    save_backbone(load_backbone(tmp_path, 28, dense=True), tmp_path / "ours")
    maps = load_backbone(tmp_path / "ours")(images)
    torch.testing.assert_close(maps[3][:, :, 0, 1], tokens[:, 2])


def test_a_users_function_builds_the_model(records, tmp_path):
    file = tmp_path / "mine.py"
    file.write_text("import torch\ndef build(n): return torch.nn.Conv2d(3, n, 2, 2)")
    task = train(make("segmentation", f"{file}:build"), records[:8])
    task.save(tmp_path)
    again = networks.load(tmp_path, torch.nn.Conv2d(3, 3, 2, 2))
    assert networks.predict(again, records[0].path)["mask"].equal(
        predicted(task, records[0])["mask"]
    )
    with pytest.raises(InputError, match="pass its result"):
        VisionTask.load(tmp_path)
    with pytest.raises(InputError, match=r"instead of \(2, 2\)"):
        make("classification", f"{file}:build")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": "ResNet-18"}, "Did you mean resnet18"),
        ({"model": "./nowhere"}, "no config.json"),
        ({"model": "torchvision:fcn_resnet50"}, "no classification model"),
        ({"model": "nowhere:build"}, "PYTHONPATH"),
        ({"model": "builtins:str"}, "returned str"),
        ({"size": 0}, "8 to 4096"),
        ({"classes": ["one"]}, "at least 2"),
        ({"augment": "strong", "frozen": True}, "isn't frozen"),
    ],
)
def test_wrong_settings_say_what_to_do(settings, message):
    with pytest.raises(InputError, match=message):
        make("classification", **settings)


def on_accelerator(rank, size, records, folder):
    device = simulate_accelerator().device
    for kind, frozen in zip(TASKS, (False, True, True), strict=True):
        task, host = (make(kind, device=where, frozen=frozen) for where in (device, "cpu"))
        loss = task.loss(task.batch(records))
        loss.backward()
        assert loss.device == device
        assert loss.item() == pytest.approx(host.loss(host.batch(records)).item(), rel=1e-3)
        assert task.evaluate(records).images == len(records)
        task.draw(records[0])
        task.save(folder)
    return True


@pytest.mark.distributed
def test_every_task_runs_on_an_accelerator(records, tmp_path):
    assert run_processes(on_accelerator, 1, records[:1], tmp_path) == [True]
