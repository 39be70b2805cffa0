"""A vision network, built from the description in its config.json.

This file imports nothing from thinwire. Every saved model holds a copy of it as `model.py`:

    from model import load, predict

    network = load("FOLDER")
    print(predict(network, "photo.jpg"))

It needs torch, Pillow, safetensors and the model's library; a detector also needs torchvision,
and DeepLabV3+ segmentation-models-pytorch.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import ExifTags, Image, ImageOps
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

Spec = dict[str, Any]


def library_model(spec: Spec) -> Any:
    """The library's model that `spec` describes, with random weights. Downloads nothing."""
    name, arguments = spec["architecture"], spec["model_args"]
    if spec["library"] == "timm":
        import timm

        # A config.json from elsewhere must not make timm fetch or unpickle anything.
        if not timm.is_model(name) or "checkpoint_path" in arguments:
            raise ValueError(f"timm {timm.__version__} can't build {name!r} with {arguments}")
        return timm.create_model(name, pretrained=False, num_classes=0, **arguments)
    if spec["library"] == "transformers":
        from transformers import AutoConfig, AutoModel

        return AutoModel.from_config(AutoConfig.for_model(**arguments), trust_remote_code=False)
    if spec["library"] == "torchvision":
        from torchvision.models import get_model

        model = get_model(name, weights=None, **arguments)
        return with_frozen_norm(model) if spec.get("frozen_norm") else model
    if spec["library"] == "small":
        return _SmallCNN(spec["dense"])
    raise ValueError(f"this network wraps {name}: call that, and pass its result as `model`")


def with_frozen_norm(model: nn.Module) -> nn.Module:
    """The model with fixed batch norm.

    torchvision builds some detectors like this only when it loads their weights itself.
    """
    from torchvision.ops import FrozenBatchNorm2d

    for name, layer in list(model.named_modules()):
        if isinstance(layer, nn.BatchNorm2d):
            model.set_submodule(name, FrozenBatchNorm2d(layer.num_features, layer.eps))
    return model


def body_state(spec: Spec, body: Any, stored: dict[str, Tensor]) -> dict[str, Tensor]:
    """The backbone's stored tensors, under the names that the installed library gives them.

    transformers renames its layers now and then, and converts names only in `from_pretrained`.
    """
    prefix = "backbone.body."
    state = {key.removeprefix(prefix): x for key, x in stored.items() if key.startswith(prefix)}
    if spec["library"] != "transformers" or state.keys() == body.state_dict().keys():
        return state
    with without_progress_bars():
        loaded, found = type(body).from_pretrained(
            None, config=body.config, state_dict=state, output_loading_info=True
        )
    if missing := sorted(found["missing_keys"]):
        raise ValueError(f"it lacks {missing[0]}. Was it saved with a newer transformers?")
    return loaded.state_dict()


@contextmanager
def without_progress_bars() -> Iterator[None]:
    """Turn off the bars of transformers, which would garble the caller's own."""
    from transformers.utils import logging

    had_bars = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        if had_bars:
            logging.enable_progress_bar()


class _SmallCNN(nn.Module):
    def __init__(self, dense: bool):
        super().__init__()
        self.dense = dense
        widths = (3, 16, 24, 32, 48, 64) if dense else (3, 16, 32, 64)
        self.stages = nn.ModuleList(
            nn.Sequential(
                nn.Conv2d(widths[i], width, 3, 2 if i or dense else 1, 1, bias=False),
                nn.BatchNorm2d(width),
                nn.ReLU(),
            )
            for i, width in enumerate(widths[1:])
        )

    def forward(self, x: Tensor) -> Tensor | list[Tensor]:
        maps = [x := stage(x) for stage in self.stages]
        return maps[1:] if self.dense else F.adaptive_avg_pool2d(x, 2).flatten(1)


