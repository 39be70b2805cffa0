"""Models and data that are so small that the sleeps take most of a step."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, ClassVar

import torch
from _shim_pace import SETTINGS, pace
from torch import nn

WIDTH = 16


class Classifier(nn.Module):
    """A CNN with batch norm. It has what timm's scripts ask of a model, and ignores its options."""

    default_cfg: ClassVar[dict[str, Any]] = {"mean": (0.5,) * 3, "std": (0.25,) * 3}

    def __init__(self, num_classes: int = 1000, **_: Any):
        super().__init__()
        self.num_classes = num_classes
        self.features = nn.Sequential(
            nn.Conv2d(3, WIDTH, 4, stride=4, bias=False),
            nn.BatchNorm2d(WIDTH),
            nn.ReLU(),
        )
        self.head = nn.Linear(WIDTH, num_classes)

    def get_classifier(self) -> nn.Module:
        return self.head

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(self.features(images).mean((2, 3)))


class Segmenter(nn.Module):
    """It has no batch norm, which the script would turn into SyncBatchNorm. That needs a GPU."""

    def __init__(self, num_classes: int, **_: Any):
        super().__init__()
        self.backbone = nn.Sequential(nn.Conv2d(3, WIDTH, 2, stride=2), nn.ReLU())
        self.classifier = nn.Conv2d(WIDTH, num_classes, 1)

    def forward(self, images: torch.Tensor) -> dict[str, torch.Tensor]:
        scores = self.classifier(self.backbone(images))
        return {"out": nn.functional.interpolate(scores, images.shape[2:])}


class Autoencoder(nn.Module):
    """In the place of Stable Diffusion's: its latents are the mean colours of 8 × 8 pixels."""

    @classmethod
    def from_pretrained(cls, _: str) -> Autoencoder:
        return cls()

    def encode(self, images: torch.Tensor) -> SimpleNamespace:
        colours = nn.functional.avg_pool2d(images, 8)
        latents = 5 * torch.cat([colours, colours.mean(1, keepdim=True)], 1)
        return SimpleNamespace(latent_dist=SimpleNamespace(sample=lambda: latents))


def points(_: int, is_held_out: bool = False) -> torch.utils.data.Dataset[Any]:
    """Vectors of 20 numbers around the centres of ten classes."""
    generator = torch.Generator().manual_seed(0)
    centres = torch.randn(10, 20, generator=generator)
    if is_held_out:
        generator.manual_seed(1)
    labels = torch.randint(10, (SETTINGS["num_samples"],), generator=generator)
    noise = torch.randn(len(labels), 20, generator=generator)
    return torch.utils.data.TensorDataset(3 * (centres[labels] + noise), labels)


pace(Classifier)
pace(Segmenter)
