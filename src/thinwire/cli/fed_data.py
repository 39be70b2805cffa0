"""`thinwire fed data`: what a folder of labelled images holds, and what is wrong with it."""

from __future__ import annotations

import json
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
    from thinwire.vision.summary import draw_summary, summarize

    check_file("--picture", picture, ".png", ".jpg")
    images = read_with_progress(path)
    task = task or images.tasks[0]
    summary = summarize(images, task, split, clients, seed)
    if json_:
        print(json.dumps(summary))
    else:
        _print(images, summary)
    if picture:
        try:
            draw_summary(images.for_task(task), summary, picture)
        except OSError as error:
            raise InputError(f"--picture {picture}: cannot be written: {error.strerror}") from None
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


def _print(images: ImageSet, summary: dict[str, Any]) -> None:
    from thinwire.vision.summary import UNITS

    console, splits = page(), summary["splits"]
    counted = ("images", "classes", "boxes", "masks", "backgrounds", "groups", "skipped")
    console.print(Text(f"Layout: {images.layout}, for {' or '.join(images.tasks)}", "bold"))
    console.print(", ".join(f"{key}: {summary[key]:,}" for key in counted if summary[key]))
    names = [n for n in summary["class_names"] if any(s["by_class"][n] for s in splits.values())]
    rows = [[name, *(part["by_class"][name] for part in splits.values())] for name in names]
    console.print("", _table([f"{UNITS[summary['task']]} by class", *splits], rows))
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
