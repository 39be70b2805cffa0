"""The work behind `thinwire skin`, and its table.

`skin` is imported late, after the check that names a missing optional package.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from http.server import HTTPServer
from pathlib import Path
from typing import Any

from thinwire._base.devices import use_device
from thinwire._base.progress import Progress, silent
from thinwire.errors import InputError
from thinwire.report.table import Table
from thinwire.report.words import score_words
from thinwire.skin.settings import Member, check_packages


def train(
    data: Path,
    out: Path,
    members: Sequence[Member],
    device: str = "auto",
    progress: Progress = silent,
    columns: Mapping[str, Any] | None = None,
    **options: Any,
) -> dict[str, Any]:
    """Read the images at `data` and train on them, with the options of `skin.training.train`.

    `columns` are arguments of `read_images`, such as label, image and group.
    """
    device = _prepare(device)
    from thinwire.skin import training
    from thinwire.vision import read_images

    clinic = None if options.get("clinic") == "none" else options.get("clinic")
    reading = {"client": clinic, "rules": training.rules_of_run(out), **(columns or {})}
    images = read_images(data, progress=partial(progress, "Checking images"), **reading)
    return training.train(images, out, members, device=device, progress=progress, **options)


def predict(
    folder: Path,
    images: Sequence[Path],
    device: str = "auto",
    progress: Progress = silent,
    answer: str = "balanced",
) -> Iterator[dict[str, Any]]:
    """The answer of the model in `folder` for each image. `images` are files or folders."""
    device = _prepare(device)
    from thinwire.skin.model import load_model
    from thinwire.vision import image_files

    if not (files := image_files(images)):
        raise InputError(f"no images in {', '.join(map(str, images))}")
    for done, result in enumerate(load_model(folder, device, answer).predict(files), start=1):
        yield result
        if len(files) > 100:
            progress("Classifying", done, len(files))


def open_page(
    folder: Path, port: int = 0, device: str = "auto", answer: str = "balanced"
) -> HTTPServer:
    """The server of the page for the model in `folder`. It listens, but doesn't serve yet."""
    device = _prepare(device)
    from thinwire.skin.model import load_model
    from thinwire.skin.page import page_server

    return page_server(load_model(folder, device, answer), port)


def _prepare(device: str) -> str:
    """Check the optional packages, and choose this process's device."""
    check_packages()
    return str(use_device(device))


def closing_lines(results: dict[str, Any]) -> list[str]:
    """Who is in a model that `train` has federated, and how they were protected."""
    if "sites" not in results:
        return []
    protected = results["privacy"]["secure"] + bool(results["privacy"]["epsilon"])
    return [f"In all rounds: {', '.join(results['sites'])}.", *results["protection"][:protected]]


def results_table(results: dict[str, Any]) -> Table:
    """A row for each model that `train` has scored."""
    rows = {name: row for name, row in results["models"].items() if name not in ("whole", "crop")}
    if "clinics" in results:
        rows["ensemble, federated"] = rows.pop("ensemble")
        rows["ensemble, central"] = {"test": results["central"]}
        rows |= {f"{k} alone": {"test": v["alone"] or {}} for k, v in results["clinics"].items()}
    table = Table("model", "validation AUC", "test AUC", "test balanced accuracy")
    for name, row in rows.items():
        areas = [score_words(row.get(split, {}).get("auc")) for split in ("validation", "test")]
        table.add_row(name, *areas, score_words(row["test"].get("balanced_accuracy"), ".1%"))
    return table
