"""From images to lesion boxes and one feature vector per member, in training and prediction."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from pathlib import Path

import torch
from PIL import Image
from torch import Tensor, nn
from torch.nn import functional as F

from thinwire.skin._folding import folded
from thinwire.skin.detector import GRID, Corners, detect
from thinwire.skin.settings import Member
from thinwire.vision.backbones import load_backbone, stored_levels
from thinwire.vision.decode import load_image
from thinwire.vision.features import FeatureCache
from thinwire.vision.images import Levels, Record
from thinwire.vision.networks import Backbone, to_pixels

_SIDE = 512
_MARGIN = 0.15


def open_image(source: Record | str | Path | bytes, levels: Levels | None = None) -> Image.Image:
    """The image, reduced if it is much larger than the members can use."""
    image = load_image(source, at_least=_SIDE, levels=levels)
    return image.reduce(max(1, max(image.size) // (2 * _SIDE)))


def crop(image: Image.Image, box: Corners | None) -> Image.Image:
    """The box with a margin of skin; without a box, the whole image."""
    if box is None:
        return image
    x0, y0, x1, y1 = box
    dx, dy, (width, height) = _MARGIN * (x1 - x0), _MARGIN * (y1 - y0), image.size
    left, top = int(max(x0 - dx, 0) * width), int(max(y0 - dy, 0) * height)
    right, bottom = int((x1 + dx) * width) + 1, int((y1 + dy) * height) + 1
    return image.crop((left, top, min(right, width), min(bottom, height)))


def pool(maps: Sequence[Tensor]) -> Tensor:
    """Every channel's mean and deviation. Early stages carry the colour and texture of skin."""
    parts = []
    for x in maps:
        mean = x.mean((2, 3), keepdim=True)
        parts += [mean.flatten(1), ((x - mean).square().mean((2, 3)) + 1e-12).sqrt()]
    return torch.cat(parts, 1)


class _Pooled(nn.Module):
    """Returns the pooled vector, followed by small maps if it serves the detector.

    `faster(backbone)` computes. The backbone's own weights name the cache and identify the model.
    """

    def __init__(self, backbone: Backbone, with_maps: bool, faster: Callable[[Backbone], Backbone]):
        super().__init__()
        self.backbone, self.with_maps, self.faster = backbone, with_maps, faster

    def __repr__(self) -> str:
        """Names the cache, together with the weights. Change it when the features change."""
        spec = [self.backbone.spec[key] for key in ("architecture", "size", "mean", "std")]
        return f"skin features 1 {spec} {self.with_maps}"

    def forward(self, pixels: Tensor) -> list[Tensor]:
        maps = self.faster(self.backbone)(pixels.contiguous(memory_format=torch.channels_last))
        kept = maps[:3] if self.with_maps else []
        small = [F.adaptive_avg_pool2d(x[:, :256], min(GRID, x.shape[-1])) for x in kept]
        return [pool(maps), *(x.half().float() for x in small)]  # rounded as in the cache


class Batch:
    """Images that are decoded at most once. With `keys` their features are cached on disk."""

    def __init__(self, count: int, load: Callable[[int], Image.Image], keys: Sequence[str] = ()):
        self.count, self.load, self.keys = count, cache(load), keys


