"""Synthetic data that a tiny model learns in a few steps, in the layouts that programs read.

A class is a colour, which survives crops and flips. The classes overlap, so no accuracy reaches
100 %, where it would hide a worse training.
"""

from __future__ import annotations

import itertools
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


def text(folder: Path, num_samples: int) -> None:
    """The start of Python's manual. minGPT holds a tenth of the samples out."""
    manual = " ".join(" ".join(topics[name].split()) for name in sorted(topics))
    (folder / "input.txt").write_text(manual[: num_samples * 10 // 9 + CONTEXT + 1], "utf-8")


def nothing(folder: Path, num_samples: int) -> None:
    """For a program that reads no file."""
