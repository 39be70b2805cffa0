"""FedCV's three findings, on data and models that a CPU can train."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import numpy as np
import torch

from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.methods import Paper

if TYPE_CHECKING:
    from thinwire.federated.study import Study
    from thinwire.vision import ImageSet

_SEEDS = (0, 1, 2)
_TUNING_SEED = 9
_CAMERA = "the split by camera"
_MAX_TEST = 1000
_LEAST_SKEW, _LARGEST_SHARE = 30, 40
"""In percent."""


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
    skewed: str = "dirichlet:0.1"
    rates: tuple[float, ...] = (0.001, 0.003, 0.01)
    max_validation: int = 1000
    central_rate: float | None = None


_DIGITS = _Experiment("digits", "classification", "accuracy", 8, 10, 6, central_target=50)
_EXPERIMENTS = (
    _Experiment(
        "cifar10", "classification", "accuracy", 96, 10, 20, 3000, 50, rates=(0.01, 0.03, 0.1)
    ),
    _Experiment(
        "isic2017", "segmentation", "lesion IoU", 128, 5, 4, 800, 70, _CAMERA, max_validation=200
    ),
    # The defaults are tuned on these validation images, by benchmarks/images/federated_images.py.
    _Experiment(
        "aquarium",
        "detection",
        "AP50",
        192,
        4,
        10,
        skewed="dirichlet:0.01",
        rates=(),
        central_rate=0.003,
    ),
)
_BCCD = _Experiment("bccd", "detection", "AP50", 192, 4, 15, central_target=60)
"""It runs if it is there. Most of its images show all classes, so no split of it is skewed."""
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
    f"Figures are means of {len(_SEEDS)} seeds, with their range in brackets. Central "
    "training makes equally many passes over the data.",
    "On real images, all runs take the learning rate that was best for central training on "
    "validation images, with another seed. On Aquarium, the federation and a client alone take the "
    "settings that were best for themselves there.",
    f"A drawn split counts as non-IID if its skew is at least {_LEAST_SKEW} % and its largest "
    f"client has at most {_LARGEST_SHARE} % of the images. An image's width stands for its camera.",
    "The digits train a small CNN; other data train a head on a frozen, pretrained ResNet-18.",
    "Memory is counted for 10 classes: weights, gradients, momentum and saved activations.",
)


@dataclass(frozen=True, kw_only=True)
class FedCVPaper:
    """Non-IID data cost accuracy, central tricks may not carry over, and models are costly.

    Args:
        data: a folder with any of cifar10/, isic2017/, aquarium/ and bccd/, in any layout
            that is read.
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
        there = [e for e in (*_EXPERIMENTS, _BCCD) if e.folder in folders]
        found = {e: _read(e, folders[e.folder]) for e in there}
        missing = ", ".join(f"{e.folder}/ ({e.task})" for e in _EXPERIMENTS if e not in found)
        if self.data and not found:
            raise InputError(f"--data {self.data} holds none of these folders: {missing}")
        lines = [line for e, data in (found or {_DIGITS: None}).items() for line in _lines(e, data)]
        costs = sorted(_costs(), key=lambda line: line.section, reverse=True)
        absent = (
            f"Not run: {missing}. Give --data FOLDER that holds them; "
            "see benchmarks/images/images.md."
        )
        notes = [*_NOTES, absent] if missing else _NOTES
        judged = [line.section for line in lines if line.judged and "IID - non-IID" in line.name]
        tested = {e.task for e in (*there, _DIGITS) if any(s.startswith(e.folder) for s in judged)}
        untested = [f"non-IID data in {e.task}" for e in _EXPERIMENTS if e.task not in tested]
        return result_of(self, resting_on("trained", lines + costs), notes, untested)


class _Data(NamedTuple):
    """Images to train on, to choose the learning rate with, and to report."""

    train: ImageSet
    validation: ImageSet
    test: ImageSet


