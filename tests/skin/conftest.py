"""Drawn lesions, and one small model trained on them over three clinics."""

import csv
import json
import os

import numpy as np
import pytest
from PIL import Image, ImageDraw

from thinwire.skin.model import load_model
from thinwire.skin.settings import members_of
from thinwire.skin.training import train
from thinwire.vision import read_images

COLOURS = {"nevus": (120, 80, 50), "melanoma": (40, 40, 70), "<b>red [x]": (190, 40, 50)}


def lesion(seed, label):
    rng = np.random.default_rng(seed)
    skin = rng.normal((215, 170, 150), 9, (16, 16, 3)).clip(0, 255).astype(np.uint8)
    image, corner = Image.fromarray(skin).resize((96, 64)), rng.integers(4, (48, 28))
    box = [*corner.tolist(), *(corner + rng.integers((30, 22), (44, 32))).tolist()]
    colour = tuple(rng.normal(COLOURS[label], 8).astype(int))
    ImageDraw.Draw(image).rounded_rectangle(box, 8, colour)
    return image, box


@pytest.fixture(scope="session")
def draw():
    return lesion


@pytest.fixture(scope="module", autouse=True)
def own_cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        usual = os.environ.get("XDG_CACHE_HOME", "~/.cache")
        patch.setenv("HF_HOME", os.environ.get("HF_HOME", f"{usual}/huggingface"))
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.getbasetemp() / "skin-cache"))
        yield


@pytest.fixture(scope="session")
def images(tmp_path_factory):
    """Two images per patient. Each clinic lacks one class."""
    folder = tmp_path_factory.mktemp("lesions")
    rows = [["image", "label", "split", "patient", "clinic", "x0", "y0", "x1", "y1"]]
    for i in range(132):
        patient = i // 2
        label, clinic = list(COLOURS)[patient % 3], "abc"[(patient + patient % 2) % 3]
        image, box = lesion(i, label)
        image.save(folder / f"{i}.png")
        rows.append([f"{i}.png", label, "test" if i < 36 else "train", f"P{patient}", clinic, *box])
    with open(folder / "labels.csv", "w") as file:
        csv.writer(file).writerows(rows)
    return read_images(folder)


@pytest.fixture(scope="session")
def members():
    return members_of(None, ["small@64"])


@pytest.fixture
def trained(images, members, tmp_path_factory):
    folder = tmp_path_factory.getbasetemp() / "skin-model"
    if not (folder / "report.html").exists():
        train(images, folder, members)
    return folder


@pytest.fixture
def results(trained):
    return json.loads((trained / "results.json").read_text())


@pytest.fixture
def model(trained):
    return load_model(trained)
