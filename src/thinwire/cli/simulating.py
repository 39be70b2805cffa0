"""The verb `simulate`: a user's script on a virtual cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import click
import typer
from typer.core import TyperCommand

from thinwire._base.printing import progress
from thinwire.cli._arguments import cluster_and_script, one_thread_a_rank, refuse_late_cluster
from thinwire.cli.everyday import ClusterOption, WorkersOption
from thinwire.errors import InputError
from thinwire.run._tasks import example


class SimulateCommand(TyperCommand):
    """What follows the script is the script's. Options that could be ours need a `--` first."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See click."""
        refuse_late_cluster("simulate", args)
        after = next((i + 1 for i, word in enumerate(args) if word.endswith(".py")), 0)
        if after and "--" not in args:
            ours = {name for param in self.params for name in param.opts if name.startswith("-")}
            for word in args[after:]:
                if word.partition("=")[0] in ours:
                    raise InputError(
                        f"{word} follows the script: put it before {args[after - 1]} if it is "
                        "thinwire's, or after -- if it is the script's"
                    )
            args = [*args[:after], "--", *args[after:]]
        return super().parse_args(ctx, args)


def simulate(
    what: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[CLUSTER] SCRIPT.py [ARGS]...",
            help=f"CLUSTER is a preset or a TOML file, by default {example.CLUSTER}. Your script "
            "and its arguments follow.",
        ),
    ] = None,
    cluster: ClusterOption = "",
    workers: WorkersOption = 0,
    link_model: Annotated[
        str,
        typer.Option(
            help="How messages use a link: with fair they share it, and with queue they take turns."
        ),
    ] = "fair",
    deadline: Annotated[
        float,
        typer.Option(min=1.0, help="How many real seconds one rank may keep the others waiting."),
    ] = 1800.0,
    seed: Annotated[int, typer.Option(min=0, help="The random seed of the cluster's jitter.")] = 0,
    out: Annotated[
        Path | None,
        typer.Option(help="The folder for the run's record. Default: runs/run-DATE-TIME."),
    ] = None,
) -> int:
    """Run your training script on a simulated cluster.

    The script uses tw.distribute(), DistributedDataParallel or a framework built on it. Each
    worker is a process that computes real gradients. The times come from the cluster's description.

        thinwire simulate train.py

        thinwire simulate office --workers 4 train.py --epochs 5
    """
    cluster, command = cluster_and_script(what, cluster)
    if not command:
        raise click.UsageError("Missing argument 'SCRIPT': as in thinwire simulate office train.py")
    if not cluster:
        cluster = example.CLUSTER
        progress().print(f"No cluster is named, so the preset {cluster} is simulated.")
    one_thread_a_rank()
    from thinwire.api import _jobs

    _jobs.simulate_script(
        command,
        cluster,
        workers=workers,
        link_model=link_model,
        seed=seed,
        deadline=deadline,
        out=out,
    )
    return 0
