"""Training of whole backbones through `distribute`, alone or under torchrun."""

from __future__ import annotations

import hashlib
import math
import os
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset
from torchvision.transforms import v2

from thinwire import loop
from thinwire.errors import InputError
from thinwire.skin.clinic import Clinic
from thinwire.skin.detector import annotated
from thinwire.skin.encoders import Encoders, crop, open_image, pretrained
from thinwire.skin.settings import FineTuning
from thinwire.vision.features import to_pixels

_SAVE_EVERY = 100
_DEADLINE = 3600  # ranks read their images and fit the detector at their own pace


class _Views(Dataset[tuple[list[Tensor], Tensor]]):
    """An augmented input for every member. Fold 0 is kept back for calibration."""

    def __init__(self, clinic: Clinic):
        # Not the clinic itself: where workers are spawned, this is pickled.
        self.records = [case.record for case in clinic.cases]
        self.members, self.labels = clinic.encoders.members, clinic.labels
        self.rows = (clinic.folds > 0).nonzero()[:, 0].tolist()
        self.boxes, self.jitter = clinic.boxes(), v2.ColorJitter(0.2, 0.2, 0.2)

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> tuple[list[Tensor], Tensor]:
        row, views = self.rows[index], []
        image, box = open_image(self.records[row]), next(iter(self.boxes[row]), None)
        for member in self.members:
            pixels = to_pixels(crop(image, box if member.view == "crop" else None), member.size)
            flip, turns = divmod(int(torch.randint(8, ())), 4)
            views.append(self.jitter((pixels.flip(2) if flip else pixels).rot90(turns, (1, 2))))
        return views, self.labels[row]


def fine_tune(clinic: Clinic, settings: FineTuning, seed: int, folder: Path) -> Encoders:
    """Train a copy of the backbone for each member, all in one loop. Resumes from `folder`."""
    frozen, views, num_classes = clinic.encoders, _Views(clinic), len(clinic.classes)
    if (batch := min(settings.batch, len(views) // loop.size())) < 2:
        raise InputError(f"{len(views)} images are too few to fine-tune on {loop.size()} ranks")
    torch.manual_seed(seed + loop.rank())
    backbones = [pretrained(member.backbone, member.size) for member in frozen.members]
    linears = [nn.Linear(backbone.channels[-1], num_classes) for backbone in backbones]
    model = nn.ModuleList([*backbones, *linears]).to(frozen.device).train()
    # Transformers, whose stages are all equally wide, lose their features at a CNN's rate.
    rates = [settings.lr / (10 if len(set(b.channels)) == 1 else 1) for b in backbones]
    rates += [settings.lr] * len(linears)
    optimizer = torch.optim.AdamW(
        [{"params": part.parameters(), "lr": lr} for part, lr in zip(model, rates, strict=True)]
    )
    # A GPU would wait for one process to decode. On a CPU, training needs the cores.
    workers = 0 if frozen.device == "cpu" else min(8, os.cpu_count() or 1)
    loader = DataLoader(views, batch, shuffle=True, drop_last=True, num_workers=workers)
    loader = loop.shard(loader, seed=seed)
    steps = settings.epochs * len(loader)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda t: min(1, 10 * (t + 1) / steps) * (1 + math.cos(math.pi * t / steps)) / 2
    )
    counts = clinic.labels[views.rows].bincount(minlength=num_classes)
    # Logit adjustment balances the classes without the huge weights that rare ones would get.
    prior = counts.clamp(min=1).log().to(frozen.device)
    data = [(c.record.label, c.fold, annotated(c.record)) for c in clinic.cases], frozen.digests()
    views_of = [member[1:] for member in frozen.members]
    name = _digest(settings, seed, views_of, data)  # ranks that differ in it refuse each other
    # Images of more than 8 bits that are scaled in another way are other images.
    files = [f"{Path(r.path).name}{r.levels or ''}" for r in views.records]
    folder /= _digest(name, loop.size(), files)
    loop.distribute(
        model, optimizer, method=settings.method, name=name, deadline=_DEADLINE, progress=False
    )
    loop.load(folder, loader=loader, schedule=schedule)
    while schedule.last_epoch < steps:
        for inputs, labels in loader:
            loss = torch.zeros((), device=frozen.device)
            for backbone, linear, pixels in zip(backbones, linears, inputs, strict=True):
                logits = linear(backbone(pixels.to(frozen.device))[-1].mean((2, 3))) + prior
                loss = loss + nn.functional.cross_entropy(logits, labels.to(frozen.device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
            every = 0 if schedule.last_epoch == steps else min(_SAVE_EVERY, len(loader))
            loop.save(folder, every=every, loader=loader, schedule=schedule)
            clinic.progress("Fine-tuning", schedule.last_epoch, steps)
    loop.finish()
    return Encoders(frozen.members, backbones, frozen.for_detector, frozen.device)


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]
