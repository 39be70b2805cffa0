"""The verb `compare`: several methods on a task, or in a user's script."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click
import typer
from typer.core import TyperCommand

from thinwire._base import forks
from thinwire._base.folders import Stopped, refuse_used
from thinwire._base.printing import NARROW, page, progress
from thinwire._base.system.shell import quote
from thinwire.cli._arguments import (
    cluster_and_script,
    one_thread_a_rank,
    refuse_late_cluster,
    refuse_others,
)
from thinwire.cli.everyday import (
    ClusterOption,
    ConfigOption,
    DataOption,
    SetOption,
    TargetOption,
    TaskOption,
    WorkersOption,
    given_settings,
)
from thinwire.cluster import PRESETS
from thinwire.errors import InputError
from thinwire.run._tasks import example

if TYPE_CHECKING:
    from thinwire.run._tasks.compare import Outcome


_SCRIPT_OPTIONS = ("what", "cluster", "methods", "target", "parts", "workers", "out")
_NEXT = f"""
Next:
  thinwire compare {example.SLOW_CLUSTER}   # a slower network
  thinwire compare {example.UNEVEN_CLUSTER}    # the published methods
  thinwire compare train.py        # your script
  thinwire plan -h                 # your model and machines"""


class CompareCommand(TyperCommand):
    """Says where a script's own options go."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See click."""
        refuse_late_cluster("compare", args)
        script = next((word for word in args if word.endswith(".py")), None)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if script is None:
                raise
            raise InputError(
                f"{error.format_message()} The script's own options go last, after --: "
                f"thinwire compare {script} -- {error.option_name} ..."
            ) from None


def compare(
    context: typer.Context,
    what: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[CLUSTER] [SCRIPT.py [-- ARGS]]",
            help=f"CLUSTER is a TOML file or a preset ({', '.join(PRESETS)}). SCRIPT.py trains "
            "with tw.distribute(), DDP, Transformers' Trainer, Lightning, Accelerate or Fabric.",
        ),
    ] = None,
    cluster: ClusterOption = "",
    task: TaskOption = "",
    data: DataOption = None,
    methods: Annotated[
        str,
        typer.Option(
            help="The methods to compare, separated by commas. Settings follow colons, as in "
            "alone,ddp,gtopk:density=0.001,my_module:MyMethod."
        ),
    ] = "",
    seeds: Annotated[
        str,
        typer.Option(
            help="The number of seeds, such as 3, or a list of seeds, such as 7,8,9. "
            f"Default: 1 for {example.TASK} and {example.UNEVEN_TASK}, otherwise 3."
        ),
    ] = "",
    target: TargetOption = "",
    parts: Annotated[
        str,
        typer.Option(
            help="Each rank's share of a global batch: equal, proportions such as 3:1, or auto, "
            "which gives faster machines larger batches. auto leaves the baseline ddp as it is. "
            f"Default: auto for {example.UNEVEN_CLUSTER} without a script."
        ),
    ] = "",
    prompt: Annotated[
        str | None,
        typer.Option(
            help="With a text task, the best method trains on for the rest of a minute and then "
            "continues this text. An empty prompt skips that."
        ),
    ] = None,
    set_: SetOption = [],  # noqa: B006 - typer reads the default
    config: ConfigOption = None,
    workers: WorkersOption = 0,
    out: Annotated[
        Path | None,
        typer.Option(
            help="The folder for the record and the report. Default: runs/compare-DATE-TIME."
        ),
    ] = None,
    resume: Annotated[
        Path | None, typer.Option(help="Finish the stopped comparison in this run folder.")
    ] = None,
    processes: Annotated[
        int,
        typer.Option(
            min=0,
            show_default=False,
            help="How many simulations run at a time. Default: one for each core.",
        ),
    ] = 0,
) -> int:
    """Compare training methods on a simulated cluster and recommend one.

    The gradients are real, and the times are computed from the cluster's description. The command
    prints a verdict and a table, and writes a report that opens offline.

        thinwire compare

        thinwire compare uneven-hosts

        thinwire compare three-pcs --methods alone,ddp,streaming

        thinwire compare mine.toml --task cifar10 --data ~/cifar --seeds 1

        thinwire compare mine.toml train.py --methods alone,ddp,diloco

    Without arguments, or with a three-pcs preset, the default task is shakespeare, a small language
    model. With uneven-hosts it is characters, on which the published methods are compared. With
    any other cluster it is digits. If you give methods, settings or a target but no cluster, the
    defaults are the task digits and the cluster office.
    """
    cluster, command = cluster_and_script(what, cluster)
    if command or resume is not None:
        one_thread_a_rank()
    elif not workers:
        forks.start_server()  # it imports torch beside the imports below
    from thinwire.api._arguments import parse_methods
    from thinwire.api._jobs import compare_script, compare_task, resume_comparison

    if resume is not None:
        why = "a resumed comparison keeps its settings; start a new one for other settings"
        refuse_others(context, ("resume", "processes"), f"with --resume: {why}")
        return _finish(lambda: resume_comparison(resume, processes, page(NARROW)))
    refuse_used(out, f", or --resume {out}")
    names = parse_methods(methods)
    if command:
        why = "it runs once with each method, with its own data, seeds and training settings"
        same = ("seeds",) if seeds == "1" else ()
        refuse_others(context, _SCRIPT_OPTIONS + same, f"with a script: {why}")
        script = {"command": command, "cluster": cluster, "workers": workers, "out": out}
        return _finish(lambda: compare_script(names, target or None, page(NARROW), parts, **script))
    if workers:
        raise InputError("--workers has no effect without a script: a task uses the whole cluster")
    given = given_settings(set_, config)
    code = _finish(
        lambda: compare_task(
            out,
            page(NARROW),
            cluster=cluster,
            task=task,
            data=data,
            methods=names,
            seeds=seeds or None,
            target=target or None,
            given=given,
            parts=parts,
            prompt=prompt,
            processes=processes,
        )
    )
    if not (code or cluster or task or names or given or target or data):
        progress().print(_NEXT)
    return code


def _finish(action: Callable[[], Outcome]) -> int:
    """Run a comparison; the exit code."""
    try:
        outcome = action()
    except Stopped as stopped:
        folder = quote(str(stopped.folder))
        print(
            f"\nstopped; what is finished is kept. Resume with:  thinwire compare --resume {folder}"
            f"\nSee what there is with:  thinwire report {folder}",
            file=sys.stderr,
        )
        raise
    for failure in outcome.failures:
        print(f"failed: {failure.run}: {failure.reason}", file=sys.stderr)
    return 1 if outcome.failures else 0
