"""A model sees images as its weights saw them, also after it was saved and libraries changed."""

import json
import threading

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

from thinwire.errors import InputError
from thinwire.federated.workload import announced
from thinwire.vision import ahead
from thinwire.vision.backbones import load_backbone, load_network, save_backbone
from thinwire.vision.task import ModelSettings, VisionTask

pytestmark = pytest.mark.slow


def task_of(model, **options):
    return VisionTask(ModelSettings(task="classification", classes="ab", model=model, **options))


@pytest.mark.parametrize("kind", ["Dinov2", "ViT"])
def test_saved_transformers_have_the_names_that_every_version_reads(tmp_path, kind):
    import transformers

    sizes = {"hidden_size": 8, "num_attention_heads": 2, "intermediate_size": 8}
    config = getattr(transformers, f"{kind}Config")(**sizes, num_hidden_layers=4, image_size=32)
    getattr(transformers, f"{kind}Model")(config).save_pretrained(tmp_path)
    processor = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3, "size": {"height": 32}}
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(processor))
    task, pixels = task_of(str(tmp_path), frozen=False), torch.rand(1, 3, 32, 32)
    assert task.size == 32
    task.save(tmp_path / "whole")
    save_backbone(task.network.backbone, part := tmp_path / "part")
    # This is the name in transformers 5.0, and in the checkpoints of the hub.
    query = "backbone.body.encoder.layer.0.attention.attention.query.weight"
    assert query in load_file(tmp_path / "whole/model.safetensors")
    expected = task.network.eval()(pixels), task.network.backbone(pixels)
    found = VisionTask.load(tmp_path / "whole").network.eval()(pixels), load_backbone(part)(pixels)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)

    stored = load_file(part / "model.safetensors")
    save_file({k: x for k, x in stored.items() if k != query}, part / "model.safetensors")
    with pytest.raises(InputError, match="it lacks"):
        load_backbone(part)
    # Early folders have the names of the version that wrote them.
    save_file(task.network.backbone.state_dict(prefix="backbone."), part / "model.safetensors")
    torch.testing.assert_close(load_backbone(part)(pixels), expected[1], rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "size", "mean"), [("efficientnet_b1", 240, 0.485), ("efficientnet_v2_l", 480, 0.5)]
)
def test_torchvision_s_models_get_the_size_and_statistics_of_their_weights(
    monkeypatch, name, size, mean
):
    from thinwire.vision import backbones

    small = torch.nn.Sequential(
        torch.nn.AdaptiveAvgPool2d(1), torch.nn.Flatten(), torch.nn.Linear(3, 9)
    )
    monkeypatch.setattr(backbones, "library_model", lambda spec: small[:])
    for legacy, expected in (False, (size, mean)), (True, (224, 0.485)):
        spec = load_network(f"torchvision:{name}", "classification", "ab", None, False, legacy).spec
        assert (spec["size"], spec["mean"][0]) == expected


def test_a_detector_keeps_the_frozen_batch_norm_of_its_weights(tmp_path, monkeypatch):
    from torchvision import models, ops

    name, build = "fasterrcnn_mobilenet_v3_large_320_fpn", models.get_model
    monkeypatch.setattr(models.WeightsEnum, "get_state_dict", lambda *_, **__: weights)
    weights = build(name, weights_backbone=None).state_dict()
    task = VisionTask(
        ModelSettings(
            task="detection", classes="a", model=f"torchvision:{name}", size=64, frozen=False
        )
    )
    task.save(tmp_path)
    for each in task, VisionTask.load(tmp_path):
        kinds = {type(layer) for layer in each.network.modules()}
        assert kinds & {torch.nn.BatchNorm2d, ops.FrozenBatchNorm2d} == {ops.FrozenBatchNorm2d}


def test_a_model_scales_new_deep_images_as_it_scaled_its_training_images(make, tmp_path):
    ramp = np.tile(np.linspace(0, 3000, 32), (32, 1)).astype("u2")
    dark, _ = found = make("", {"a/dark.png": ramp // 15, "b/plain.png": ramp})
    task = task_of("small")
    task.prepare(found)
    task.save(folder := tmp_path / "model")

    def predicted():
        return next(VisionTask.load(folder).predict([dark.path])).probabilities

    torch.testing.assert_close(predicted(), task.probabilities([dark])[0], rtol=0, atol=1e-6)
    # A model that stored no scale was trained on images scaled one by one.
    config = json.loads((folder / "config.json").read_text())
    del config["levels"]
    (folder / "config.json").write_text(json.dumps(config))
    (same,) = task.predict([Image.fromarray((ramp // 15).astype("u1"))])
    torch.testing.assert_close(predicted(), same.probabilities, rtol=0, atol=0)


def test_large_images_are_decoded_once_in_threads_and_to_the_same_pixels(make, monkeypatch):
    noise = np.random.default_rng(0).integers(0, 255, (6, 128, 128, 3), np.uint8)
    found = make("", {f"{'ab'[i % 2]}/{i}.png": pixels for i, pixels in enumerate(noise)})
    threads, load = [], ahead.load_image

    def watched(*arguments, **options):
        threads.append(threading.current_thread())
        return load(*arguments, **options)

    monkeypatch.setattr(ahead, "load_image", watched)
    task = task_of("small")
    task.prefetch(found.records[3:])
    pixels = task.batch(found.records).inputs
    assert len(threads) == 6
    assert threading.main_thread() not in threads
    assert np.array_equal(pixels.permute(0, 2, 3, 1), [load(record, 32) for record in found])


def test_a_workload_hears_of_each_batch_one_step_ahead():
    events = []

    class Loader:
        prefetch = events.append

    events.extend(-batch for batch in announced(Loader(), [1, 2, 3]))
    assert events == [1, 2, -1, 3, -2, -3]
