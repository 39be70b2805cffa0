"""The verb `score`, which `thinwire fed` and `thinwire skin` share."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from thinwire._base import printing
from thinwire._base.progress import shown
from thinwire.cli.columns import (
    AcceptLoss,
    GroupColumn,
    ImageColumn,
    LabelColumn,
    MaskNames,
    PatientsPerSite,
    chosen,
)

Answer = Annotated[
    str | None,
    typer.Option(
        metavar="balanced|probable",
        help="Choose how a classifier answers. balanced favours rare classes, and probable names "
        "the most probable class. The default is the rule that its training reports first.",
    ),
]


def score(
    folder: Annotated[Path, typer.Argument(help="Give the --out folder of a training.")],
    data: Annotated[
        Path, typer.Argument(help="Give labelled images that the model has not been trained on.")
    ],
    by: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN",
            help="Also give the scores for each value of this column, such as a skin tone or "
            "site. Repeat this for several columns.",
        ),
    ] = None,
    only: Annotated[
        str | None,
        typer.Option(metavar="train|val|test", help="Score only this split of the images."),
    ] = None,
    answer: Answer = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Write scores.html and scores.json here. The default is a new folder in runs.",
        ),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print JSON instead of tables.")] = False,
    device: Annotated[str, typer.Option(help="Compute on cpu, cuda or mps.")] = "auto",
    label: LabelColumn = None,
    image: ImageColumn = None,
    group: GroupColumn = None,
    masks: MaskNames = None,
    patients_per_site: PatientsPerSite = False,
    accept_loss: AcceptLoss = False,
) -> None:
    """Score a saved model on your own labelled images, with 95 % intervals and a report.

    Nothing is trained, and nothing leaves this machine.

    Example: `thinwire skin score model our-photos --by skin_tone`
    """
    from thinwire.api import _scoring, fed

    reading = {"masks": masks, "patients_per_site": patients_per_site, "accept_loss": accept_loss}
    with shown() as progress:
        results = _scoring.score(
            folder,
            data,
            by=by or (),
            only=only,
            answer=answer,
            out=out,
            device=device,
            columns=chosen(label, image, group, **reading),
            progress=progress,
            warn=printing.progress().print,
        )
    if json_:
        print(json.dumps(results, indent=2))
        return
    for title, text, table in fed.score_tables(results):
        print(printing.printable(f"\n{title}. {text}".rstrip()))
        printing.page().print(table)
    lines = ["", results["verdict"], *results["notes"], f"Report: {results['report']}"]
    print(printing.printable("\n".join(lines)))
