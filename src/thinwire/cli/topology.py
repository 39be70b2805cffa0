"""The verb topology: what each gossip graph costs, and how fast it mixes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import RenderableType
from rich.text import Text

from thinwire._base.files import check_file, write_file
from thinwire._base.printing import page
from thinwire.cli.research import PANEL
from thinwire.errors import InputError
from thinwire.units import format_rate

_MAX_WORKERS = 512
_MAX_PRINTED = 16


def add_to(app: typer.Typer) -> None:
    """Add the verb to the command line."""
    app.command(rich_help_panel=PANEL)(topology)


def topology(
    cluster: Annotated[
        str, typer.Argument(metavar="CLUSTER", help="A preset, a TOML file or a number of workers.")
    ],
    matrix: Annotated[
        str | None, typer.Option(metavar="NAME", help="Only this topology, with its weights.")
    ] = None,
    json_: Annotated[
        Path | None,
        typer.Option("--json", metavar="FILE", help="Write figures and matrices there too."),
    ] = None,
) -> int:
    """Compare the graphs that gossip methods can use: peers, spectral gap, slowest link.

    thinwire topology cities14

    thinwire topology 8 --matrix torus
    """
    from thinwire.cluster import load_cluster
    from thinwire.gossip.graphs import TOPOLOGIES, describe_topology

    check_file("--json", json_)
    described = None if cluster.isdecimal() else load_cluster(cluster)
    size = int(cluster) if described is None else described.size
    if not 2 <= size <= _MAX_WORKERS:
        raise InputError(f"workers = {size}: topologies are compared for 2 to {_MAX_WORKERS}")
    if matrix and size > _MAX_PRINTED and json_ is None:
        raise InputError(f"--matrix prints up to {_MAX_PRINTED} workers: add --json FILE for more")
    rows = [
        describe_topology(name, size, described) for name in ([matrix] if matrix else TOPOLOGIES)
    ]
    if json_ is not None:
        found = {"schema": 1, "workers": size, "topologies": rows}
        write_file("--json", json_, json.dumps(found) + "\n")
    console = page()
    console.print(_table(rows))
    if matrix and size <= _MAX_PRINTED:
        for step, weights in enumerate(rows[0]["matrices"]):
            console.print(Text(f"\nstep {step}: row i has the weights that worker i gives"))
            for line in weights:
                console.print(Text(" ".join(f"{x:.2f}" if x else "   ." for x in line)))
    legend = (
        f"\n{size} workers. Peers: models that the busiest worker sends in a step. Spectral gap: "
        "the share of the distance to the mean that a step removes."
    )
    console.print(Text(legend, style="dim"))
    return 0


def _table(rows: list[dict[str, Any]]) -> RenderableType:
    from thinwire.report.table import Table

    links = ["slowest link"] if rows[0]["slowest_bytes_per_second"] else []
    table = Table("topology", "peers", "spectral gap", "steps to 1 %", *links)
    for row in rows:
        cells = [str(row["peers"]), f"{row['spectral_gap']:.3g}", str(row["steps_to_1_percent"])]
        if links:
            cells.append(format_rate(row["slowest_bytes_per_second"]))
        table.add_row(row["name"], *cells)
    return table
