"""What a skin model is made of. Imports nothing heavy, since the command's help needs it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import NamedTuple

from thinwire.errors import InputError, nearest
from thinwire.extras import needs

NOTICE = "Research tool, not a medical device. Do not use it to diagnose or treat anyone."

_DEFAULT = ("resnet18@128", "resnet50@128", "facebook/dinov2-small@112")
ENSEMBLES = {"small": _DEFAULT[:1], "default": _DEFAULT}


def check_packages() -> None:
    """Raise an `InputError` that says how to install a missing optional package."""
    for module in ("PIL", "sklearn", "safetensors", "torchvision"):
        with needs({"PIL": "pillow", "sklearn": "scikit-learn"}.get(module, module), "skin"):
            if find_spec(module) is None:
                raise ImportError("it is part of thinwire's extra `vision`")


class Member(NamedTuple):
    """One classifier of the ensemble. Its `view` is "whole" or "crop"."""

    backbone: str
    size: int
    view: str

    def __str__(self) -> str:
        return f"{self.backbone}@{self.size}:{self.view}"


def members_of(ensemble: str | None, backbones: Sequence[str]) -> list[Member]:
    """The members of a named ensemble, or of backbones written NAME[@SIZE][:whole|:crop].

    The first member always sees the whole image: the detector and the novelty check use it.

    >>> [str(member) for member in members_of(None, ["resnet18", "resnet50@96:crop"])]
    ['resnet18@224:whole', 'resnet18@224:crop', 'resnet50@96:crop']
    """
    if ensemble and backbones:
        raise InputError("give either an ensemble or backbones, not both")
    if ensemble and ensemble not in ENSEMBLES:
        raise InputError(f"unknown ensemble {ensemble!r}; {nearest(ensemble, list(ENSEMBLES))}")
    members = parse_members(backbones or ENSEMBLES[ensemble or "default"])
    if members[0].view == "crop":
        raise InputError(f"backbone {members[0]}: the first one must see whole images; drop :crop")
    return members


def parse_members(backbones: Sequence[str]) -> list[Member]:
    """The members of backbones written NAME[@SIZE][:whole|:crop], each once."""
    members = []
    for text in backbones:
        found = re.fullmatch(r"([^@]+?)(?:@([0-9]{1,4}))?(?::(whole|crop))?", text.strip())
        if not found or not 32 <= (size := int(found[2] or 224)) <= 768:
            raise InputError(
                f"backbone {text!r}: write NAME[@SIZE][:whole|:crop] with a size from 32 to 768, "
                "such as resnet18@128"
            )
        members += [Member(found[1], size, v) for v in ("whole", "crop") if found[3] in (None, v)]
    return list(dict.fromkeys(members))


@dataclass(frozen=True, kw_only=True)
class Detection:
    """A detector of `thinwire fed`, to be trained beside the ensemble.

    Args:
        model: as in `ModelSettings`, but no function.
        size: of its input; by default the model's own.
        epochs: passes over the marked images.
    """

    model: str
    size: int | None = None
    epochs: int = 20

    def __post_init__(self) -> None:
        if self.epochs < 1:
            raise InputError(f"epochs = {self.epochs}: the detector needs at least 1")


def detection_of(text: str, epochs: int = Detection.epochs) -> Detection:
    """The detector that is written NAME[@SIZE].

    >>> detection_of("torchvision:retinanet_resnet50_fpn@256")
    Detection(model='torchvision:retinanet_resnet50_fpn', size=256, epochs=20)
    """
    if not (found := re.fullmatch(r"([^@]+)(?:@([0-9]{1,4}))?", text.strip())):
        raise InputError(f"detector {text!r}: write NAME[@SIZE], such as resnet18@256")
    return Detection(model=found[1], size=int(found[2]) if found[2] else None, epochs=epochs)


@dataclass(frozen=True, kw_only=True)
class FineTuning:
    """Training of whole backbones with AdamW.

    Args:
        epochs: passes over the images.
        lr: the peak learning rate, of which a transformer's backbone gets a tenth. By default it
            is 0.001 for a CNN and 0.0003 for a transformer.
        batch: of each rank.
        method: as for `distribute`.
    """

    epochs: int = 10
    lr: float | None = None
    batch: int = 32
    method: str = "ssgd"

    def __post_init__(self) -> None:
        if self.epochs < 1 or self.batch < 2 or not (self.lr is None or 0 < self.lr < 1):
            raise InputError(
                f"epochs = {self.epochs}, batch = {self.batch}, lr = {self.lr}: fine-tuning needs "
                "at least 1 epoch, a batch of at least 2, and a rate between 0 and 1"
            )
