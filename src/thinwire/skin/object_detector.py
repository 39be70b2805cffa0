"""The detector of `--detector`: one of `thinwire fed`, whose boxes have a class and a score.

It is trained beside the ensemble, on the images that the ridge regression of `detector` learns
from, and doesn't change the ensemble's answers.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from thinwire.errors import InputError, ThinwireError
from thinwire.federated import Client, Server, build_model
from thinwire.federated.images import ImageWorkload, settings_for
from thinwire.federated.store import Store
from thinwire.skin import detector
from thinwire.skin.clinic import Clinic, trains_detector
from thinwire.skin.fitting import Fit
from thinwire.skin.folds import TEST
from thinwire.skin.scores import beside_detector
from thinwire.skin.settings import Detection
from thinwire.vision.backbones import read_config
from thinwire.vision.decode import Source, image_size
from thinwire.vision.features import image_key
from thinwire.vision.images import Box, Record
from thinwire.vision.predictions import MIN_CONFIDENCE
from thinwire.vision.task import ModelSettings, VisionTask

_SPECK = 0.05
"""A region of a mask is no lesion if its box has less than this share of the largest one's area."""


def new_detector(
    settings: Detection, classes: Sequence[str], whole: bool, seed: int, device: str
) -> VisionTask:
    """An untrained detector. A pretrained backbone is frozen, unless it is to train `whole`."""
    source, colon, _ = settings.model.partition(":")
    if (
        colon
        and source not in ("torchvision", "hf", "hf-hub")
        and not Path(settings.model).exists()
    ):
        raise InputError(
            f"detector {settings.model!r}: a skin model holds no code, so it can't hold a "
            "module:function. Give a timm name, torchvision:NAME, a DETR or a folder"
        )
    chosen = ModelSettings(
        task="detection",
        classes=classes,
        model=settings.model,
        size=settings.size,
        frozen=False if whole else None,
        augment="flip" if whole else "none",
    )
    return VisionTask(chosen, seed, device)


def save_detector(task: VisionTask, folder: Path) -> None:
    """Write it without the model.py of `thinwire fed`, since a skin model holds no code."""
    task.save(folder)
    (folder / "model.py").unlink()


def load_detector(folder: Path, classes: Sequence[str], device: str) -> VisionTask:
    """The saved detector. Raises `ValueError` for another model's folder, which may unpickle."""
    config = read_config(folder)
    purpose = {"task": "detection", "label_names": list(classes), "num_classes": len(classes)}
    if "thinwire_format" not in config or not purpose.items() <= config.items():
        raise ValueError(f"{folder} is not this model's detector")
    return VisionTask.load(folder, device)


def with_classed_boxes(record: Record, classes: Sequence[str]) -> Record:
    """The record with boxes of these classes. A box without one of them gets the diagnosis."""
    label = str(record.label)
    boxes = [
        box if box.label in classes else box._replace(label=label) for box in record.boxes or ()
    ]
    if not boxes:
        regions = detector.true_boxes(record)
        areas = [(x1 - x0) * (y1 - y0) for x0, y0, x1, y1 in regions]
        pairs = zip(regions, areas, strict=True)
        boxes = [Box(*box, label) for box, area in pairs if area >= _SPECK * max(areas)]
    return replace(record, boxes=tuple(boxes))


