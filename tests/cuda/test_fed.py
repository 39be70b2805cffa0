"""`fed train` gives the same model on a GPU as on the CPU, for each task."""

from dataclasses import replace

import pytest
import torch
from PIL import Image
from tiny_pictures import photo, square

from thinwire.federated.study import train_images
from thinwire.testing.processes import run_processes
from thinwire.vision import read_images
from thinwire.vision.images import Box

pytestmark = pytest.mark.device

COLOURS = ("red", "green")


def squares(folder):
    """Each image has a label, a mask and a box."""
    for name in ("images", "masks"):
        (folder / name).mkdir()
    for i in range(20):
        pixels, mask = photo(str(i)) // 2, square(i, side=12)
        pixels[mask > 0, i % 2] = 255
        Image.fromarray(pixels).save(folder / f"images/{i:02}.png")
        Image.fromarray(mask).save(folder / f"masks/{i:02}.png")
    images, records = read_images(folder), []
    for i, record in enumerate(images):
        box = Box(i / 32, i / 32, (i + 12) / 32, (i + 12) / 32, COLOURS[i % 2])
        records.append(replace(record, label=box.label, boxes=(box,)))
    return replace(images, records=tuple(records), classes=COLOURS, box_classes=COLOURS)


def on_both_devices(rank, size, task, folder):
    images, models = squares(folder), []
    settings = dict(
        model={"model": "small", "size": 32}, clients=2, split="iid", baselines=(), steps=2
    )
    settings |= dict(optimizer="sgd", lr=0.01)  # Adam would magnify the rounding of tiny gradients
    for device, rounds in (("cpu", 1), ("cpu", 2), ("cuda", 2)):
        out = folder / "run" if device == "cuda" else None
        study = train_images(images, task=task, device=device, rounds=rounds, out=out, **settings)
        weights = torch.cat([x.detach().flatten() for x in study.federated.model.parameters()])
        assert next(study.task.model.parameters()).device.type == device
        models.append(weights.cpu())
    earlier, on_cpu, on_gpu = models
    return float((on_gpu - on_cpu).norm() / (on_cpu - earlier).norm())


@pytest.mark.parametrize("task", ["classification", "segmentation", "detection"])
def test_the_models_differ_by_a_small_part_of_a_round(task, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    errors = run_processes(on_both_devices, 1, task, tmp_path, deadline=600)
    assert errors == [pytest.approx(0, abs=0.01)]
    assert (tmp_path / "run/model/model.py").exists()