class Encoders:
    """The members' backbones, and the one that feeds the detector, if any. They may be shared."""

    def __init__(
        self,
        members: Sequence[Member],
        backbones: Sequence[Backbone],
        for_detector: Backbone | None,
        device: str = "cpu",
    ):
        self.members, self.backbones = list(members), list(backbones)
        self.for_detector, self.device = for_detector, device
        self.distinct = list(dict.fromkeys(b for b in (*backbones, for_detector) if b is not None))
        for backbone in self.distinct:
            backbone.eval().to(device)
        self._pooled = pooled = partial(_Pooled, faster=cache(folded))
        self._cache = cache(lambda *which: FeatureCache(pooled(*which), device=device, memory=0))

    @property
    def levels(self) -> Levels | None:
        """How images of more than 8 bits are scaled. It is saved with the backbones."""
        return stored_levels(self.backbones[0].spec)

    def keep_levels(self, records: Iterable[Record]) -> None:
        """Remember how these training images were scaled, so that predictions scale alike."""
        levels = next((record.levels for record in records if record.levels), None)
        for backbone in self.distinct:
            backbone.spec["levels"] = levels

    def digests(self) -> list[str]:
        """A hash of each member's weights."""
        return [self._cache(backbone, False).digest.hex() for backbone in self.backbones]

    def detector_features(self, batch: Batch) -> list[Tensor]:
        """The whole images' pooled vectors, then the maps that the detector reads."""
        assert self.for_detector is not None
        return self.whole_features(self.for_detector, batch)

    def whole_features(self, backbone: Backbone, batch: Batch) -> list[Tensor]:
        """One backbone's pooled vectors of the whole images, and its maps for the detector."""
        views = [(i, None) for i in range(batch.count)]
        return self._run(backbone, backbone is self.for_detector, batch, views)

    def share_not_cached(self, backbone: Backbone, keys: Sequence[str]) -> float:
        """The share of these images whose `whole_features` are still to be computed."""
        cached = self._cache(backbone, backbone is self.for_detector)
        return sum(_view_key(key, None) not in cached for key in keys) / len(keys)

    def encode(
        self, batch: Batch, detector: Tensor | None
    ) -> tuple[list[list[Corners]], list[Tensor]]:
        """Each image's boxes, and each member's features. An image's crops are averaged."""
        boxes: list[list[Corners]] = [[] for _ in range(batch.count)]
        whole, features = None, []
        if detector is not None:
            whole, *maps = self.detector_features(batch)
            boxes = detect(maps, detector)
        for member, backbone in zip(self.members, self.backbones, strict=True):
            if member.view == "whole" and backbone is self.for_detector:
                features.append(whole)
                continue
            views = [found if found and member.view == "crop" else [None] for found in boxes]
            flat = [(i, box) for i, own in enumerate(views) for box in own]
            vectors = self._run(backbone, False, batch, flat)[0].split([len(own) for own in views])
            features.append(torch.stack([own.mean(0) for own in vectors]))
        return boxes, features

    @torch.no_grad()
    def _run(
        self,
        backbone: Backbone,
        with_maps: bool,
        batch: Batch,
        views: Sequence[tuple[int, Corners | None]],
    ) -> list[Tensor]:
        def pixels(view: int) -> Tensor:
            i, box = views[view]
            return to_pixels(crop(batch.load(i), box), backbone.size)

        if batch.keys:
            keys = [_view_key(batch.keys[i], box) for i, box in views]
            return self._cache(backbone, with_maps).get(keys, pixels)
        stacked = torch.stack([pixels(view) for view in range(len(views))]).to(self.device)
        return [x.cpu() for x in self._pooled(backbone, with_maps)(stacked)]


def _view_key(image_key: str, box: Corners | None) -> str:
    return f"{image_key} {box}"


def pretrained(name: str, size: int) -> Backbone:
    """A backbone that returns its stages. Weights that aren't pretrained are equal everywhere."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return load_backbone(name, size, dense=True)


def _without_last_stage(backbone: Backbone) -> Backbone:
    """A frozen CNN's last stage describes ImageNet's objects: it costs time and lowers the AUC."""
    arguments = backbone.spec["model_args"]
    stages = arguments.get("out_indices", ())
    if len(stages) < 4 or len(set(backbone.channels)) == 1:
        return backbone
    short = Backbone(backbone.spec | {"model_args": arguments | {"out_indices": stages[:3]}})
    state = backbone.state_dict()
    short.load_state_dict({key: state[key] for key in short.state_dict()})
    return short


def frozen_encoders(members: Sequence[Member], with_detector: bool, device: str) -> Encoders:
    """Pretrained backbones, each loaded once. Without a detector all members see whole images."""
    if not with_detector:
        members = list(dict.fromkeys(member._replace(view="whole") for member in members))
    load = cache(lambda name, size: _without_last_stage(pretrained(name, size)))
    backbones = [load(member.backbone, member.size) for member in members]
    return Encoders(members, backbones, backbones[0] if with_detector else None, device)
