"""The verbs that start real processes: `run` and `launch`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import click
import typer
from typer.core import TyperCommand

from thinwire.cli._arguments import refuse_others
from thinwire.cli.everyday import (
    ConfigOption,
    DataOption,
    SetOption,
    TaskOption,
    given_settings,
)
from thinwire.cli.simulating import simulate_script
from thinwire.errors import InputError


def run(
    context: typer.Context,
    what: Annotated[
        list[str] | None,
        typer.Argument(metavar="CLUSTER", help="A preset or TOML file that describes the hosts."),
    ] = None,
    cluster: Annotated[str, typer.Option("--cluster", "-c", hidden=True)] = "",
    workers: Annotated[int, typer.Option(min=0, hidden=True)] = 0,
    link_model: Annotated[str, typer.Option(hidden=True)] = "fair",
    deadline: Annotated[float, typer.Option(min=1.0, hidden=True)] = 1800.0,
    method: Annotated[
        str, typer.Option(help="The method, with settings after colons: gtopk:density=0.001.")
    ] = "ssgd",
    task: TaskOption = "digits",
    data: DataOption = None,
    processes: Annotated[
        int,
        typer.Option(
            min=0,
            help="Start this many processes on this machine. Leave it out under torchrun.",
        ),
    ] = 0,
    seed: Annotated[int, typer.Option(min=0, help="Random seed.")] = 0,
    set_: SetOption = [],  # noqa: B006 - typer reads the default
    config: ConfigOption = None,
    out: Annotated[
        Path | None, typer.Option(help="Run folder of rank 0. Default: runs/run-DATE-TIME.")
    ] = None,
    interface: Annotated[
        str, typer.Option(help="Network interface or address to use (or THINWIRE_INTERFACE).")
    ] = "",
    device: Annotated[
        str,
        typer.Option(
            help="The device: cuda, xpu, mps (one a process, where there are several), cuda:1, "
            "cpu, or auto for the accelerator of each host that has one. Default: cpu."
        ),
    ] = "",
    resume: Annotated[
        str,
        typer.Option(
            metavar="FOLDER",
            help="Keep checkpoints there (every 5 % of the run and at SIGTERM) and resume from "
            "the latest. The same command starts and resumes a run.",
        ),
    ] = "",
    predict: Annotated[
        bool,
        typer.Option(
            "--predict",
            help="Predict the step first, from the cluster's description; the record and the "
            "report show it beside what was measured.",
        ),
    ] = False,
) -> int:
    """Train a task on real machines, one process for each worker.

        thinwire run office --processes 4 --method gtopk

        torchrun --nproc-per-node 4 -m thinwire run office --method gtopk

    On several hosts, start the torchrun line on each with --nnodes, --node-rank, --master-addr.

    Start your own script with torchrun or `thinwire launch`. `thinwire run --cluster office
    train.py` is the same as `thinwire simulate office train.py`.
    """
    if cluster:
        refuse_others(context, _SCRIPT_OPTIONS, "with --cluster, which runs a script")
        return simulate_script(what or [], cluster, workers, link_model, deadline, seed, out)
    refuse_others(context, _TASK_OPTIONS, "without --cluster, which would run a script")
    from thinwire.run.real import Running, run_here, start_processes

    request = Running(
        cluster=_one_cluster(what or []),
        method=method,
        task=task,
        data=data,
        seed=seed,
        given=given_settings(set_, config),
        out=out,
        interface=interface or None,
        predict=predict,
        device=device or None,
        resume=resume or None,
    )
    if processes:
        return start_processes(processes, request, sys.argv[1:])
    return run_here(request)


_SCRIPT_OPTIONS = ("what", "cluster", "workers", "link_model", "deadline", "seed", "out")
_TASK_OPTIONS = ("what", "method", "task", "data", "processes", "seed", "set_", "config", "out",
                 "interface", "device", "resume", "predict")  # fmt: skip


class RunCommand(TyperCommand):
    """`run`: what follows a script on the command line belongs to the script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See click."""
        given = any(a in ("--cluster", "-c") or a.startswith("--cluster=") for a in args)
        ctx.allow_interspersed_args = not given
        return super().parse_args(ctx, args)


def _one_cluster(what: list[str]) -> str:
    if not what:
        raise click.UsageError(
            "Missing argument 'CLUSTER': as in thinwire run office --processes 2"
        )
    if script := next((word for word in what if word.endswith(".py")), None):
        raise InputError(
            f"{script} is a script: thinwire simulate office {script} runs it on a virtual "
            f"cluster, torchrun --nproc-per-node 4 {script} for real"
        )
    if len(what) > 1:
        raise click.UsageError(f"Got unexpected extra argument ({' '.join(what[1:])})")
    return what[0]


def launch(
    hosts: Annotated[Path, typer.Argument(metavar="HOSTS.TOML", help="The machines.")],
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="SCRIPT [ARGS]...", help="A script, or -m and a module."),
    ] = None,
    ssh: Annotated[
        bool, typer.Option("--ssh/--print", help="Start it over ssh, or print what to type.")
    ] = False,
    elastic: Annotated[
        bool,
        typer.Option(
            "--elastic",
            help="Restart the script whenever a host leaves or returns. It must resume by tw.load, "
            "and the first host must stay.",
        ),
    ] = False,
    min_hosts: Annotated[
        int | None, typer.Option(min=1, help="With --elastic: the fewest that train. Default: 1.")
    ] = None,
    max_restarts: Annotated[
        int | None, typer.Option(min=1, help="With --elastic: on each host. Default: 20.")
    ] = None,
) -> int:
    """Start a script on several machines: print the torchrun line of each, or start them by ssh.

        thinwire launch hosts.toml train.py --epochs 5

        thinwire launch --ssh hosts.toml -m thinwire doctor

        thinwire launch --ssh --elastic hosts.toml train.py

    Over ssh the output of all is shown, labelled by host; when one fails, or at Ctrl-C, all are
    ended. The exit code is that of the first that failed. The script must lie on every host.
    """
    from thinwire.run.launch import Elastic, launch_lines, load_hosts, run_over_ssh, token_advice

    words = command or []
    if words and words[0] in ("--ssh", "--print", "--elastic", "--min-hosts", "--max-restarts"):
        raise InputError(f"{words[0]} must come before {hosts}: what follows is the script's")
    if not words or (words[0].startswith("-") and (words[0] != "-m" or len(words) < 2)):
        raise click.UsageError("Missing argument 'SCRIPT': as in hosts.toml train.py, or -m module")
    given = {k: n for k, n in {"min_hosts": min_hosts, "max_restarts": max_restarts}.items() if n}
    if given and not elastic:
        raise InputError("--min-hosts and --max-restarts have no effect without --elastic")
    found, restarts = load_hosts(hosts), Elastic(**given) if elastic else None
    if ssh:
        return run_over_ssh(found, words, elastic=restarts)
    for machine, line in zip(found.machines, launch_lines(found, words, restarts), strict=True):
        print(f"# on {machine.name} ({machine.address})\n{line}", flush=True)
    for line in token_advice(found).splitlines():
        print(f"# {line}", file=sys.stderr)
    return 0
