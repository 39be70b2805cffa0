"""The everyday verbs: report and methods, and the options that the others share."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from thinwire._base.printing import NARROW, page, progress
from thinwire.errors import InputError

ClusterOption = Annotated[
    str, typer.Option("--cluster", "-c", help="Name the cluster with an option instead of CLUSTER.")
]
WorkersOption = Annotated[
    int,
    typer.Option(
        min=0, show_default=False, help="Run the script on the first N machines only.", metavar="N"
    ),
]
TargetOption = Annotated[
    str,
    typer.Option(
        help="Compare the methods by their time to reach this target. It is an accuracy (0.95 "
        "or '95% accuracy'), a loss ('loss 2.1'), or a share of a method's final accuracy "
        "('95% of alone'). A bare 95% means '95% of alone'."
    ),
]
SetOption = Annotated[
    list[str],
    typer.Option(
        "--set",
        "-s",
        metavar="KEY=VALUE",
        help="Change a setting, such as train.lr=0.1, gtopk.density=0.001, ssgd.train.lr=0.2 "
        "or wire.link_model=queue. method.density=0.01 changes all methods that have a "
        "density. The option may be repeated.",
    ),
]
ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config",
        help="Read settings from this TOML file, which has the keys of --set. --set overrides it.",
    ),
]
TaskOption = Annotated[
    str,
    typer.Option(
        help="The task to train: digits, shakespeare, characters, text, text-bytes, fashion-mnist, "
        "cifar10, cifar10-resnet20, or your own as module:Class."
    ),
]
DataOption = Annotated[
    str | None,
    typer.Option(help="The file or folder with the task's data. Default: THINWIRE_DATA."),
]


def given_settings(set_: list[str], config: Path | None) -> dict[str, Any]:
    """What `--set` and `--config` say, flat."""
    from thinwire.run.settings import parse_assignments, read_settings

    given = {} if config is None else read_settings(config)
    given.update(parse_assignments(set_))
    return given


def report(
    folder: Annotated[
        Path | None, typer.Argument(help="A run folder, or a file in it. Default: list the runs.")
    ] = None,
    target: TargetOption = "",
    phases: Annotated[
        bool | None,
        typer.Option(help="Also print where a step's time went. Default: only for real runs."),
    ] = None,
    others: Annotated[
        list[Path] | None,
        typer.Argument(metavar="[FOLDER]...", help="Further runs, to compare it with."),
    ] = None,
) -> int:
    """Print the table of an earlier run and write its HTML report, or compare several runs.

    Without a folder, it lists the runs here, also those that are still training.

    thinwire report runs/compare-20260101-120000 --target 0.9

    thinwire report runs/ddp runs/ashl
    """
    from thinwire.api._runs_here import is_run_folder, list_runs
    from thinwire.report import render
    from thinwire.report.target import target_meaning

    is_run = folder is not None and (bool(others) or is_run_folder(folder))
    if not is_run and (runs := list_runs(folder or Path())) is not None:
        if target or phases is not None:
            raise InputError(
                "--target and --phases need a run's folder; `thinwire report` lists them"
            )
        page().print(runs)
        page().print("\nFor a run's report, type: thinwire report FOLDER")
        return 0
    if folder is None:
        page().print("There are no runs here. `thinwire run` and `share` put theirs into ./runs.")
        return 0
    folder, *others = (x.parent if x.is_file() else x for x in [folder, *(others or ())])
    if not others and (folder / "share.json").is_file():
        from thinwire.api._shared_report import report_shared_run

        if target or phases is not None:
            raise InputError("--target and --phases have no effect on the report of a shared run")
        for line in report_shared_run(folder):
            page().print(Text(line), soft_wrap=True)
        return 0
    if target.strip().endswith("%"):
        progress().print(target_meaning(target))
    render(folder, target=target or None, phases=phases, console=page(NARROW), others=others)
    return 0


def methods(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...", help="The methods to explain. Give your own as module:Class."
        ),
    ] = None,
) -> int:
    """List the training methods with their traffic, staleness and papers.

    thinwire methods

    thinwire methods gtopk my_module:MyMethod
    """
    from thinwire.api.describe import methods_table
    from thinwire.methods import METHODS, load_method

    found = {name: load_method(name) for name in names or METHODS}
    console = page()
    console.print(methods_table(found))
    for name, cls in found.items() if names else ():
        console.print(Text(f"\n{name}\n", style="bold"))
        console.print(Text(inspect.getdoc(cls) or "It has no docstring."))
    console.print(
        "\nBytes; P workers, m parameters, k kept entries. Reference: thinwire cite NAME",
        style="dim",
    )
    return 0
