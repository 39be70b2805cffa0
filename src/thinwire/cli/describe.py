"""The verb `model`: a model as a table of layers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from thinwire._base.printing import NARROW, page


def add_to(app: typer.Typer) -> None:
    """Add the verb to the command line."""
    app.command()(model)


def model(
    name: Annotated[
        str,
        typer.Argument(
            help="The model: a known name (resnet50, bert-base, ...), a torchvision name, a "
            "Hugging Face owner/name or folder, or module:function. The function returns a "
            "torch module, or a module and its inputs."
        ),
    ],
    batch: Annotated[int, typer.Option(help="The batch size.")] = 32,
    sequence: Annotated[
        int, typer.Option(help="The sequence length. Default: as published, or 64.")
    ] = 0,
    image: Annotated[
        int, typer.Option(help="The height and width of the images. Default: as published, or 224.")
    ] = 0,
    depth: Annotated[
        int,
        typer.Option(
            min=0, help="Group the layers by this many parts of their names. 0 shows every layer."
        ),
    ] = 1,
    toml: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Also write every layer and tensor to this TOML file."),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> int:
    """List a model's layers with their parameters, operations and activation memory.

    No weights are downloaded. The model runs on torch's meta device, whose tensors hold no data.

    thinwire model resnet50 --batch 32

    thinwire model bert-base --sequence 128 --depth 2

    thinwire model my_module:make_model --json
    """
    from thinwire.api.describe import describe_model, layers_table

    table = describe_model(name, toml, batch=batch, sequence=sequence or None, image=image or None)
    if as_json:
        print(json.dumps(table.to_dict(), indent=2))
        return 0
    console = page(NARROW)
    console.print(
        f"{table.name}: {table.num_params:,} parameters in {len(table.tensors)} tensors, "
        f"{table.macs / 1e9:,.4g} GMAC forward per sample ({table.sample})",
        highlight=False,
        markup=False,
    )
    console.print(layers_table(table, depth))
    if table.num_params:
        console.print(
            f"Model intensity: {table.intensity:,.1f} multiply-accumulates of a sample's training "
            f"for each parameter, {table.intensity * table.batch:,.0f} with this batch. The lower "
            "it is, the more of a step the exchange of gradients takes.",
            highlight=False,
        )
    console.print(
        f"Operations (two per multiply-accumulate) and bytes kept for backward, of {table.batch} "
        f"samples; gradient: in which order complete. Source: {table.source}.",
        style="dim",
        highlight=False,
        markup=False,
    )
    for note in table.notes:
        console.print(f"note: {note}", style="yellow", highlight=False)
    return 0
