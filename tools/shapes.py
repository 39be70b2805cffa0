"""Makes the picture of the tutorial on sites: draws shapes, runs `fed train`, tiles predictions.

python tools/shapes.py
"""

from __future__ import annotations

import random
import subprocess
import sys
import tempfile
from pathlib import Path

from PIL import Image, ImageDraw

from thinwire.vision import read_images
from thinwire.vision.splits import train_test
from thinwire.vision.task import VisionTask

PICTURE = Path(__file__).parents[1] / "docs/images/federated.png"
CORNERS = {"disc": 40, "square": 4, "triangle": 3}
IMAGES, SIDE = 400, 96
OPTIONS = "--model small --size 64 --rounds 30"
COLUMNS, ROWS, GAP = 3, 2, 16


def draw_images(folder: Path) -> None:
    """Two shapes an image, in colours that say nothing of their class, and their masks."""
    rng = random.Random(0)
    for name in ("images", "masks"):
        (folder / name).mkdir(parents=True)
    (folder / "class_names.txt").write_text("\n".join(["background", *CORNERS]))
    for number in range(IMAGES):
        image = Image.new("RGB", (SIDE, SIDE), tuple(rng.randrange(20, 90) for _ in "rgb"))
        mask = Image.new("L", (SIDE, SIDE))
        for x in (24, 72):
            label, corners = rng.choice(list(enumerate(CORNERS.values(), start=1)))
            circle, turn = (x, rng.randint(24, 72), rng.randint(17, 23)), rng.randrange(360)
            colour = tuple(rng.randrange(150, 256) for _ in "rgb")
            ImageDraw.Draw(image).regular_polygon(circle, corners, turn, colour)
            ImageDraw.Draw(mask).regular_polygon(circle, corners, turn, label)
        image.save(folder / f"images/{number}.png")
        mask.save(folder / f"masks/{number}.png")


def tile(pictures: list[Image.Image]) -> Image.Image:
    """The pictures in rows."""
    width, height = (side + GAP for side in pictures[0].size)
    sheet = Image.new("RGB", (COLUMNS * width - GAP, ROWS * height - GAP), "white")
    for place, picture in enumerate(pictures):
        sheet.paste(picture, (place % COLUMNS * width, place // COLUMNS * height))
    return sheet


def main() -> None:
    with tempfile.TemporaryDirectory() as temporary:
        data, out = Path(temporary, "shapes"), Path(temporary, "run")
        draw_images(data)
        command = [sys.executable, "-m", "thinwire", "fed", "train", str(data), "--out", str(out)]
        subprocess.run([*command, *OPTIONS.split()], check=True)
        task, (_, test) = VisionTask.load(out / "model"), train_test(read_images(data))
        spaced = test.records[:: len(test) // (COLUMNS * ROWS)][: COLUMNS * ROWS]
        sheet = tile([task.draw(record) for record in spaced])
        sheet.quantize(128, dither=Image.Dither.NONE).save(PICTURE, optimize=True)


if __name__ == "__main__":
    main()