def train_detector(task: VisionTask, site: Clinic, epochs: int, seed: int, folder: Path) -> None:
    """Train with the recipe of `thinwire fed`, an epoch a round. Resumes from `folder`."""
    marked = [with_classed_boxes(c.record, site.classes) for c in site.cases if trains_detector(c)]
    marked, done = [record for record in marked if record.boxes], 0
    if not marked:
        raise InputError("--detector needs lesions to learn from, and all masks are empty")

    def advance(count: int) -> None:
        nonlocal done
        site.progress("Detector: computing features", done := done + count, len(marked))

    records = task.prepare(marked, advance if task.settings.frozen else None)
    workload, settings = ImageWorkload(task, records), settings_for(task, rounds=epochs, seed=seed)
    model = build_model(workload, settings)
    server, client = Server(model, settings), Client(workload, model, settings)
    data = [(image_key(record), record.boxes) for record in records]
    name = hashlib.sha256(repr((task.settings, settings, client.weights.digest, data)).encode())
    store = Store(folder / f"detector-{name.hexdigest()[:12]}", {})
    if saved := store.load():
        server.load_state_dict(saved)
    site.progress("Detector: epochs", len(server.rounds), epochs)
    server.join("all")
    jobs = server.assign()
    while jobs:
        reply, _ = client.train(jobs["all"], range(len(records)), {})
        if why := reply.info.get("error"):
            raise ThinwireError(f"in epoch {len(server.rounds) + 1} the detector {why}")
        server.receive("all", reply)
        jobs = server.assign()
        store.save(server.state_dict())
        site.progress("Detector: epochs", len(server.rounds), epochs)
    server.model.eval()  # reading it writes the weights, also if the checkpoint had all epochs


def detections(task: VisionTask, image: Source | Image.Image) -> list[dict[str, Any]]:
    """The most confident box, and all others that reach `MIN_CONFIDENCE`, in the image's pixels."""
    rows = _boxes(task, image)
    return [
        {
            "box": [round(x) for x in box],
            "label": task.settings.classes[int(label)],
            "confidence": score,
        }
        for i, (*box, label, score) in enumerate(rows.tolist())
        if not i or score >= MIN_CONFIDENCE
    ]


def _boxes(task: VisionTask, image: Source | Image.Image) -> np.ndarray:
    """Rows of x0, y0, x1, y1, class and confidence, the most confident first."""
    (found,) = task.predict([image])
    return np.column_stack([np.asarray(x) for x in (found.boxes, found.labels, found.scores)])


def figures(task: VisionTask, site: Clinic, fit: Fit, reply: dict[str, Any]) -> dict[str, Any]:
    """The detector's scores on the test and val images, beside those of cropping.

    Its answer is the class of its most confident box. `reply` is that of `site.test`.
    """
    rows = [i for i, c in enumerate(site.cases) if c.fold == TEST or c.record.split == "val"]
    confidences = np.zeros((len(rows), len(site.classes)))
    overlaps = np.full((len(rows), 2), np.nan)  # of this detector's box, and of the crop's
    for n, i in enumerate(rows):
        record = site.cases[i].record
        boxes = _boxes(task, record)
        np.maximum.at(confidences[n], boxes[:, 4].astype(int), boxes[:, 5])
        if truth := detector.true_boxes(record):
            best: Any = (boxes[:1, :4] / (image_size(record) * 2)).tolist()
            overlaps[n] = [detector.box_iou(own, truth) for own in (best, site.encoded[0][i])]
        site.progress("Detector: testing", n + 1, len(rows))
    labels, tested = site.labels.numpy()[rows], site.folds.numpy()[rows] == TEST
    calls = np.where(confidences.any(1), confidences.argmax(1), -1)

    def box_iou(among: np.ndarray) -> dict[str, Any] | None:
        if not len(known := overlaps[among & ~np.isnan(overlaps[:, 0])]):
            return None
        own, cropping = known.mean(0).tolist()
        return {"detector": own, "cropping": cropping, "images": len(known)}

    found = beside_detector(fit, reply, confidences[tested], calls[tested])
    for c, row in enumerate(found["by_class"]):
        row["box_iou"] = box_iou(labels == c)
    found["splits"] = {
        name: {
            "images": int(among.sum()),
            "accuracy": float((calls == labels)[among].mean()),
            "no_box": int((calls[among] < 0).sum()),
            "box_iou": box_iou(among),
        }
        for name, among in (("val", ~tested), ("test", tested))
        if among.any()
    }
    return found | {key: getattr(task.settings, key) for key in ("size", "frozen")}
