"""Folders of images whose classes range from common to rare, in training and in the test."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

from thinwire.tasks.data import CIFAR10

COUNTS = {
    "drawn": [max(5, 160 // rank) for rank in range(1, 101)],
    "pairs": [max(5, 160 // rank) for rank in range(1, 101)],
    "cifar": [round(500 * 0.01 ** (rank / 9)) for rank in range(10)],
}
"""The images of each class. "pairs" shows two CIFAR-10 photos, which makes 10 × 10 classes."""


def write_set(name: str, seed: int, cifar: Path, folder: Path) -> None:
    """The seed chooses the photos, and which classes are the rare ones."""
    rng = np.random.default_rng(seed)
    classes = rng.permutation(len(COUNTS[name]))
    colours = rng.integers(0, 255, (len(classes), 3))
    for split in "train", "test":
        photos, labels = CIFAR10.read(CIFAR10.find(cifar), split, 10_000)
        photos = np.asarray(photos).transpose(0, 2, 3, 1)
        unused = [list(rng.permutation(np.flatnonzero(labels == c))) for c in range(10)]
        for c, count in zip(classes, COUNTS[name], strict=True):
            (folder / split / f"class{c:02}").mkdir(parents=True, exist_ok=True)
            for i in range(count):
                if name == "drawn":
                    squares = np.kron(rng.integers(0, 255, (8, 8, 3)), np.ones((4, 4, 1)))
                    pixels = 0.6 * squares + 0.4 * colours[c]
                elif name == "pairs":
                    # Pooled features don't tell left from right, so the right one is upside down.
                    left, right = (photos[unused[kind].pop()] for kind in divmod(c, 10))
                    pixels = np.hstack([left, right[::-1]])
                else:
                    pixels = photos[unused[c].pop()]
                file = folder / split / f"class{c:02}" / f"{split}{c}x{i}.png"
                Image.fromarray(pixels.astype(np.uint8)).save(file)
