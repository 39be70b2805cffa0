"""The researcher's verbs: check, cite, reproduce and topology."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.text import Text

from thinwire._base.printing import page, progress
from thinwire.errors import InputError

_MAX_PRINTED = 16


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    for verb in (check, cite, reproduce, topology):
        app.command()(verb)


def check(
    name: Annotated[
        str,
        typer.Argument(
            help="Name a method, or give module:Class for a method or codec of your own. Settings "
            "may follow after a colon."
        ),
    ],
    real: Annotated[
        bool, typer.Option(help="Also run it on three processes of this machine.")
    ] = True,
) -> int:
    """Test a training method or a codec against the rules that all must follow.

    thinwire check my_module:MyMethod

    thinwire check gtopk:density=0.1 --no-real

    thinwire check my_module:MyCodec:bits=4
    """
    from thinwire.api import research

    label, findings = research.check(name, real)
    failed = 0
    for finding in findings:
        print(f"{'ok  ' if finding.kept else 'FAIL'}  {finding.promise}", flush=True)
        if not finding.kept:
            failed += 1
            print(f"      {finding.detail}")
    if failed:
        print(f"\n{label}: {failed} promise{'s' if failed > 1 else ''} not kept")
    return 1 if failed else 0


def cite(
    name: Annotated[str, typer.Argument(help="Name a method, or give its module:Class.")],
) -> int:
    """Print where a method was published.

    thinwire cite gtopk
    """
    from thinwire.api.reproduce.table import REPRODUCTIONS
    from thinwire.methods import METHODS, load_method
    from thinwire.methods.table import plain_name

    # MG-WFBP is a setting of another paper's method, and SAZD is no method at all.
    system = None if plain_name(name) in METHODS else REPRODUCTIONS.get(plain_name(name))
    paper = system().paper if system else load_method(name).paper
    print(f"{name}: no publication is stated" if paper is None else paper.cite())
    return 0


def reproduce(
    name: Annotated[
        str,
        typer.Argument(metavar="[NAME]", help="Give a name that --list prints, or module:Class."),
    ] = "",
    list_: Annotated[bool, typer.Option("--list", help="Print what can be reproduced.")] = False,
    examples: Annotated[
        bool,
        typer.Option(
            "--examples",
            help="Write the scripts and data that the lines of docs/papers.md name into the "
            "current folder. No file is replaced.",
        ),
    ] = False,
    json_: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Also write the result there.")
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER", help="Read a data set from this folder. Some reproductions need one."
        ),
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Draw the result as .svg, or as .html with the tables."),
    ] = None,
) -> int:
    """Put a publication's figures beside ours, and say whether its claims hold.

        thinwire reproduce --list

        thinwire reproduce gtopk --plot gtopk.html

    The exit code is 0 if every judged claim holds, 3 if one does not, and 2 for bad input.
    """
    if list_ and (name or json_ is not None or plot is not None):
        raise InputError(
            "--list takes no other argument: it prints the names of what can be reproduced"
        )
    if examples and (list_ or name or json_ or plot or data):
        raise InputError("--examples takes no other argument: it writes the files of all papers")
    from thinwire.api import reproduce as reproducing
    from thinwire.api import research

    console = page()
    if examples:
        for sentence in research.write_examples(Path()):
            console.print(Text(sentence))
        return 0
    if list_:
        rows = [(key, made().title) for key, made in reproducing.REPRODUCTIONS.items()]
        console.print(reproducing.list_table(rows))
        return 0
    if not name:
        names = ", ".join(reproducing.REPRODUCTIONS)
        raise InputError(f"name a result to reproduce. Give one of: {names}")
    result = research.reproduce(name, data, json_, plot, progress())
    console.print(reproducing.report(result))
    return result.exit_code


def topology(
    cluster: Annotated[
        str,
        typer.Argument(
            metavar="CLUSTER", help="Give a preset, a TOML file or a number of workers."
        ),
    ],
    matrix: Annotated[
        str | None, typer.Option(metavar="NAME", help="Show only this topology, with its weights.")
    ] = None,
    json_: Annotated[
        Path | None,
        typer.Option("--json", metavar="FILE", help="Also write the figures and matrices there."),
    ] = None,
) -> int:
    """Compare the graphs that gossip methods can use: peers, spectral gap, slowest link.

    thinwire topology cities14

    thinwire topology 8 --matrix torus
    """
    from thinwire.api import research

    size, described = research.workers_of(cluster)
    if matrix and size > _MAX_PRINTED and json_ is None:
        raise InputError(f"--matrix prints up to {_MAX_PRINTED} workers: add --json FILE for more")
    rows = research.topologies(size, described, matrix, json_)
    console = page()
    console.print(research.topologies_table(rows))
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
