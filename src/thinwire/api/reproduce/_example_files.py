"""The files that the lines of docs/papers.md name, made from what an installed thinwire has."""

from __future__ import annotations

import io
import lzma
from collections.abc import Callable, Iterator
from functools import partial
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from thinwire._base.files import write_whole
from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.tasks.digits import load_digits

if TYPE_CHECKING:
    from PIL.Image import Image as Picture

_NUM_CLASSES = 5
_PHOTOS_OF_A_CLASS = 40
_SIDE = 32
_SCENE = 96
"""The side of a picture in which a digit has to be found."""


def write_examples(folder: Path) -> Iterator[str]:
    """Write each example that the folder lacks, and give a sentence on it. Nothing is replaced."""
    for name, (about, write) in _EXAMPLES.items():
        path = folder / name
        if path.exists() or path.is_symlink():
            yield f"{name} exists, and is left as it is."
            continue
        try:
            write(path)
        except InputError as error:
            yield f"{name} is left out: {error}"
        except OSError as error:
            raise InputError(f"{path.absolute()} cannot be written: {error.strerror}") from None
        else:
            yield f"{name} is {about}."


def _shipped(name: str) -> bytes:
    return resources.files("thinwire").joinpath(name).read_bytes()


def _copy(name: str, path: Path) -> None:
    write_whole(path, _shipped(name))


def _write_text(path: Path) -> None:
    write_whole(path, lzma.decompress(_shipped("tasks/shakespeare.txt.xz")))


def _write_sweep(path: Path) -> None:
    lines = _shipped("energy/tables/power_limits.csv").splitlines(keepends=True)
    kept = (line for line in lines if line.startswith((b"gpu,", b"V100,resnet50,")))
    write_whole(path, b"".join(kept))


def _digits() -> Iterator[tuple[int, int, Picture]]:
    """The number, the class and the picture of each example."""
    with needs("pillow", "writing pictures"):
        from PIL import Image

    pixels, labels = load_digits()
    for label in range(_NUM_CLASSES):
        for number in np.flatnonzero(labels == label)[:_PHOTOS_OF_A_CLASS]:
            image = Image.fromarray((15 * pixels[number]).astype(np.uint8).reshape(8, 8))
            yield number, label, image.resize((_SIDE, _SIDE))


def _save(image: Picture, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    image.save(stream := io.BytesIO(), "PNG")
    write_whole(path, stream.getvalue())


def _write_photos(folder: Path) -> None:
    for number, label, image in _digits():
        _save(image, folder / f"digit_{label}" / f"{number}.png")


def _write_boxed(folder: Path) -> None:
    """In YOLO's layout: each digit lies somewhere on a mottled ground, and its box names it."""
    rng = np.random.default_rng(0)
    for number, label, digit in _digits():
        ground = digit.resize((12, 12))
        ground.frombytes(rng.integers(0, 120, 12 * 12, np.uint8).tobytes())
        scene = ground.resize((_SCENE, _SCENE))
        left, top = rng.integers(0, _SCENE - _SIDE, 2).tolist()
        scene.paste(255, (left, top), mask=digit)
        _save(scene, folder / f"{number}.png")
        box = (left + _SIDE / 2, top + _SIDE / 2, _SIDE, _SIDE)
        line = " ".join([str(label), *(f"{pixels / _SCENE:.4f}" for pixels in box)])
        write_whole(folder / f"{number}.txt", f"{line}\n".encode())
    names = "".join(f"digit_{label}\n" for label in range(_NUM_CLASSES))
    write_whole(folder / "classes.txt", names.encode())


_EXAMPLES: dict[str, tuple[str, Callable[[Path], None]]] = {
    "train.py": (
        "a DDP script that trains a small GPT",
        partial(_copy, "api/reproduce/_examples/train.py"),
    ),
    "text.txt": ("its text, from Shakespeare's plays", _write_text),
    "coded.py": (
        "a training with a coded layer",
        partial(_copy, "api/reproduce/_examples/coded.py"),
    ),
    "equal.toml": (
        "a cluster of equal hosts",
        partial(_copy, "api/reproduce/_examples/equal.toml"),
    ),
    "mine.py": ("a model to time and plan", partial(_copy, "api/reproduce/_examples/mine.py")),
    "mine.toml": (
        "a scenario of cameras",
        partial(_copy, "planner/placement/scenarios/cameras.toml"),
    ),
    "sweep.csv": ("ResNet-50 on a V100, as the authors of Zeus measured it", _write_sweep),
    "photos": ("a folder of handwritten digits, by Alpaydin and Kaynak", _write_photos),
    "boxed": ("a folder of the same digits in larger pictures, with their boxes", _write_boxed),
}
