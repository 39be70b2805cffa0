"""Synthetic data that a tiny model learns in a few steps, in the layouts that programs read.

A class is a colour, which survives crops and flips. The classes overlap, so no accuracy reaches
100 %, where it would hide a worse training.
"""

from __future__ import annotations

import itertools
import json
import pickle
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
from PIL import Image

SIDE = 16
NUM_HELD_OUT = 512
CONTEXT = 8
"""The characters of a sample of text."""

_COLOURS = np.array(list(itertools.product((64, 128, 192), repeat=3)))


def _image(labels: np.ndarray, rng: np.random.Generator) -> Image.Image:
    """An image with a class for each pixel."""
    tint = rng.normal(0, 18, 3)
    pixels = _COLOURS[labels] + tint + rng.normal(0, 20, (SIDE, SIDE, 3))
    return Image.fromarray(pixels.clip(0, 255).astype(np.uint8))


def _photo(label: int, rng: np.random.Generator) -> Image.Image:
    return _image(np.full((SIDE, SIDE), 2 * label), rng)


def class_folders(folder: Path, num_samples: int) -> None:
    """ImageNet's layout, with ten classes."""
    rng = np.random.default_rng(0)
    for split, count in (("train", num_samples), ("val", NUM_HELD_OUT)):
        for index in range(count):
            file = folder / split / f"class{index % 10}" / f"{index}.jpg"
            file.parent.mkdir(parents=True, exist_ok=True)
            _photo(index % 10, rng).save(file)


def named_files(folder: Path, num_samples: int) -> None:
    """The layout of Oxford's pets. Accelerate's example holds a fifth of the files out."""
    rng = np.random.default_rng(0)
    for index in range(num_samples * 5 // 4):
        _photo(index % 10, rng).save(folder / f"class{index % 10}_{index}.jpg")


def named_files_and_more(folder: Path, num_samples: int) -> None:
    """The layout of Oxford's pets, and further images in a subfolder that no program reads."""
    named_files(folder, num_samples)
    rng = np.random.default_rng(1)
    for index in range(NUM_HELD_OUT):
        file = folder / "val" / f"class{index % 10}" / f"{index}.jpg"
        file.parent.mkdir(parents=True, exist_ok=True)
        _photo(index % 10, rng).save(file)


def masks(folder: Path, num_samples: int) -> None:
    """Pascal VOC's layout. Each quarter of an image has one of its 21 classes."""
    rng = np.random.default_rng(0)
    root = folder / "VOCdevkit/VOC2012"
    for part in ("JPEGImages", "SegmentationClass", "ImageSets/Segmentation"):
        (root / part).mkdir(parents=True)
    # The script evaluates one image at a time, so many would take longer than the epoch.
    for split, count in (("train", num_samples), ("val", NUM_HELD_OUT // 4)):
        names = [f"{split}{index}" for index in range(count)]
        (root / f"ImageSets/Segmentation/{split}.txt").write_text("\n".join(names), "utf-8")
        for name in names:
            labels = rng.integers(21, size=(2, 2)).repeat(SIDE // 2, 0).repeat(SIDE // 2, 1)
            _image(labels, rng).save(root / f"JPEGImages/{name}.jpg", subsampling=0)
            Image.fromarray(labels.astype(np.uint8)).save(root / f"SegmentationClass/{name}.png")


def _manual() -> str:
    return " ".join(" ".join(topics[name].split()) for name in sorted(topics))


def text(folder: Path, num_samples: int) -> None:
    """The start of Python's manual. minGPT holds a tenth of the samples out.

    minGPT's samples overlap, so the text that follows is the one that it has never seen.
    """
    length = num_samples * 10 // 9 + CONTEXT + 1
    (folder / "input.txt").write_text(_manual()[:length], "utf-8")
    (folder / "held_out.txt").write_text(_manual()[length : 2 * length], "utf-8")


def tokens(folder: Path, num_samples: int) -> None:
    """Python's manual in nanoGPT's layout, with a token for each ASCII character."""
    characters = np.frombuffer(_manual().encode("ascii", "ignore"), np.uint8).astype(np.uint16)
    length = num_samples * CONTEXT
    (folder / "manual").mkdir()
    characters[:length].tofile(folder / "manual/train.bin")
    characters[length : length + NUM_HELD_OUT * CONTEXT + 1].tofile(folder / "manual/val.bin")
    (folder / "manual/meta.pkl").write_bytes(pickle.dumps({"vocab_size": 128}))


def images_and_unet(folder: Path, num_samples: int) -> None:
    """ImageNet's layout, and the configuration of a tiny UNet for diffusers."""
    class_folders(folder, num_samples)
    unet = {
        "_class_name": "UNet2DModel",
        "sample_size": SIDE // 2,
        "block_out_channels": [8],
        "down_block_types": ["DownBlock2D"],
        "up_block_types": ["UpBlock2D"],
        "layers_per_block": 1,
        "norm_num_groups": 2,
        "add_attention": False,
    }
    (folder / "unet.json").write_text(json.dumps(unet), "utf-8")


def boxes(folder: Path, num_samples: int) -> None:
    """YOLO's layout, with a box of three classes in each image. It adds a model and a script."""
    rng = np.random.default_rng(0)
    side = 2 * SIDE
    for split, count in (("train", num_samples), ("val", NUM_HELD_OUT // 4)):
        for part in ("images", "labels"):
            (folder / part / split).mkdir(parents=True)
        for index in range(count):
            width, height = rng.integers(10, 18, 2)
            left, top = rng.integers(side - 18, size=2)
            pixels = rng.normal(64, 20, (side, side, 3))
            pixels[top : top + height, left : left + width, index % 3] += 128
            image = Image.fromarray(pixels.clip(0, 255).astype(np.uint8))
            image.save(folder / f"images/{split}/{index}.jpg")
            box = np.array([left + width / 2, top + height / 2, width, height]) / side
            label = " ".join(map(str, [index % 3, *box]))
            (folder / f"labels/{split}/{index}.txt").write_text(label, "utf-8")
    texts = {
        "boxes.yaml": "train: images/train\nval: images/val\nnames: [red, green, blue]\n",
        "tiny.yaml": "nc: 3\nbackbone: [[-1, 1, Conv, [8, 3, 2]], [-1, 1, Conv, [16, 3, 2]], "
        "[-1, 1, Conv, [16, 3, 2]]]\nhead: [[[2], 1, Detect, [nc]]]\n",
        # This is what the command `yolo` does. torchrun needs it as a script.
        "yolo.py": "from ultralytics.cfg import entrypoint\n\nentrypoint()\n",
    }
    for name, content in texts.items():
        (folder / name).write_text(content, "utf-8")


def nothing(folder: Path, num_samples: int) -> None:
    """For a program that reads no file."""
