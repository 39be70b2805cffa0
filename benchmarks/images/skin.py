"""The figures of benchmarks/images/images.md that `thinwire skin train` doesn't print.

python benchmarks/images/skin.py clinics ISIC_2017 OUT   five clinics, by the camera's image width
python benchmarks/images/skin.py predict MODEL FOLDER…   warnings and speed on one core
python benchmarks/images/skin.py scale OUT               100 classes and 20,000 drawn images

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import http.client
import io
import resource
import sys
import threading
import time
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageDraw

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._spread import spread
from thinwire.skin.model import load_model
from thinwire.skin.page import page_server
from thinwire.skin.report import headline
from thinwire.skin.settings import members_of
from thinwire.skin.training import train
from thinwire.vision import image_files, load_image, read_images
from thinwire.vision.splits import by_camera


def clinics(data: Path, out: Path, backbones: list[str]) -> None:
    results = train(by_camera(read_images(data), 5), out, members_of(None, backbones))
    rows = {name: row["test"] for name, row in results["models"].items()}
    rows["central"] = results["central"]
    for name, row in results["clinics"].items():
        rows[f"{name} alone, {row['images']} images, {row['sent'] / 1e6:.0f} MB"] = row["alone"]
    print("mean AUC | without nevus, as in the challenge | balanced accuracy")
    for name, row in rows.items():
        areas = zip(results["classes"], row["auc_by_class"], strict=True)
        challenge = np.mean([area for label, area in areas if label != "nevus"])
        print(f"{row['auc']:.4f} | {challenge:.4f} | {row['balanced_accuracy']:.1%} | {name}")


def predict(folder: Path, pictures: list[Path]) -> None:
    torch.set_num_threads(1)
    model = load_model(folder)
    for path in pictures:
        files, rates, warned = image_files([path]), [], 0
        for part in filter(None, (files[i::5] for i in range(5))):
            start = time.process_time()
            warned += sum(bool(result["warning"]) for result in model.predict(part))
            rates.append(len(part) / (time.process_time() - start))
        print(f"{path}: {warned} of {len(files)} warned; {spread(rates)} images per CPU second")
    photo, times = io.BytesIO(), []
    load_image(image_files(pictures)[0], (4000, 3000)).save(photo, "JPEG", quality=95)
    with page_server(model, 0) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for _ in range(5):
            wall, cpu = time.perf_counter(), time.process_time()
            connection = http.client.HTTPConnection("127.0.0.1", server.server_port)
            connection.request("POST", "/predict", photo.getvalue())
            assert b"probabilities" in connection.getresponse().read()
            times.append((time.perf_counter() - wall, time.process_time() - cpu))
        server.shutdown()
    print(
        "12 megapixels on the page: {} s, CPU {} s".format(*map(spread, zip(*times, strict=True)))
    )


def scale(out: Path, backbones: list[str]) -> None:
    rng = np.random.default_rng(0)
    counts = [3] * 10 + rng.multinomial(19_970, rng.dirichlet([3] * 90)).tolist()
    for c, count in enumerate([] if (out / "images").exists() else counts):
        (folder := out / "images" / f"drawn disease {c:02}").mkdir(parents=True)
        colour = rng.integers(20, 200, 3)
        for i in range(count):
            skin = rng.normal((205, 160, 140), 10, (16, 16, 3)).astype(np.uint8)
            image, corner = Image.fromarray(skin).resize((64, 64)), rng.integers(0, 24, 2)
            box = [*corner, *(corner + rng.integers(24, 40, 2))]
            ImageDraw.Draw(image).ellipse(box, tuple(rng.normal(colour, 9).astype(int)))
            image.save(folder / f"{c}-{i}.jpg")
    print(headline(train(read_images(out / "images"), out / "model", members_of(None, backbones))))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("what", choices=["clinics", "predict", "scale"])
    parser.add_argument("paths", type=Path, nargs="+")
    parser.add_argument("--backbone", action="append", default=[])
    args = parser.parse_args()
    if args.what == "predict":
        predict(args.paths[0], args.paths[1:])
    else:
        {"clinics": clinics, "scale": scale}[args.what](*args.paths, args.backbone)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    print(f"{time.process_time():.0f} CPU seconds, peak memory {peak / 1e9:.2f} GB")
