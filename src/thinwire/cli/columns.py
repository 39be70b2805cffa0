"""The options that choose a table's columns, for every verb that reads labelled images."""

from __future__ import annotations

from typing import Annotated, Any

import typer


def _column(text: str) -> Any:
    return typer.Option(
        metavar="COLUMN", help=text, rich_help_panel="Columns (by default found by their names)"
    )


LabelColumn = Annotated[
    str | None,
    _column("The column with the classes. `folder` takes the classes from the folders' names."),
]
ImageColumn = Annotated[str | None, _column("The column with the images' names.")]
GroupColumn = Annotated[
    str | None,
    _column("The column, such as a patient's id, whose images must stay together in a split."),
]


def chosen(label: str | None, image: str | None, group: str | None) -> dict[str, Any]:
    """The options that were given, as arguments of `read_images`."""
    options = {"label": label, "image": image, "group": group}
    return {role: name for role, name in options.items() if name is not None}