class Backbone(nn.Module):
    """Maps RGB images (B×3×size×size, uint8 or floats in 0..1) to a list of features.

    The list holds one pooled vector, or with `spec["dense"]` feature maps from fine to coarse.
    DETR returns its queries. It also takes a list of images, each at its `input_size`.
    """

    mean: Tensor
    std: Tensor

    def __init__(self, spec: Spec, body: nn.Module | None = None):
        super().__init__()
        self.spec = spec
        self.size: int = spec["size"]
        self.body: Any = library_model(spec) if body is None else body
        self.map_names: list[str] = []
        for name in ("mean", "std"):
            self.register_buffer(name, torch.tensor(spec[name]).view(3, 1, 1), persistent=False)
        with torch.no_grad():
            side = 64 if spec.get("head") == "detr" else self.size  # its output has one shape
            features = self.eval()(torch.zeros(1, 3, side, side))
        self.channels: list[int] = [feature.shape[1] for feature in features]

    def extra_repr(self) -> str:
        return f"size={self.size}, dense={self.spec['dense']}"

    def forward(self, images: Tensor | list[Tensor]) -> list[Tensor]:
        if isinstance(images, list):
            return [torch.cat(x) for x in zip(*(self(one[None]) for one in images), strict=True)]
        x = ((images / 255 if images.dtype == torch.uint8 else images) - self.mean) / self.std
        if self.spec["library"] == "transformers":
            return self._hidden_states(x)
        out = self.body(x)
        if isinstance(out, dict):
            self.map_names = list(out)
            return list(out.values())
        if getattr(self.body, "output_fmt", None) == "NHWC" and self.spec["dense"]:
            return [one.permute(0, 3, 1, 2) for one in out]
        return [out] if isinstance(out, Tensor) else list(out)

    def _hidden_states(self, x: Tensor) -> list[Tensor]:
        dense, config = self.spec["dense"], self.body.config
        if config.model_type == "detr":
            return [self.body(x).last_hidden_state]
        resize = {"interpolate_pos_encoding": True} if config.model_type == "vit" else {}
        out = self.body(x, output_hidden_states=dense, **resize)
        if out.last_hidden_state.ndim == 4:
            return list(out.hidden_states[-4:]) if dense else [out.pooler_output.flatten(1)]
        if not dense:
            return [out.last_hidden_state[:, 0]]
        side = x.shape[-1] // config.patch_size
        blocks = [out.hidden_states[config.num_hidden_layers * i // 4] for i in (1, 2, 3, 4)]
        patches = [self.body.layernorm(tokens[:, -side * side :]) for tokens in blocks]
        return [tokens.mT.unflatten(2, (side, side)) for tokens in patches]


def _resize(x: Tensor, height: int, width: int) -> Tensor:
    same = x.shape[-2:] == (height, width)
    return x if same else F.interpolate(x, (height, width), mode="bilinear")


def _at_strides(maps: list[Tensor], size: int) -> list[Tensor]:
    """The maps at strides …, 8, 16, 32. A ViT's maps all have one stride and are resized."""
    sides = [-(-size // (32 >> level)) for level in reversed(range(len(maps)))]
    return [_resize(x, side, side) for x, side in zip(maps, sides, strict=True)]


class _Linear(nn.Linear):
    def forward(self, features: list[Tensor]) -> Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        return F.linear(features[0], self.weight, self.bias)


class _UNetDecoder(nn.Module):
    """Uses group norm, since batch statistics of unlike clients don't average well."""

    def __init__(self, channels: list[int], num_classes: int, size: int):
        super().__init__()
        self.size = size
        self.blocks = nn.ModuleList()
        below = 0
        for skip, width in zip(reversed(channels), (128, 96, 64, 32), strict=False):
            mix = nn.Conv2d(skip + below, width, 1), nn.GroupNorm(8, width), nn.ReLU()
            refine = nn.Conv2d(width, width, 3, padding=1), nn.GroupNorm(8, width), nn.ReLU()
            self.blocks.append(nn.Sequential(*mix, *refine))
            below = width
        self.classifier = nn.Conv2d(below, num_classes, 1)

    def forward(self, features: list[Tensor]) -> Tensor:
        skips = _at_strides(features, self.size)
        x = self.blocks[0](skips.pop())
        for block in list(self.blocks)[1:]:
            skip = skips.pop()
            x = block(torch.cat([skip, _resize(x, *skip.shape[-2:])], 1))
        return _resize(self.classifier(x), self.size, self.size)


class _Segmenter(nn.Module):
    """The head of a torchvision segmentation model."""

    def __init__(self, classifier: nn.Module, backbone: Backbone):
        super().__init__()
        self.classifier, self.names, self.size = classifier, backbone.map_names, backbone.size

    def forward(self, features: list[Tensor]) -> Tensor:
        maps = dict(zip(self.names, features, strict=True))
        return _resize(self.classifier(maps.get("out", maps)), self.size, self.size)


class _Detector(nn.Module):
    """A torchvision detector that starts from features, so that they can come from a cache."""

    def __init__(self, detector: Any, names: list[str], size: int, pyramid: nn.Module | None):
        super().__init__()
        del detector.backbone, detector.transform
        detector.transform = _NoTransform(size)
        self.detector, self.names, self.size, self.pyramid = detector, names, size, pyramid

    def forward(self, features: list[Tensor], targets: Any = None) -> Any:
        if self.pyramid is None:
            maps = dict(zip(self.names, features, strict=True))
        else:
            maps = self.pyramid(dict(enumerate(_at_strides(features[-3:], self.size))))
        blank = features[0].new_zeros(()).expand(len(features[0]), 3, self.size, self.size)
        self.detector.backbone = lambda _: maps
        try:
            return self.detector(blank, targets)
        finally:
            del self.detector.backbone


class _NoTransform:
    """Replaces a detector's own resizing and normalisation, which are already done."""

    def __init__(self, size: int):
        self.size = size

    def __call__(self, images: Tensor, targets: Any) -> tuple[Any, Any]:
        from torchvision.models.detection.image_list import ImageList

        return ImageList(images, [(self.size, self.size)] * len(images)), targets

    def postprocess(self, detections: Any, *_sizes: Any) -> Any:
        return detections


def _fcos(channels: list[int], num_classes: int, size: int, width: int = 64) -> _Detector:
    """torchvision's FCOS on the three coarsest maps, narrow and without towers, for thin links."""
    from torchvision.models.detection.anchor_utils import AnchorGenerator
    from torchvision.models.detection.fcos import FCOS, FCOSHead
    from torchvision.ops import FeaturePyramidNetwork

    def norm(num_channels: int) -> nn.Module:
        return nn.Sequential(nn.GroupNorm(8, num_channels), nn.ReLU())

    pyramid: Any = FeaturePyramidNetwork(channels[-3:], width, norm_layer=norm)
    pyramid.out_channels = width
    head: Any = FCOSHead(width, 1, num_classes + 1, num_convs=0)
    # Boxes that start empty have no gradient behind the head's ReLU.
    nn.init.constant_(head.regression_head.bbox_reg.bias, 1.5)
    anchors = AnchorGenerator(((8,), (16,), (32,)), ((1.0,),) * 3)
    limits: Spec = {"score_thresh": 0.1, "nms_thresh": 0.5, "topk_candidates": 500}
    # With the usual 1.5, large boxes get many more training points, and small ones learn late.
    limits["center_sampling_radius"] = 0.75
    detector = FCOS(pyramid, num_classes + 1, anchor_generator=anchors, head=head, **limits)
    return _Detector(detector, [], size, pyramid)


class _Custom(nn.Module):
    def __init__(self, model: nn.Module, task: str):
        super().__init__()
        self.model, self.task = model, task

    def forward(self, features: list[Tensor], *targets: Any) -> Any:
        images = features[0]
        if self.task == "detection":
            return self.model(list(images), *targets)
        out = self.model(images)
        if isinstance(out, dict):
            out = out["logits" if "logits" in out else "out"]
        return _resize(out, *images.shape[-2:]) if out.ndim == 4 else out


class _DeepLabDecoder(nn.Module):
    """The decoder of DeepLabV3+, on the maps at strides 4 and 16."""

    def __init__(self, channels: list[int], num_classes: int, size: int):
        from segmentation_models_pytorch.decoders.deeplabv3.decoder import DeepLabV3PlusDecoder

        super().__init__()
        self.size = size
        self.decoder = DeepLabV3PlusDecoder(
            encoder_channels=[0, 0, *channels],  # it counts from the image and stride 2
            encoder_depth=5,
            out_channels=256,
            atrous_rates=(6, 12, 18),
            output_stride=16,
            aspp_separable=True,
            aspp_dropout=0.1,
        )
        self.classifier = nn.Conv2d(256, num_classes, 1)

    def forward(self, features: list[Tensor]) -> Tensor:
        fine, coarse = features
        fine = _resize(fine, 4 * coarse.shape[2], 4 * coarse.shape[3])
        maps = self.decoder([None, None, fine, coarse])
        return _resize(self.classifier(maps), self.size, self.size)


class _QueryHead(nn.Module):
    """DETR's class and box of each query, behind the interface of torchvision's detectors.

    It keeps the outputs of all pretrained classes, and `spec["outputs"]` picks ours. The others
    count as "no object", or every pretrained dog would become the nearest class that is left.
    """

    def __init__(self, spec: Spec, config: Any):
        super().__init__()
        width, self.size, self.ours = config.d_model, spec["size"], list(spec["outputs"])
        self.others = [i for i in range(spec["num_outputs"]) if i not in self.ours]
        self.classes = nn.Linear(width, spec["num_outputs"])
        self.boxes = nn.ModuleList(nn.Linear(width, out) for out in (width, width, 4))
        self.config = copy.deepcopy(config)
        self.config.num_labels, self.config.auxiliary_loss = len(self.ours), False

    def forward(self, features: list[Tensor], targets: Any = None) -> Any:
        from torchvision.ops import box_convert
        from transformers.loss.loss_for_object_detection import ForObjectDetectionLoss

        every, (first, second, last) = self.classes(features[0]), self.boxes
        nothing = every[..., self.others].logsumexp(-1, keepdim=True)
        logits = torch.cat([every[..., self.ours], nothing], -1)
        boxes = last(second(first(features[0]).relu()).relu()).sigmoid()
        if targets is not None:
            labels = [
                {
                    "class_labels": each["labels"] - 1,
                    "boxes": box_convert(each["boxes"] / self.size, "xyxy", "cxcywh"),
                }
                for each in targets
            ]
            loss = ForObjectDetectionLoss(logits, labels, logits.device, boxes, self.config)[0]
            return {"loss": loss}
        scores, labels = logits.softmax(-1)[..., :-1].max(-1)
        corners = box_convert(boxes, "cxcywh", "xyxy").clamp(0, 1) * self.size
        return [
            {"boxes": corners[i], "labels": labels[i] + 1, "scores": scores[i]}
            for i in range(len(boxes))
        ]


def _backbone_and_head(spec: Spec, model: Any) -> tuple[Backbone, nn.Module]:
    task, size, num_classes = spec["task"], spec["size"], len(spec["label_names"])
    if spec["library"] == "custom":
        return Backbone(spec, nn.Identity()), _Custom(model, task)
    if spec["library"] == "torchvision" and spec["dense"]:
        backbone = Backbone(spec, model.backbone)
        if task == "segmentation":
            return backbone, _Segmenter(model.classifier, backbone)
        return backbone, _Detector(model, backbone.map_names, size, None)
    if spec["library"] == "torchvision":
        linear = [name for name, layer in model.named_modules() if isinstance(layer, nn.Linear)]
        if not linear:
            raise ValueError("its classifier is not a linear layer")
        model.set_submodule(linear[-1], nn.Identity())
    backbone = Backbone(spec, model)
    if task in ("classification", "findings"):
        return backbone, _Linear(backbone.channels[0], num_classes)
    if spec.get("head") == "detr":
        return backbone, _QueryHead(spec, model.config)
    if spec.get("head") == "deeplabv3plus":
        return backbone, _DeepLabDecoder(backbone.channels, num_classes, size)
    make = _UNetDecoder if task == "segmentation" else _fcos
    return backbone, make(backbone.channels, num_classes, size)


class Network(nn.Module):
    """A backbone and a head. It takes what `Backbone` takes.

    A classifier returns B×C logits and a segmenter B×C×size×size. A detector follows torchvision:
    it returns losses in training and boxes in evaluation, and its labels start at 1.
    """

    def __init__(self, spec: Spec, model: nn.Module | None = None):
        super().__init__()
        self.spec = spec
        model = library_model(spec) if model is None else model
        self.backbone, self.head = _backbone_and_head(spec, model)
        self.train()

    def forward(self, images: Tensor, *targets: Any) -> Any:
        return self.head(self.backbone(images), *targets)

    def decode(self, output: Any, width: int, height: int) -> dict[str, Tensor]:
        """One image's output on the CPU, in that image's pixels. Labels index `label_names`."""
        if self.spec["task"] == "classification":
            return {"probabilities": output.cpu().softmax(0)}
        if self.spec["task"] == "findings":  # each is present or not, whatever the others are
            return {"probabilities": output.cpu().sigmoid()}
        if self.spec["task"] == "segmentation":
            # Class by class: all logits at a photo's full size would take gigabytes.
            best = torch.full((height, width), -torch.inf)
            mask = torch.zeros(height, width, dtype=torch.uint8)
            for index, logits in enumerate(output.cpu()):
                logits = _resize(logits[None, None], height, width)[0, 0]
                mask.masked_fill_(logits > best, index)
                best = torch.maximum(best, logits)
            return {"mask": mask}
        boxes, labels, scores = (output[key].cpu() for key in ("boxes", "labels", "scores"))
        order = scores.argsort(descending=True, stable=True)
        order = order[labels[order] > 0]
        boxes = boxes[order] * torch.tensor([width, height] * 2) / self.spec["size"]
        found = {"boxes": boxes, "labels": labels[order] - 1, "scores": scores[order]}
        if ids := self.spec.get("category_ids"):
            found["category_ids"] = torch.tensor(ids)[found["labels"]]
        return found


def stored_name(spec: Spec, name: str) -> str:
    """A tensor's name in model.safetensors. A timm classifier keeps timm's names."""
    if "timm_classifier" not in spec:
        return name
    if name.startswith("head."):
        return spec["timm_classifier"] + name.removeprefix("head")
    return name.removeprefix("backbone.body.")


def load(folder: str | Path, model: nn.Module | None = None) -> Network:
    """The saved network, in evaluation mode. Pass `model` if your own function built it."""
    spec = json.loads(Path(folder, "config.json").read_bytes())
    network = Network(spec, model)
    stored = load_file(Path(folder, "model.safetensors"))
    if spec["library"] == "transformers":
        body = body_state(spec, network.backbone.body, stored)
        stored |= {f"backbone.body.{key}": value for key, value in body.items()}
    network.load_state_dict({key: stored[stored_name(spec, key)] for key in network.state_dict()})
    return network.eval()


def input_size(spec: Spec, width: int, height: int) -> tuple[int, int]:
    """The width and height at which the network sees an image. Only DETR keeps its shape."""
    size = spec["size"]
    if spec.get("head") != "detr":
        return size, size
    scale = min(size / min(width, height), size * 1333 / 800 / max(width, height))
    return max(1, round(width * scale)), max(1, round(height * scale))


def to_pixels(image: Image.Image, size: int | tuple[int, int]) -> Tensor:
    """The image stretched to a square, or to a width and height, as 3×H×W of uint8."""
    size = (size, size) if isinstance(size, int) else size
    image = image.convert("RGB").resize(size, Image.Resampling.BILINEAR)
    return torch.from_numpy(np.array(image)).permute(2, 0, 1)


@torch.no_grad()
def predict(network: Network, file: str | Path) -> dict[str, Tensor]:
    """The prediction for an 8-bit image file, as `Network.decode` returns it."""
    with Image.open(file) as opened:
        if opened.mode.startswith(("I", "F")):
            raise ValueError(f"{file} has more than 8 bits a channel: convert it first")
        turned = opened.getexif().get(ExifTags.Base.Orientation) in (5, 6, 7, 8)
        width, height = opened.size[::-1] if turned else opened.size
        size = input_size(network.spec, width, height)
        opened.draft(None, (2 * max(size), 2 * max(size)))  # as in training
        image = ImageOps.exif_transpose(opened).convert("RGBA")
    image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
    pixels = to_pixels(image, size).to(network.backbone.mean.device)
    return network.decode(network(pixels[None])[0], width, height)
