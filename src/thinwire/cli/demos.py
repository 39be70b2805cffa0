"""The verbs `demo`, `demo run` and `demo share`."""

# No postponed annotations: typer would compile and evaluate them four times at each start.
from pathlib import Path
from typing import Annotated

import typer

from thinwire._base.printing import say
from thinwire.errors import InputError

_Folder = Annotated[
    Path | None,
    typer.Option(help="The folder for the script and the report. Default: a new one in runs."),
]


def add_to(app: typer.Typer) -> None:
    """Add the demos to the command line."""
    group = typer.Typer(invoke_without_command=True, rich_markup_mode="markdown")
    group.callback()(demo)
    group.command("run", help="The same as `thinwire demo`.")(demo)
    group.command("share")(demo_share)
    app.add_typer(group, name="demo")


def demo(
    context: typer.Context,
    seconds: Annotated[
        float,
        typer.Option(
            min=0.1,
            max=3600,
            help="About how long one host trains. The other rows take the same steps. In a "
            "short training, the first steps hide the speed-up.",
        ),
    ] = 40.0,
    out: _Folder = None,
    method: Annotated[
        list[str] | None,
        typer.Option(
            help="Add a row for this method, as `thinwire run --method` takes it. With ddp, DDP "
            "trains to the end. May be repeated, and each row adds its time."
        ),
    ] = None,
    uneven: Annotated[
        bool, typer.Option("--uneven", help="Slow the second host to two thirds of its speed.")
    ] = False,
) -> None:
    """See what `run` does on a slow link, on this PC in under three minutes.

        thinwire demo

        thinwire demo --uneven --method ashl

    One DDP script trains on one host, and then on two hosts under DDP and under
    `thinwire run`. Each host is one core of this PC, and the link between them has a limited rate.
    The demo prints each time and held-out loss, and writes a report with their curves. It needs no
    root, no GPU and no download.

    `thinwire demo share` shows `share`, which is for a script for one GPU.
    """
    if verb := context.invoked_subcommand:
        sources = map(context.get_parameter_source, context.params)
        if any(source is not None and source.name == "COMMANDLINE" for source in sources):
            raise InputError(
                f"put the options after {verb}, as in thinwire demo {verb} --seconds 20"
            )
        return
    from thinwire.api._demo_run.command import run_demo

    result = run_demo(seconds, out, method or [], say, is_uneven=uneven)
    print(f"\n{result.summary}")
    if result.failed:
        raise typer.Exit(1)


def demo_share(
    seconds: Annotated[
        float,
        typer.Option(
            min=0.1,
            max=3600,
            help="How long python trains. share then takes the same steps. In a short run, the "
            "start of torch hides the speed-up.",
        ),
    ] = 90.0,
    out: _Folder = None,
) -> None:
    """See what `share` does, on this PC in under three minutes and without a download.

        thinwire demo share

    A small script trains under `python`, and then under `thinwire share --devices`. The demo prints
    both times and both losses, and writes a report with both curves. With two GPUs, it uses them.
    Otherwise each half of the cores stands for a PC.
    """
    from thinwire.api.demo import run_demo

    print(f"\n{run_demo(seconds, out, say).summary}")
