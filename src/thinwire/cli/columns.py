"""The options that say how labelled images are read, for every verb that reads them."""

from __future__ import annotations

from typing import Annotated, Any

import typer

_PANEL = "Reading the images (by default found from names and contents)"


def _column(text: str) -> Any:
    return typer.Option(metavar="COLUMN", help=text, rich_help_panel=_PANEL)


LabelColumn = Annotated[
    str | None,
    _column(
        "The column with the classes, or the columns of several findings with commas. `folder` "
        "takes the classes from the folders' names."
    ),
]
ImageColumn = Annotated[str | None, _column("The column with the images' names.")]
GroupColumn = Annotated[
    str | None,
    _column(
        "The column, such as a patient's id, whose images must stay together in a split. "
        "`folder` takes each image's folder, and `path:REGEX` takes what the expression's "
        "parentheses match in its path."
    ),
]
MaskNames = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="The folder or the word that the masks' paths have, or `none`. Several names with "
        "commas are a class each.",
        rich_help_panel=_PANEL,
    ),
]
PatientsPerSite = Annotated[
    bool,
    typer.Option(
        "--patients-per-site",
        help="Each site numbers its patients by itself, so equal ids are different people.",
        rich_help_panel=_PANEL,
    ),
]
AcceptLoss = Annotated[
    bool,
    typer.Option(
        "--accept-loss",
        help="Train although more than a fifth of the labelled images could not be read.",
        rich_help_panel=_PANEL,
    ),
]


def chosen(label: str | None, image: str | None, group: str | None, **more: Any) -> dict[str, Any]:
    """The options that were given, as arguments of `read_images`."""
    options = {"label": label, "image": image, "group": group, **more}
    return {key: value for key, value in options.items() if value not in (None, False)}
