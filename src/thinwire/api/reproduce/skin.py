"""He et al.'s claims on skin-disease diagnosis, tested on open images."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from thinwire.api.reproduce.base import result_of
from thinwire.api.reproduce.line import Line, Result, resting_on
from thinwire.errors import InputError
from thinwire.methods import Paper
from thinwire.skin.settings import ENSEMBLES, NOTICE, check_packages, members_of


@dataclass(frozen=True, kw_only=True)
class SkinPaper:
    """Trains as `thinwire skin train` does, with the same feature cache: minutes the first time."""

    name: ClassVar[str] = "skin"
    title: ClassVar[str] = "Skin diseases: an ensemble beats its members, detection helps some"
    paper: ClassVar[Paper] = Paper(
        authors="He, Wang, Shi, Tang, Wang, Zhao, Dai, Ni, Zhang, Liu, Wu, Yu and Chu",
        title="Computer-Aided Clinical Skin Disease Diagnosis Using CNN and Object Detection "
        "Models",
        venue="IEEE Big Data",
        year=2019,
        url="https://arxiv.org/abs/1911.08705",
    )

    data: Path | None = None
    backbones: tuple[str, ...] = ENSEMBLES["default"]

    def run(self) -> Result:
        """The claims that open images can test."""
        if self.data is None:
            raise InputError(
                "skin needs --data FOLDER, since no images ship with thinwire. ISIC 2017 is at "
                "https://challenge.isic-archive.com/data, HAM10000 at doi:10.7910/DVN/DBW86T"
            )
        check_packages()
        from thinwire._base.devices import choose_device
        from thinwire.skin.training import train
        from thinwire.vision import read_images

        images, members = read_images(self.data), members_of(None, self.backbones)
        with tempfile.TemporaryDirectory() as out:
            device = str(choose_device("auto"))
            results = train(images, Path(out), members, clinic="none", device=device)
        if not results["auc"]:
            raise InputError(f"{self.data}: the test set needs at least two classes")
        notes = [
            "The paper trains its CNNs whole; these backbones are frozen.",
            *(
                []
                if "crop" in results["models"]
                else ["No boxes or masks: detection isn't tested."]
            ),
            *results["notes"],
            NOTICE,
        ]
        untested = ("that 100 classes are much harder than 10",)
        return result_of(self, resting_on("trained", _lines(results)), notes, untested)


def _estimate(interval: list[float]) -> dict[str, Any]:
    return {"ours": interval[0], "note": f"95 % interval {interval[1]:+.3f} to {interval[2]:+.3f}"}


def _lines(results: dict[str, Any]) -> Iterator[Line]:
    line = partial(Line, section="An ensemble beats its members: mean test AUC", kind="beside")
    for name, scores in results["models"].items():
        if name not in ("whole", "crop"):
            yield line(name=name, ours=scores["test"]["auc"])
    gain = _estimate(results["ensemble_gain"])
    yield line(name="gain over the best member in validation", kind="claim", at_least=0.001, **gain)

    line = partial(Line, section="Detection helps some classes: gain in AUC", kind="beside")
    rows = zip(results["classes"], results["by_class"], strict=True)
    if gains := {name: row["auc_gain"] for name, row in rows if row.get("auc_gain")}:
        yield from (line(name=name, **_estimate(gain)) for name, gain in gains.items())
        helped = sum(low > 0 for _, low, _ in gains.values())
        yield line(name="classes whose interval is above 0", ours=helped, kind="claim", at_least=1)

    yield Line(
        section="Not comparable",
        name=f"accuracy on these {len(results['classes'])} classes",
        ours=100 * results["accuracy"],
        unit="%",
        kind="beside",
        note="The paper's 79.01 % (Skin-10) and 53.54 % (Skin-100) are not comparable: its images "
        "aren't public.",
    )
