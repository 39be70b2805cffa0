"""`thinwire fed data`: what a folder of labelled images holds, and what is wrong with it."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import RenderableType
from rich.text import Text

from thinwire._base.files import check_file
from thinwire._base.printing import page, progress
from thinwire.errors import InputError

if TYPE_CHECKING:
    from thinwire.vision import ImageSet

_MAX_ROWS = 25
_UNITS = {"classification": "images", "detection": "boxes", "segmentation": "masks"}


def add_to(group: typer.Typer) -> None:
    """Add the verb to the command line."""
    group.command()(data)


def data(
    path: Annotated[Path, typer.Argument(help="A folder, or a CSV, COCO or YAML label file.")],
    task: Annotated[
        str | None,
        typer.Option(help="classification, detection or segmentation; default: by the labels."),
    ] = None,
    split: Annotated[
        str | None,
        typer.Option(metavar="RULE", help="iid, dirichlet:0.5, classes:2, column:NAME or folder."),
    ] = None,
    clients: Annotated[int | None, typer.Option(min=1, help="Clients to split among.")] = None,
    seed: Annotated[int, typer.Option(min=0, help="Of the split.")] = 0,
    picture: Annotated[
        Path | None, typer.Option(metavar="FILE.png", help="Draw samples and the split there.")
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print JSON, with every flaw.")] = False,
) -> None:
    """Check labelled images: layout, counts, flaws, and the split over clients.

    Reads class folders, images beside masks, CSV, COCO, VOC and YOLO. Limit: 250 megapixels.

    thinwire fed data photos --split dirichlet:0.5 --clients 8 --picture photos.png
    """
    from thinwire.vision import split_clients, train_test

    check_file("--picture", picture, ".png", ".jpg")
    images = read_with_progress(path)
    task = task or images.tasks[0]
    labelled = images.for_task(task)
    train, _ = train_test(labelled, seed=seed, task=task)
    parts = {}
    if split or clients or len({record.client for record in train} - {None}) > 1:
        found = split_clients(train, split or "auto", clients, seed=seed, task=task)
        parts = {name: _counted(train.subset(part), task) for name, part in found.items()}
    splits = {name or "unsplit": labelled.split(name) for name in ("train", "val", "test", None)}
    summary = {
        "layout": images.layout,
        "task": task,
        "tasks": images.tasks,
        "images": len(images),
        "classes": len(images.classes_of(task)),
        "class_names": images.classes_of(task),
        "boxes": sum(len(record.boxes or ()) for record in images),
        "masks": sum(record.mask is not None for record in images),
        "backgrounds": sum(record.boxes == () for record in images),
        "groups": len({record.group for record in images} - {None}),
        "splits": {name: _counted(part, task) for name, part in splits.items() if part},
        "clients": parts,
        "skipped": sum(flaw.skipped for flaw in images.flaws),
        "flaws": [flaw._asdict() for flaw in images.flaws],
        "notes": images.notes,
    }
    if json_:
        print(json.dumps(summary))
    else:
        _print(images, summary)
    if picture:
        _draw(labelled, summary, picture)
        progress().print(f"Picture: {picture}")
    elif not json_:
        progress().print("\nAdd --picture FILE.png to see samples with their labels.")


def read_with_progress(path: Path) -> ImageSet:
    """`read_images` with a progress bar on a terminal."""
    from rich.progress import Progress

    from thinwire.vision import read_images

    console = progress()
    with Progress(console=console, transient=True, disable=not console.is_terminal) as bar:
        job = bar.add_task("Checking images", total=None)
        return read_images(path, progress=lambda done, n: bar.update(job, completed=done, total=n))


def _counted(images: ImageSet, task: str) -> dict[str, Any]:
    from thinwire.vision.splits import classes_shown

    names = images.classes_of(task)
    counts = Counter(names[index] for shown in classes_shown(images, task) for index in shown)
    return {"images": len(images), "by_class": counts}


def _print(images: ImageSet, summary: dict[str, Any]) -> None:
    console, splits = page(), summary["splits"]
    counted = ("images", "classes", "boxes", "masks", "backgrounds", "groups", "skipped")
    console.print(Text(f"Layout: {images.layout}, for {' or '.join(images.tasks)}", "bold"))
    console.print(", ".join(f"{key}: {summary[key]:,}" for key in counted if summary[key]))
    names = [n for n in summary["class_names"] if any(s["by_class"][n] for s in splits.values())]
    rows = [[name, *(part["by_class"][name] for part in splits.values())] for name in names]
    console.print("", _table([f"{_UNITS[summary['task']]} by class", *splits], rows))
    rows = []
    for name, part in summary["clients"].items():
        counts = part["by_class"]
        most = ", ".join(f"{label} {n / counts.total():.0%}" for label, n in counts.most_common(3))
        rows.append([name, part["images"], most])
    if rows:
        console.print("", _table(["client", "training images", "largest classes"], rows))
    if lines := images.warnings(_MAX_ROWS):
        console.print(Text("\n".join(["", *lines])), soft_wrap=True)


def _table(header: list[str], rows: list[list[Any]]) -> RenderableType:
    from thinwire.report.table import Table

    table = Table()
    for i, name in enumerate(header):
        table.add_column(name, justify="right" if rows and isinstance(rows[0][i], int) else "left")
    for row in rows[:_MAX_ROWS]:
        table.add_row(*(f"{cell:,}" if isinstance(cell, int) else cell for cell in row))
    if len(rows) > _MAX_ROWS:
        table.caption = f"{len(rows) - _MAX_ROWS:,} more in --json"
    return table


def _draw(images: ImageSet, summary: dict[str, Any], path: Path) -> None:
    import numpy as np

    from thinwire.vision.draw import sample_sheet, split_chart, stacked

    parts, names = summary["clients"] or summary["splits"], summary["class_names"]
    names = names[1:] if summary["task"] == "segmentation" else names
    counts = np.array([[part["by_class"][name] for name in names] for part in parts.values()])
    title = f"{_UNITS[summary['task']].capitalize()} by class"
    try:
        stacked(sample_sheet(images), split_chart(counts, list(parts), names, title)).save(path)
    except OSError as error:
        raise InputError(f"--picture {path}: cannot be written: {error.strerror}") from None
