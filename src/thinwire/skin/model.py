"""A trained folder: JSON and safetensors, which load offline and hold no code."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save
from torch import Tensor

from thinwire._base.files import read_text, write_whole
from thinwire.errors import InputError
from thinwire.skin import heads
from thinwire.skin._hidden_layer import Network, Scaling
from thinwire.skin.encoders import Batch, Encoders, open_image
from thinwire.skin.fitting import Blend, Fit, divisors
from thinwire.skin.object_detector import detections, load_detector, save_detector
from thinwire.skin.settings import NOTICE, Member
from thinwire.vision._answers import (
    check_answer,
    held_back,
    is_by_rank,
    needs_limit,
    on_held_back,
    on_outranked,
)
from thinwire.vision.ahead import InOrder
from thinwire.vision.backbones import load_backbone, read_config, save_backbone
from thinwire.vision.decode import ImageError, image_size
from thinwire.vision.task import VisionTask

__all__ = ["SkinModel", "load_model", "save_model"]

_LINEAR_FORMAT = 1
_FORMAT = 2
"""With hidden layers. Up to 0.8, thinwire would ignore them, so it must refuse such a model."""

_BATCH = 8
_WARNING = "This picture is unlike the training images. Its probabilities are unreliable."
_CAUTION = (
    "This model is from an earlier version, which favours rare classes so much that it often "
    "misnames common ones. Train it again, or give --answer probable."
)


@dataclass(frozen=True)
class SkinModel:
    """The ensemble, the lesion detector, the novelty check, and the detector of `--detector`.

    `answer` is the rule that chooses the label: "balanced" or "probable".
    """

    classes: Sequence[str]
    encoders: Encoders
    tensors: dict[str, Tensor]
    object_detector: VisionTask | None = None
    answer: str = "balanced"

    def __post_init__(self) -> None:
        check_answer(self.answer)

    @cached_property
    def caution(self) -> str | None:
        """A warning if the model was stored with a rule that suits its classes badly."""
        if self.answer != "balanced":
            return None
        counts = self.tensors["counts"]
        if "divisors" not in self.tensors:
            return _CAUTION if needs_limit(counts.tolist()) else None
        stored = self.tensors["divisors"]
        if stored.allclose(divisors(counts)):
            return None
        if is_by_rank(counts.tolist(), stored.tolist()):
            caution = on_outranked(self.classes, counts.tolist())
        else:
            caution = on_held_back(held_back(self.classes, counts.tolist(), float(stored.min())))
        return f"{caution} Train it again." if caution else None

    def predict(self, images: Sequence[str | Path | bytes]) -> Iterator[dict[str, Any]]:
        """One result per path or file content, in order. An unreadable one has an "error"."""
        if isinstance(images, str | Path | bytes):
            raise InputError("predict takes a list of images; put a single one in brackets")
        paths = ["" if isinstance(source, bytes) else str(source) for source in images]
        opened = InOrder(lambda i: open_image(images[i], self.encoders.levels), paths, _BATCH)
        for start in range(0, len(images), _BATCH):
            results, readable, decoded, sizes = [], [], [], []
            for i, source in enumerate(images[start : start + _BATCH], start):
                results.append({"image": None if isinstance(source, bytes) else str(source)})
                try:
                    image, size = opened.take(i), image_size(source)
                    if self.object_detector:
                        results[-1]["detections"] = detections(self.object_detector, source)
                except ImageError as error:
                    results[-1]["error"] = error.problem
                    continue
                readable.append(results[-1])
                decoded.append(image)
                sizes.append(size)
            if decoded:
                answers = self._classify(Batch(len(decoded), decoded.__getitem__), sizes)
                for result, answer in zip(readable, answers, strict=True):
                    result.update(answer)
            yield from results

    def _classify(self, batch: Batch, sizes: Sequence[tuple[int, int]]) -> Iterator[dict[str, Any]]:
        stored = self.tensors
        boxes, features = self.encoders.encode(batch, stored.get("detector"))
        logits = torch.stack([heads.logits(x, _head(stored, i)) for i, x in enumerate(features)])
        blend = Blend(stored["weights"], stored["offsets"])
        usual = blend.probabilities(logits, stored["counts"])
        weights = stored["counts"].sign()
        if "divisors" in stored:  # 0.5.0 stored none
            weights = stored["counts"] / stored["divisors"]
        balanced = blend.probabilities(logits, weights)
        deciding = balanced if self.answer == "balanced" else usual
        novelty: list[float | None] = [None] * batch.count
        if "gaussian" in stored:
            novelty = (heads.distances(features[0], stored["gaussian"]) / stored["limit"]).tolist()
        for i, size in enumerate(sizes):
            pixels = (torch.tensor(boxes[i]).view(-1, 4) * torch.tensor(size * 2)).round().int()
            yield {
                "label": self.classes[int(deciding[i].argmax())],
                "probabilities": dict(zip(self.classes, usual[i].tolist(), strict=True)),
                "balanced": dict(zip(self.classes, balanced[i].tolist(), strict=True)),
                "size": list(size),
                "box": pixels[0].tolist() if boxes[i] else None,
                "boxes": pixels.tolist(),
                "novelty": novelty[i],
                "warning": _WARNING if (novelty[i] or 0) > 1 else None,
                "notice": NOTICE,
            } | ({"caution": self.caution} if self.caution else {})


def _tensors_of(head: heads.Head, member: int) -> dict[str, Tensor]:
    if isinstance(head, Tensor):
        return {f"head.{member}": head}
    parts = {"head": head.linear} | head.scaling._asdict() | head.network._asdict()
    return {f"{name}.{member}": tensor for name, tensor in parts.items()}


def _head(tensors: dict[str, Tensor], member: int) -> heads.Head:
    linear = tensors[f"head.{member}"]
    if f"inner.{member}" not in tensors:
        return linear
    scaling = Scaling(*(tensors[f"{name}.{member}"] for name in Scaling._fields))
    network = Network(*(tensors[f"{name}.{member}"] for name in Network._fields))
    return heads.MixedHead(linear, scaling, network)


def save_model(
    folder: Path,
    classes: Sequence[str],
    encoders: Encoders,
    detector: Tensor | None,
    fit: Fit,
    object_detector: VisionTask | None = None,
) -> None:
    """skin.json goes first and comes last, so parts of two trainings never load as one model."""
    (folder / "skin.json").unlink(missing_ok=True)
    for i, backbone in enumerate(encoders.distinct):
        save_backbone(backbone, folder / "backbones" / str(i))
    if object_detector:
        save_detector(object_detector, folder / "detector")
    tensors: dict[str, Tensor] = {}
    for i, head in enumerate(fit.heads):
        tensors |= _tensors_of(head, i)
    tensors |= fit.blends["ensemble"]._asdict()
    tensors["counts"] = fit.counts
    tensors["divisors"] = divisors(fit.counts)
    if fit.gaussian.numel():
        tensors |= {"gaussian": fit.gaussian, "limit": torch.tensor(fit.limit)}
    tensors |= {} if detector is None else {"detector": detector}
    write_whole(folder / "heads.safetensors", save({k: v.contiguous() for k, v in tensors.items()}))
    number = encoders.distinct.index
    config = {
        "format": _FORMAT if fit.has_hidden_layers else _LINEAR_FORMAT,
        "notice": NOTICE,
        "classes": list(classes),
        "members": [member._asdict() for member in encoders.members],
        "backbones": [number(backbone) for backbone in encoders.backbones],
        "detector": None if encoders.for_detector is None else number(encoders.for_detector),
        "object_detector": object_detector is not None,
    }
    write_whole(folder / "skin.json", json.dumps(config, indent=2).encode())


def load_model(folder: str | Path, device: str = "cpu", answer: str = "balanced") -> SkinModel:
    """The model that `thinwire skin train` wrote to a folder. See `SkinModel` for `answer`."""
    folder = Path(folder).absolute()
    if not (folder / "skin.json").is_file():
        raise InputError(f"{folder} has no skin.json. Give the --out folder of a finished training")
    try:
        config = json.loads(read_text(folder / "skin.json"))
        if config["format"] not in (_LINEAR_FORMAT, _FORMAT):
            raise ValueError(f"it has format {config['format']}; this thinwire reads {_FORMAT}")
        tensors, loaded = load_file(folder / "heads.safetensors"), {}
        for number in {*config["backbones"], config["detector"]} - {None}:
            part = folder / "backbones" / str(int(number))
            # Any other model's folder would go to its library, which may unpickle.
            if {"thinwire_format", "timm_classifier"} & set(read_config(part)) != {
                "thinwire_format"
            }:
                raise ValueError(f"{part} was not written by thinwire skin")
            loaded[number] = load_backbone(part).to(memory_format=torch.channels_last)  # pyright: ignore[reportCallIssue]
        members = [Member(**member) for member in config["members"]]
        if (len(members), len(config["classes"])) != tuple(len(tensors[k]) for k in Blend._fields):
            raise ValueError("skin.json and heads.safetensors differ in members or classes")
        named = None
        if config.get("object_detector"):
            named = load_detector(folder / "detector", config["classes"], device)
    except (OSError, ValueError, KeyError, TypeError, SafetensorError) as error:
        raise InputError(f"{folder} can't be loaded; copy or train it again ({error})") from error
    backbones = [loaded[number] for number in config["backbones"]]
    encoders = Encoders(members, backbones, loaded.get(config["detector"]), device)
    return SkinModel(config["classes"], encoders, tensors, named, answer)
