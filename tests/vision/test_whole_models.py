"""DETR of transformers and DeepLabV3+ of segmentation-models-pytorch."""

import runpy

import numpy as np
import pytest
import torch
from PIL import Image

from thinwire.errors import InputError
from thinwire.vision.task import ModelSettings, VisionTask

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def detr(tmp_path_factory):
    import transformers as t

    torch.manual_seed(0)
    cnn = t.ResNetConfig(embedding_size=8, hidden_sizes=[8] * 4, depths=[1] * 4, layer_type="basic")
    sizes = {"encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8}
    labels = {0: "N/A", 1: "Hot Dog", 2: "cat"}
    config = t.DetrConfig(backbone_config=cnn, d_model=32, num_queries=6, id2label=labels, **sizes)
    model = t.DetrForObjectDetection(config).eval()
    for parameter in model.parameters():  # as initialised, all queries would give one answer
        parameter.data += 0.2 * torch.randn_like(parameter)
    model.save_pretrained(folder := tmp_path_factory.mktemp("detr"))
    processor = t.DetrImageProcessor(size={"shortest_edge": 64, "longest_edge": 107})
    processor.save_pretrained(folder)
    return str(folder), model, processor


@pytest.fixture
def images(make):
    rng, shapes = np.random.default_rng(0), {"a": (64, 96), "b": (96, 64), "c": (64, 64)}
    files = {f"{k}.png": rng.integers(0, 255, (*shape, 3), np.uint8) for k, shape in shapes.items()}
    files |= {f"masks/{k}.png": np.tri(*shape, dtype=np.uint8) for k, shape in shapes.items()}
    table = "image,label,x0,y0,x1,y1\na,cat,4,2,40,30\nb,fish,10,10,50,60\nc,hot_dog,1,1,30,60"
    return make("", files | {"t.csv": table})


def train(task, images, steps):
    optimizer = torch.optim.AdamW([p for p in task.model.train().parameters() if p.requires_grad])
    losses = []
    for _ in range(steps):
        optimizer.zero_grad()
        (loss := task.loss(task.batch(images.records))).backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def assert_saved_alike(task, record, folder):
    task.save(folder)
    (expected,), saved = task.predict([record]), runpy.run_path(str(folder / "model.py"))
    for key, value in saved["predict"](saved["load"](folder), record.path).items():
        torch.testing.assert_close(value, getattr(expected, key))


def test_detr_answers_as_in_transformers_for_the_classes_that_it_knows(detr, images, tmp_path):
    folder, theirs, processor = detr
    settings = ModelSettings(task="detection", classes=["cat", "hot_dog"], model=folder)
    with torch.no_grad():
        out = theirs(**processor(Image.open(images[0].path), return_tensors="pt"))
    scores, labels = out.logits[0].softmax(-1)[:, [2, 1]].max(-1)
    found = processor.post_process_object_detection(out, -1, [(64, 96)])[0]
    boxes = found["boxes"].clamp(torch.zeros(4), torch.tensor([96.0, 64] * 2))
    (ours,) = VisionTask(settings, cache=tmp_path).predict([images[0]])
    order = scores.argsort(descending=True)
    expected = scores[order], labels[order], boxes[order]
    torch.testing.assert_close((ours.scores, ours.labels, ours.boxes), expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("frozen", [True, False])
def test_detr_trains_on_images_of_several_shapes_and_reloads(detr, images, tmp_path, frozen):
    settings = ModelSettings(
        task="detection", classes=images.box_classes, model=detr[0], frozen=frozen
    )
    task = VisionTask(settings, cache=tmp_path)
    losses = train(task, images, 15)
    assert losses[-1] < 0.8 * losses[0]
    assert task.evaluate(images).counts[0].tolist() == [1, 1, 1]
    assert_saved_alike(task, images[1], tmp_path / "model")


def test_deeplabv3plus_trains_at_any_size_and_reloads(images, tmp_path):
    model = {"model": "deeplabv3plus_test_resnet", "size": 50, "pretrained": False}
    task = VisionTask(ModelSettings(task="segmentation", classes=images.mask_classes, **model))
    maps = task.network.backbone(torch.zeros(2, 3, 64, 64))
    assert [each.shape[-1] for each in maps] == [16, 4]
    losses = train(task, images, 6)
    assert losses[-1] < 0.8 * losses[0]
    assert task.loss(task.batch(images.records[:1])).isfinite()
    assert_saved_alike(task, images[0], tmp_path / "model")


def test_a_whole_model_refuses_another_task(detr):
    for model, why in (detr[0], "is a detector"), ("deeplabv3plus", "is a segmenter"):
        with pytest.raises(InputError, match=why):
            VisionTask(ModelSettings(task="classification", classes="ab", model=model))