def _read(e: _Experiment, folder: Path) -> _Data:
    from thinwire.vision import read_images
    from thinwire.vision.splits import by_camera, train_test

    def drawn(images: ImageSet, start: int, stop: int) -> ImageSet:
        return images.subset(np.sort(np.random.default_rng(0).permutation(len(images))[start:stop]))

    images = read_images(folder, check=e.task != "classification").for_task(e.task)
    pool, test = train_test(images, task=e.task)
    own = images.split("val") if images.split("test") else None
    count = min(e.max_train or len(pool), len(pool) if own else len(pool) * 85 // 100)
    train, validation = drawn(pool, 0, count), own or drawn(pool, count, count + e.max_validation)
    if e.skewed == _CAMERA:
        train = by_camera(train, e.clients)
    return _Data(train, validation, drawn(test, 0, _MAX_TEST))


def _study(e: _Experiment, sets: Any, split: str, seed: int, **more: Any) -> Study:
    from thinwire.federated.study import train_images

    more.setdefault("clients", None if split == _CAMERA else e.clients)
    return train_images(
        sets,
        task=e.task,
        model={"size": e.size},
        split="client" if split == _CAMERA else split,
        eval_every=0,
        rounds=e.rounds,
        seed=seed,
        **more,
    )


def _score(e: _Experiment, result: Any) -> float:
    if e.task == "segmentation":
        return 100 * list(result.scores["by_class"].values())[1]
    return 100 * result.scores["overall"][e.metric]


def _tuned(e: _Experiment, data: _Data) -> dict[float, float]:
    """Central training's score on the validation images, by learning rate."""
    sets, how = (data.train, data.validation), {"clients": 1, "baselines": ()}
    return {
        lr: _score(e, _study(e, sets, "iid", _TUNING_SEED, lr=lr, **how).federated)
        for lr in e.rates
    }


def _train(
    e: _Experiment, data: _Data | None, split: str, *baselines: str, **changes: Any
) -> np.ndarray:
    """Scores in percent: a row for the federation and for each baseline, a column for each seed."""
    columns = []
    for seed in _SEEDS:
        sets = data and (data.train, data.test)
        shared = [name for name in baselines if name != "central" or not e.central_rate]
        study = _study(e, sets, split, seed, baselines=shared, **changes)
        runs = {"central": [study.central], "alone": study.alone.values()}
        if data and len(shared) < len(baselines):
            runs["central"] = [_central(e, data, study)]
        means = [np.mean([_score(e, run) for run in runs[name]]) for name in baselines]
        columns.append([_score(e, study.federated), *means])
    return np.array(columns).T


def _central(e: _Experiment, data: _Data, study: Study) -> Any:
    """The study's central baseline, at a rate of its own."""
    from thinwire.federated import central
    from thinwire.federated.images import ImageWorkload
    from thinwire.vision.task import VisionTask

    task = VisionTask(study.task.settings, study.settings.seed)
    settings = replace(study.settings, lr=e.central_rate)
    return central(ImageWorkload(task, data.train, data.test), study.parts, settings, eval_every=0)


def _evenness(e: _Experiment, train: ImageSet) -> tuple[np.ndarray, np.ndarray]:
    """For each seed's non-IID split, in percent: its skew, and its largest client's share."""
    from thinwire.vision.splits import skews, split_clients

    rule, clients = ("client", None) if e.skewed == _CAMERA else (e.skewed, e.clients)
    splits = [split_clients(train, rule, clients, seed=s, task=e.task).values() for s in _SEEDS]
    return (
        100 * np.array([skews(train, e.task, parts)[0] for parts in splits]),
        100 * np.array([max(map(len, parts)) / len(train) for parts in splits]),
    )


def _line(section: str, name: str, values: np.ndarray, at_least: float | None = None) -> Line:
    return Line(
        section=section,
        name=f"{name} ({values.min():.1f} to {values.max():.1f})",
        ours=float(values.mean()),
        unit="%",
        kind="beside" if at_least is None else "claim",
        at_least=at_least,
    )


def _lines(e: _Experiment, data: _Data | None) -> Iterator[Line]:
    tried = _tuned(e, data) if data else {}
    rate = {"lr": max(tried, key=tried.__getitem__)} if tried else {}
    iid, central, alone = _train(e, data, "iid", "central", "alone", **rate)
    (skewed,) = _train(e, data, e.skewed, **rate)
    section = f"{e.folder}: {e.metric}, {e.clients} clients, {e.rounds} rounds"
    yield _line(section, "central", central, e.central_target)
    yield _line(section, "IID", iid)
    yield _line(section, "non-IID", skewed)
    yield _line(section, "IID client alone", alone)
    yield _line(section, "IID / central", 100 * iid / central.clip(1e-9), 90)
    yield _line(section, "IID - alone", iid - alone, 0.1)
    if data is None:
        yield _line(section, "IID - non-IID", iid - skewed, 1)
    else:
        skew, largest = _evenness(e, data.train)
        drawn = e.skewed != _CAMERA  # cameras differ in their pictures, not in their one class
        # A drawn split that is nearly IID, or has one large client, can't show a cost.
        telling = not drawn or (skew.mean() >= _LEAST_SKEW and largest.mean() <= _LARGEST_SHARE)
        yield _line(section, "IID - non-IID", iid - skewed, 1 if telling else None)
        if drawn:
            yield _line(section, f"skew of {e.skewed}", skew)
        yield _line(section, f"largest client of {e.skewed}", largest)
    for lr, score in tried.items():
        name = f"{lr:g}{', chosen' * (lr == rate['lr'])}"
        where = f"{e.folder}: central training on validation images, by learning rate"
        yield Line(section=where, name=name, ours=score, unit="%", kind="beside")
    if e.task != "classification":
        return
    section, gaps = f"{e.folder}: accuracy gained by a trick", []
    for trick, (changes, sign) in _TRICKS.items():
        gains = sign * (_train(e, data, e.skewed, "central", **rate | changes) - [skewed, central])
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
