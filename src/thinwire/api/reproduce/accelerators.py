"""The accelerator benchmark: its workloads beside `thinwire bench`'s, its results beside others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import torch

from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.energy.slack import measured_curves
from thinwire.errors import InputError
from thinwire.methods import Paper
from thinwire.planner.bench import networks, read_card
from thinwire.planner.bench.card import list_name
from thinwire.planner.bench.operations import operations
from thinwire.planner.bench.work import counted_flops

_GFLOP = {
    "matmul 2048": 17.2,
    "matmul 4096": 137.0,
    "matmul 8192": 1100.0,
    "conv I": 57.2,
    "conv II": 228.0,
    "conv III": 440.0,
}
"""Table 5."""

_PARAMETERS = {
    "VGG-16": (138, networks.vgg, ""),
    "ResNet-50": (26, networks.resnet, ""),
    "Transformer": (65, networks.transformer, ""),
    "LSTM": (51, networks.lstm, "ours has an embedding of 15 million beside the output layer; "
             "one matrix for both would give 51, with the same operations"),
    "Deep Speech 2": (87, networks.deepspeech2, ""),
    "Inception v3": (27, networks.inception, "ours has no auxiliary classifier (3.3 million)"),
}  # fmt: skip
"""Table 6: millions; our network, and how it differs."""

_RESNET_128 = {"P100": (207.61, 0.85), "V100": (334.58, 0.62)}
"""Table 10: images per second and joules per image of ResNet-50 in fp32 at batch 128."""

_V100_64 = {
    ("ResNet", "fp32"): (311.25, 0.62),
    ("ResNet", "fp16"): (589.39, 0.29),
    ("VGG-16", "fp32"): (213.32, 0.89),
    ("VGG-16", "fp16"): (385.43, 0.48),
}
"""Table 10: the same on a V100 at batch 64, which `thinwire bench` uses."""

_IMAGENET = 1_281_167


@dataclass(frozen=True)
class AcceleratorsPaper:
    """Sizes of the published workloads, and published speed and energy beside other measurements.

    Args:
        data: a folder with results of `thinwire bench --json`, measured on accelerators.

    Example:
        >>> AcceleratorsPaper().name
        'accelerators'
    """

    data: Path | None = None

    name: ClassVar[str] = "accelerators"
    title: ClassVar[str] = "AI accelerators: workloads, images per second and per joule"
    paper: ClassVar[Paper] = Paper(
        authors="Wang, Wang, Shi, He, Tang, Zhao and Chu",
        title="Benchmarking the Performance and Energy Efficiency of AI Accelerators for AI "
        "Training",
        venue="CCGRID",
        year=2020,
        url="https://arxiv.org/abs/1909.06842",
    )

    def run(self) -> Result:
        """See `Reproduction`."""
        yours = [] if self.data is None else [*_cards(self.data)]
        notes = (
            "Nothing is timed here. The column 'ours' of ResNet-50 is ImageNet epochs that the "
            "authors of Zeus measured on other machines; the tolerance of 10 % was set with both "
            "in view. The published TPU, AMD and CPU results have no second measurement.",
            "--data FOLDER puts the results of `thinwire bench --json` in that folder beside the "
            "published V100. Their joules include the processor's where that has a sensor.",
        )
        counts = resting_on("formula", (*_operations(), *_networks()))
        untested = ("the speed and energy of any accelerator", "TPUs, which `bench` can't use")
        lines = (*counts, *resting_on("data", _measured_again()), *yours)
        return result_of(self, lines, notes, untested)


def _operations() -> Iterator[Line]:
    for work in operations(large=True):
        if work.name in _GFLOP:
            yield Line(
                section="Operations of `thinwire bench`, counted by torch (Table 5)",
                name=work.name,
                published=_GFLOP[work.name],
                ours=counted_flops(work) / 1e9,
                unit="GFLOP",
                tolerance=0.01,
                series="operations",
            )


def _networks() -> Iterator[Line]:
    for name, (published, build, difference) in _PARAMETERS.items():
        with torch.device("meta"):
            count = sum(each.numel() for each in build(True).parameters())
        yield Line(
            section="Parameters of the networks of `thinwire bench` (Table 6)",
            name=name,
            published=published,
            ours=count / 1e6,
            unit="million",
            kind="beside" if difference else "predicted",
            tolerance=None if difference else 0.05,
            series="networks",
            note=difference,
        )


def _measured_again() -> Iterator[Line]:
    for name, curve in measured_curves().items():
        gpu, _, batch = name.partition(", resnet50 imagenet ")
        if gpu not in _RESNET_128:
            continue
        found = {"images/s": _IMAGENET / curve.top.time, "J/image": curve.top.energy / _IMAGENET}
        for (unit, ours), published in zip(found.items(), _RESNET_128[gpu], strict=True):
            yield Line(
                section="ResNet-50 at batch 128 (Table 10) beside Zeus's measurements",
                name=f"{gpu}, {batch}: {unit}",
                published=published,
                ours=ours,
                unit=unit,
                kind="claim",
                tolerance=0.1,
                series=gpu,
            )


def _cards(folder: Path) -> Iterator[Line]:
    files = sorted(folder.glob("*.json"))
    if not files:
        raise InputError(f"--data {folder}: no result; write one with `thinwire bench --json FILE`")
    for file in files:
        card = read_card(file)
        rows = [r for r in card.rows if r.times and (r.name, r.mode.precision) in _V100_64]
        if card.list_ != list_name(large=True) or not rows:
            raise InputError(
                f"{file}: no ResNet or VGG-16 of the published size in fp32 or fp16: run "
                "`thinwire bench --only model` on an accelerator"
            )
        for row in rows:
            found = {"images/s": row.samples / row.time, "J/image": row.joules}
            theirs = _V100_64[row.name, row.mode.precision]
            for (unit, ours), published in zip(found.items(), theirs, strict=True):
                if ours is not None:
                    yield Line(
                        section=f"The published V100 beside {card.device} ({file.name})",
                        name=f"{row.label}: {unit}",
                        published=published,
                        ours=ours,
                        unit=unit,
                        kind="beside",
                        series=card.device,
                    )
