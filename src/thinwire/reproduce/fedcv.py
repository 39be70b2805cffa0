"""FedCV's three findings, on data and models that a CPU can train."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch

from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.methods import Paper
from thinwire.reproduce.base import result_of
from thinwire.reproduce.line import Line, Result, resting_on

_SEEDS = (0, 1)
_SKEWED = "dirichlet:0.1"
_MAX_TEST = 1000


@dataclass(frozen=True)
class _Experiment:
    folder: str
    task: str
    metric: str
    size: int
    clients: int
    rounds: int
    max_train: int | None = None
    central_target: float | None = None


_DIGITS = _Experiment("digits", "classification", "accuracy", 8, 10, 6, central_target=50)
_EXPERIMENTS = (
    _Experiment("cifar10", "classification", "accuracy", 96, 10, 20, 3000, central_target=50),
    _Experiment("isic2017", "segmentation", "lesion IoU", 128, 4, 4, 800, central_target=70),
    _Experiment("bccd", "detection", "AP50", 192, 4, 15, central_target=60),
)
_TRICKS = {
    "momentum": ({"momentum": 0.0}, -1),
    "cosine decay": ({"decay": "none"}, -1),
    "AdamW": ({"optimizer": "adamw", "lr": 3e-3}, 1),
}
"""A change to the default recipe, and whether that adds the trick (1) or removes it (-1)."""

_MODELS = {
    "MobileNetV3": ("mobilenetv3_large_100", "classification"),
    "EfficientNet-B0": ("efficientnet_b0", "classification"),
    "ViT-S/16": ("vit_small_patch16_224", "classification"),
    "DeepLabV3, MobileNetV3": ("torchvision:deeplabv3_mobilenet_v3_large", "segmentation"),
    "U-Net, ResNet-18": ("resnet18", "segmentation"),
    "FCOS, ResNet-18": ("resnet18", "detection"),
}
_NOTES = (
    "The paper trained on other data for up to thousands of rounds on GPUs. Only the directions "
    "of its findings are compared, and the thresholds are ours.",
    f"Figures are means of {len(_SEEDS)} seeds, with their range in brackets. Non-IID is "
    f"{_SKEWED}. Central training makes equally many passes over the data.",
    "The digits train a small CNN; other data train a head on a frozen, pretrained ResNet-18.",
    "Memory is counted for 10 classes: weights, gradients, momentum and saved activations.",
)


@dataclass(frozen=True, kw_only=True)
class FedCVPaper:
    """Non-IID data cost accuracy, central tricks may not carry over, and models are costly.

    Args:
        data: a folder with any of cifar10/, isic2017/ and bccd/, in any layout that is read.
    """

    name: ClassVar[str] = "fedcv"
    title: ClassVar[str] = "FedCV: federated classification, segmentation and detection"
    paper: ClassVar[Paper] = Paper(
        authors="He et al",
        title="FedCV: A Federated Learning Framework for Diverse Computer Vision Tasks",
        venue="arXiv",
        year=2021,
        url="https://arxiv.org/abs/2111.11066",
    )

    data: Path | None = None

    def run(self) -> Result:
        """Train on the data that are there, or on the digits, and name those that are missing."""
        with needs("timm", "reproducing fedcv"):
            import timm  # noqa: F401
        inside = self.data.iterdir() if self.data else ()
        folders = {path.name.lower().replace("-", "").replace("_", ""): path for path in inside}
        found = {e: _read(e, folders[e.folder]) for e in _EXPERIMENTS if e.folder in folders}
        missing = ", ".join(f"{e.folder}/ ({e.task})" for e in _EXPERIMENTS if e not in found)
        if self.data and not found:
            raise InputError(f"--data {self.data} holds none of these folders: {missing}")
        lines = [line for e, data in (found or {_DIGITS: None}).items() for line in _lines(e, data)]
        costs = sorted(_costs(), key=lambda line: line.section, reverse=True)
        absent = (
            f"Not run: {missing}. Give --data FOLDER that holds them; see docs/results/images.md."
        )
        notes = [*_NOTES, absent] if missing else _NOTES
        untested = ("non-IID masks and boxes; the splits of these data sets are hardly skewed",)
        return result_of(self, resting_on("trained", lines + costs), notes, untested)


def _read(e: _Experiment, folder: Path) -> Any:
    from thinwire.vision import read_images
    from thinwire.vision.splits import train_test

    both = train_test(read_images(folder, check=e.task != "classification"), task=e.task)
    return tuple(
        images.subset(np.sort(np.random.default_rng(0).permutation(len(images))[:limit]))
        for images, limit in zip(both, (e.max_train, _MAX_TEST), strict=True)
    )


def _train(e: _Experiment, data: Any, split: str, *baselines: str, **changes: Any) -> np.ndarray:
    """Scores in percent: a row for the federation and for each baseline, a column for each seed."""
    from thinwire.federated.study import train_images

    def score(result: Any) -> float:
        if e.task == "segmentation":
            return list(result.scores["by_class"].values())[1]
        return result.scores["overall"][e.metric]

    columns = []
    for seed in _SEEDS:
        study = train_images(
            data,
            task=e.task,
            model={"size": e.size},
            split=split,
            clients=e.clients,
            baselines=baselines,
            eval_every=0,
            rounds=e.rounds,
            seed=seed,
            **changes,
        )
        runs = {"central": [study.central], "alone": study.alone.values()}
        means = [np.mean([score(run) for run in runs[name]]) for name in baselines]
        columns.append([score(study.federated), *means])
    return 100 * np.array(columns).T


def _line(section: str, name: str, values: np.ndarray, at_least: float | None = None) -> Line:
    return Line(
        section=section,
        name=f"{name} ({values.min():.1f} to {values.max():.1f})",
        ours=float(values.mean()),
        unit="%",
        kind="beside" if at_least is None else "claim",
        at_least=at_least,
    )


def _lines(e: _Experiment, data: Any) -> Iterator[Line]:
    iid, central, alone = _train(e, data, "iid", "central", "alone")
    (skewed,) = _train(e, data, _SKEWED)
    section = f"{e.folder}: {e.metric}, {e.clients} clients, {e.rounds} rounds"
    yield _line(section, "central", central, e.central_target)
    yield _line(section, "IID", iid)
    yield _line(section, "non-IID", skewed)
    yield _line(section, "IID client alone", alone)
    yield _line(section, "IID / central", 100 * iid / central.clip(1e-9), 90)
    yield _line(section, "IID - alone", iid - alone, 0.1)
    if e.task != "classification":
        # These images all have much the same classes, so the split only makes clients unequal in
        # size. That tests nothing about non-IID data.
        yield _line(section, "IID - non-IID", iid - skewed)
        return
    yield _line(section, "IID - non-IID", iid - skewed, 1)
    section, gaps = f"{e.folder}: accuracy gained by a trick", []
    for trick, (changes, sign) in _TRICKS.items():
        gains = sign * (_train(e, data, _SKEWED, "central", **changes) - [skewed, central])
        yield _line(section, f"{trick}, central", gains[1])
        yield _line(section, f"{trick}, non-IID", gains[0])
        gaps.append(gains[1] - gains[0])
    yield _line(section, "largest gap", max(gaps, key=lambda gap: gap.mean()), 1)


def _costs() -> Iterator[Line]:
    from thinwire.vision.backbones import load_network

    for name, (model, task) in _MODELS.items():
        network = load_network(model, task, list("0123456789"), 224, pretrained=False)
        whole, head = (
            sum(tensor.nbytes for tensor in part.state_dict().values())
            for part in (network, network.head)
        )
        sizes = {
            "upload a round, whole model": whole,
            "upload a round, frozen backbone": head,
            "memory to train on 32 images of 224 pixels": 3 * whole + 32 * _saved(network, task),
        }
        for section, size in sizes.items():
            yield Line(section=section, name=name, ours=size / 1e6, unit="MB", kind="beside")


def _saved(network: torch.nn.Module, task: str) -> float:
    """Bytes of activations that the backward pass needs for one image."""
    kept: list[torch.Tensor] = []
    box = {"boxes": torch.tensor([[0.0, 0.0, 64.0, 64.0]]), "labels": torch.tensor([1])}
    with torch.autograd.graph.saved_tensors_hooks(lambda x: kept.append(x.detach()), lambda x: x):
        network(torch.zeros(2, 3, 224, 224), *([[box, box]] if task == "detection" else []))
    sizes = {x.untyped_storage().data_ptr(): x.untyped_storage().nbytes() for x in kept}
    weights = {x.data_ptr() for x in network.state_dict().values()}
    return sum(size for address, size in sizes.items() if address not in weights) / 2
