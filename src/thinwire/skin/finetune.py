"""Training of whole backbones through `distribute`, alone or under torchrun."""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset
from torchvision.transforms import v2

from thinwire import loop
from thinwire.errors import InputError
from thinwire.methods import build_method
from thinwire.skin.clinic import Clinic
from thinwire.skin.detector import Corners, annotated
from thinwire.skin.encoders import Encoders, crop, frozen_encoders, open_image, pretrained
from thinwire.skin.settings import FineTuning, Member
from thinwire.vision.networks import Backbone, to_pixels

_SAVE_EVERY = 100
_DEADLINE = 3600  # ranks read their images and fit the detector at their own pace
_RATE, _CNN_RATE = 3e-4, 1e-3


@dataclass(frozen=True)
class _Recipe:
    """What `FineTuning` leaves open.

    Args:
        kept: the share of a backbone's tensors, from the input on, that stay as they are.
        least_area: a training image is a random part of the view, with at least this share of it.
    """

    kept: float
    least_area: float


_RECIPE = _Recipe(kept=1 / 3, least_area=0.5)
_FIRST_RECIPE = _Recipe(kept=0, least_area=1)
"""Of version 0.3, which trained all members in one loop. Its checkpoints resume with it."""


class _Run(NamedTuple):
    """One training loop. Ranks that differ in its `name` refuse each other."""

    members: list[Member]
    recipe: _Recipe
    lr: float
    name: str
    folder: Path


class _Views(Dataset[tuple[list[Tensor], Tensor]]):
    """An augmented input for every member. Fold 0 is kept back for calibration."""

    def __init__(
        self, clinic: Clinic, boxes: list[list[Corners]], members: Sequence[Member], area: float
    ):
        # Not the clinic itself: where workers are spawned, this is pickled.
        self.records = [case.record for case in clinic.cases]
        self.members, self.labels, self.area = members, clinic.labels, area
        self.rows = (clinic.folds > 0).nonzero()[:, 0].tolist()
        self.boxes, self.jitter = boxes, v2.ColorJitter(0.2, 0.2, 0.2)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> tuple[list[Tensor], Tensor]:
        row, views = self.rows[index], []
        image, box = open_image(self.records[row]), next(iter(self.boxes[row]), None)
        for member in self.members:
            seen = crop(image, box if member.view == "crop" else None)
            if self.area < 1:
                sides = self.area**0.5 + (1 - self.area**0.5) * torch.rand(2)
                corner = (1 - sides) * torch.rand(2)
                part = torch.cat([corner, corner + sides]) * torch.tensor(seen.size * 2)
                seen = seen.crop((*part[:2].floor().tolist(), *part[2:].ceil().tolist()))  # pyright: ignore[reportArgumentType]
            pixels = to_pixels(seen, member.size)
            flip, turns = divmod(int(torch.randint(8, ())), 4)
            views.append(self.jitter((pixels.flip(2) if flip else pixels).rot90(turns, (1, 2))))
        return views, self.labels[row]


def fine_tune(clinic: Clinic, settings: FineTuning, seed: int, folder: Path) -> Encoders:
    """Train a copy of the backbone for each member, one after the other.

    Each resumes from its own checkpoint in `folder`, so a member that is added later trains alone.
    """
    frozen, boxes = clinic.encoders, clinic.boxes()
    data = [(c.record.label, c.fold, annotated(c.record)) for c in clinic.cases]
    # Images of more than 8 bits that are scaled in another way are other images.
    files = [f"{Path(c.record.path).name}{c.record.levels or ''}" for c in clinic.cases]

    def run_of(members: list[Member], digests: list[str], recipe: _Recipe, lr: float) -> _Run:
        lr, marks = settings.lr or lr, [recipe] * (recipe != _FIRST_RECIPE)
        views = [member[1:] for member in members]
        name = _digest(replace(settings, lr=lr), seed, views, (data, digests), *marks)
        return _Run(members, recipe, lr, name, folder / _digest(name, loop.size(), files))

    runs = [run_of(frozen.members, frozen.digests(), _FIRST_RECIPE, _RATE)]
    if not runs[0].folder.exists():
        each = zip(frozen.members, frozen.backbones, frozen.digests(), strict=True)
        runs = [
            run_of([member], [digest], _RECIPE, _RATE if _is_transformer(backbone) else _CNN_RATE)
            for member, backbone, digest in each
        ]
    backbones = []
    for run in runs:
        views = _Views(clinic, boxes, run.members, run.recipe.least_area)
        stage = f"Fine-tuning {run.members[0]}" if len(runs) > 1 else "Fine-tuning"
        backbones += _train(clinic, views, settings, run, seed, stage)
    return Encoders(frozen.members, backbones, frozen.for_detector, frozen.device)


