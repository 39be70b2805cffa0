"""Stores stopped runs and manifests of images that later rules of reading read differently.

test_image_runs.py resumes them with today's version. From the root of the version that is to be
kept, here e0d119f4, with the names of the runs to store:

    export PYTHONPATH=$PWD/src:.../tests/stored
    python .../tests/stored/image_runs.py .../tests/stored/e0d119f4 fed_by_sixth_rules ...
"""

import contextlib
import sys
from collections.abc import Callable
from pathlib import Path

import folders
import numpy as np
from PIL import Image

import thinwire as tw
from thinwire.vision import read_images


def draw_competition() -> None:
    """Half of the patients are "unknown", and ten more images have placeholders for labels."""
    Path("data").mkdir()
    rng = np.random.default_rng(0)
    for i in range(50):
        pixels = rng.integers(0, 150, (8, 8, 3), np.uint8)
        pixels[..., i % 2] += 100
        Image.fromarray(pixels).save(f"data/n{i}.png")
    patients = [f"P{i // 2}" if i < 20 else "unknown" for i in range(40)]
    rows = [f"n{i}.png,{i % 2},{patient}" for i, patient in enumerate(patients)]
    Path("data/labels.csv").write_text("\n".join(["image_id,dx,patient_id", *rows]))
    rows = [f"n{i}.png,0" for i in range(40, 50)]
    Path("data/SampleSubmission.csv").write_text("\n".join(["image_id,dx", *rows]))


def draw_numbered() -> None:
    """The same with four more images, whose numbers a spreadsheet has written as decimals."""
    draw_competition()
    with open("data/labels.csv", "a") as table:
        for number in range(1001, 1005):
            pixels = np.random.default_rng(number).integers(0, 255, (8, 8, 3), np.uint8)
            Image.fromarray(pixels).save(f"data/{number}.png")
            table.write(f"\n{number}.0,{number % 2},P{number}")


def fed_by_fifth_rules(resume: bool):
    return stopped_fed(resume, draw_competition)


def fed_by_sixth_rules(resume: bool):
    return stopped_fed(resume, draw_numbered)


def stopped_fed(resume: bool, draw: Callable[[], None]):
    from thinwire.federated.study import train_images

    def stop(stage, done, *_):
        if stage.startswith("Fed") and done == 2 and not resume:
            raise KeyboardInterrupt

    if not resume:
        draw()
    model = {"model": "small", "size": 8, "frozen": True}
    with contextlib.suppress(KeyboardInterrupt):
        train_images(
            "data", model=model, clients=2, rounds=3, baselines=(), out="run", progress=stop
        )
    return folders.saved_weights("run/model/model.safetensors") if resume else None


def skin_by_fifth_rules(resume: bool):
    return stopped_skin(resume, draw_competition)


def skin_by_sixth_rules(resume: bool):
    return stopped_skin(resume, draw_numbered)


def stopped_skin(resume: bool, draw: Callable[[], None]):
    from thinwire.api import skin
    from thinwire.skin.settings import FineTuning, members_of

    steps = []

    def stop(stage, done, total):
        steps.extend([done] * (stage == "Fine-tuning"))
        if len(steps) == 4 and not resume:
            raise KeyboardInterrupt

    if not resume:
        draw()
        folders.tiny_transformer()
    members = members_of(None, ["dino@32"])
    tuning = FineTuning(epochs=6, batch=16)
    results = {}
    with folders.private_state(), contextlib.suppress(KeyboardInterrupt):
        results = skin.train(Path("data"), Path("tuned"), members, "cpu", stop, fine_tuning=tuning)
    tw.finish()
    return {"steps": steps, "census": results.get("census"), "account": results.get("account")}


def manifests_with_copies(resume: bool):
    """One manifest has patients, and the other has lesions in their place."""
    from thinwire.cli.main import app

    columns = {"patients.csv": "patient_id", "lesions.xlsx": "lesion_id"}
    if not resume:
        draw_competition()
        Path("data/SampleSubmission.csv").unlink()
        for file, column in columns.items():
            rows = [f"n{i}.png,{'ab'[i % 2]},X{i // 2},H{i // 20},{20 + i}" for i in range(40)]
            header = f"image_id,dx,{column},hospital,age"
            Path("data/labels.csv").write_text("\n".join([header, *rows]))
            assert not app(["fed", "data", "data", "--manifest", file], standalone_mode=False)
        return None
    return {
        file: [
            f"{Path(record.path).name} {record.label} {record.group} {record.client}"
            for record in read_images(file)
        ]
        for file in columns
    }


if __name__ == "__main__":
    folders.TRAININGS = (fed_by_fifth_rules, skin_by_fifth_rules, manifests_with_copies)
    folders.TRAININGS += (fed_by_sixth_rules, skin_by_sixth_rules)
    folders.main(Path(sys.argv[1]).resolve(), *sys.argv[2:])
