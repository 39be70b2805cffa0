"""Predictions of a model that `fed train`, `fed server` or `fed client` has saved."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from PIL import Image

from thinwire._base.outputs import Outputs
from thinwire.errors import InputError
from thinwire.federated._saved_rules import answering_of
from thinwire.vision import image_files
from thinwire.vision._answers import shifted
from thinwire.vision.decode import ImageError
from thinwire.vision.predictions import Prediction
from thinwire.vision.task import VisionTask

MIN_CONFIDENCE = 0.5
"""Of the boxes that are given by default."""


def predict(
    folder: Path,
    images: Sequence[Path],
    device: str = "cpu",
    masks: Path | None = None,
    confidence: float | None = None,
    answer: str | None = None,
) -> Iterator[dict[str, Any]]:
    """One result for each image, in order. An unreadable image has an "error".

    Args:
        folder: a run's folder, or the model's folder in it.
        images: files, or folders of them.
        device: where the model computes.
        masks: a folder for a segmenter's masks, as PNG files of class numbers.
        confidence: the least that a detector's boxes need, or a finding to be named.
        answer: a classifier's rule, "balanced" or "probable"; by default that of its training.
    """
    if (folder / "skin.json").is_file():
        raise InputError(f"{folder} holds a model of `skin`: use `thinwire skin predict`")
    if not (files := image_files(images)):
        raise InputError(f"no images in {', '.join(map(str, images))}")
    task = load_task(folder, device)
    answering = answering_of(task, answer)
    kind, classes = task.settings.task, task.settings.classes
    for option, value, needed in (
        ("--masks", masks, ["segmentation"]),
        ("--confidence", confidence, ["detection", "findings"]),
    ):
        if value is not None and kind not in needed:
            raise InputError(
                f"{option} is for {' and '.join(needed)}, and {folder} holds a model for {kind}"
            )
    least = MIN_CONFIDENCE if confidence is None else confidence
    targets = _mask_targets(masks, _model_folder(folder), files) if masks else []
    for number, file in enumerate(files):
        try:
            (found,) = task.predict([file])
        except ImageError as error:
            yield {"image": str(file), "error": error.problem}
            continue
        if answer and found.probabilities is not None:
            by_rule = shifted(found.probabilities.numpy(), answering.shifts)
            found = replace(found, probabilities=torch.from_numpy(by_rule[answer]))
        result = {"image": str(file), **_plain(found, classes, least)}
        if answering.caution:
            result["caution"] = answering.caution
        if kind == "findings":
            del result["label"]
            result["findings"] = [name for name, p in result["probabilities"].items() if p >= least]
        if masks and found.mask is not None:
            name, outputs = targets[number]
            try:
                with outputs.writing(name):
                    Image.fromarray(found.mask.numpy()).save(masks / name)
            except OSError as error:
                raise InputError(f"--masks {masks}: cannot be written: {error.strerror}") from None
            result["mask"] = str(masks / name)
        yield result


def load_task(folder: Path, device: str, frozen: bool | None = None) -> VisionTask:
    """The model in a run's folder, or in its own. Only a frozen one caches features."""
    return VisionTask.load(_model_folder(folder), device, frozen)


def _model_folder(folder: Path) -> Path:
    return folder / "model" if (folder / "model").is_dir() else folder


def _plain(found: Prediction, classes: Sequence[str], least: float) -> dict[str, Any]:
    if found.probabilities is not None:
        shares = dict(zip(classes, found.probabilities.tolist(), strict=True))
        return {"label": classes[int(found.probabilities.argmax())], "probabilities": shares}
    if found.mask is not None:
        pixels = found.mask.flatten().bincount(minlength=len(classes)) / found.mask.numel()
        return {"areas": dict(zip(classes, pixels.tolist(), strict=True))}
    assert found.boxes is not None
    assert found.labels is not None
    assert found.scores is not None
    rows = zip(found.boxes.round().int().tolist(), found.labels, found.scores.tolist(), strict=True)
    boxes = [{"box": box, "label": classes[int(c)], "confidence": p} for box, c, p in rows]
    return {"boxes": [box for box in boxes if box["confidence"] >= least]}


def _mask_targets(masks: Path, model: Path, files: Sequence[Any]) -> list[tuple[str, Outputs]]:
    """The name of each image's mask. All are checked before the first is written."""
    all_outputs = Outputs("--masks", masks, None)
    targets, taken = [], set[str]()
    for number, file in enumerate(map(Path, files)):
        stem = file.stem
        while stem.casefold() in taken:  # some file systems ignore the case
            stem = f"{stem}-{number}"
        taken.add(stem.casefold())
        # Each image is a job, so more images may follow, but none with the same name.
        outputs = all_outputs.of_job(["fed predict", model, file])
        outputs.check(f"{stem}.png")
        targets.append((f"{stem}.png", outputs))
    return targets