def add_tuned(
    clinic: Clinic, added: Sequence[Member], settings: FineTuning, seed: int, folder: Path
) -> Encoders:
    """The clinic's members as they are, followed by fine-tuned ones whose names begin "tuned"."""
    old = clinic.encoders
    new = frozen_encoders(added, old.for_detector is not None, old.device)
    new = Encoders(new.members, new.backbones, old.for_detector, old.device)
    tuned = fine_tune(replace(clinic, encoders=new), settings, seed, folder)
    named = [member._replace(backbone=f"tuned {member.backbone}") for member in tuned.members]
    backbones = [*old.backbones, *tuned.backbones]
    return Encoders([*old.members, *named], backbones, old.for_detector, old.device)


def _train(
    clinic: Clinic, views: _Views, settings: FineTuning, run: _Run, seed: int, stage: str
) -> list[Backbone]:
    """The backbones of the run's members, trained."""
    folder, device, classes = run.folder, clinic.encoders.device, len(clinic.classes)
    if (batch := min(settings.batch, len(views) // loop.size())) < 2:
        raise InputError(f"{len(views)} images are too few to fine-tune on {loop.size()} ranks")
    torch.manual_seed(seed + loop.rank())
    backbones = [pretrained(member.backbone, member.size) for member in views.members]
    for tensors in (list(backbone.parameters()) for backbone in backbones):
        for tensor in tensors[: int(run.recipe.kept * len(tensors))]:
            tensor.requires_grad_(False)
    linears = [nn.Linear(backbone.channels[-1], classes) for backbone in backbones]
    model = nn.ModuleList([*backbones, *linears]).to(device).train()
    # Transformers lose their features at a CNN's rate.
    rates = [run.lr / (10 if _is_transformer(backbone) else 1) for backbone in backbones]
    rates += [run.lr] * len(linears)
    optimizer = torch.optim.AdamW(
        [{"params": part.parameters(), "lr": lr} for part, lr in zip(model, rates, strict=True)]
    )
    # A GPU would wait for one process to decode. On a CPU, training needs the cores.
    workers = 0 if device == "cpu" else min(8, os.cpu_count() or 1)
    loader = DataLoader(views, batch, shuffle=True, drop_last=True, num_workers=workers)
    loader = loop.shard(loader, seed=seed)
    steps = settings.epochs * len(loader)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda t: min(1, 10 * (t + 1) / steps) * (1 + math.cos(math.pi * t / steps)) / 2
    )
    counts = clinic.labels[views.rows].bincount(minlength=classes)
    # Logit adjustment balances the classes without the huge weights that rare ones would get.
    prior = counts.clamp(min=1).log().to(device)
    method = build_method(settings.method, {})  # a bare name would get other settings
    loop.distribute(
        model, optimizer, method=method, name=run.name, deadline=_DEADLINE, progress=False
    )
    loop.load(folder, loader=loader, schedule=schedule)
    while schedule.last_epoch < steps:
        for inputs, labels in loader:
            loss = torch.zeros((), device=device)
            for backbone, linear, pixels in zip(backbones, linears, inputs, strict=True):
                logits = linear(backbone(pixels.to(device))[-1].mean((2, 3))) + prior
                loss = loss + nn.functional.cross_entropy(logits, labels.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
            every = 0 if schedule.last_epoch == steps else min(_SAVE_EVERY, len(loader))
            loop.save(folder, every=every, loader=loader, schedule=schedule)
            clinic.progress(stage, schedule.last_epoch, steps)
    loop.finish()
    return backbones


def _is_transformer(backbone: Backbone) -> bool:
    """Its stages are all equally wide."""
    return len(set(backbone.channels)) == 1


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]
