"""The verbs that start real processes: `run` and `launch`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import click
import typer
from click.core import ParameterSource

from thinwire._base.observing import VERBOSE, tell
from thinwire._base.system.shell import command_line
from thinwire.cli._arguments import refuse_others
from thinwire.cli._programs import OWN_WORDS, AddressOption, PairOption, VerboseOption, is_program
from thinwire.cli.everyday import (
    ConfigOption,
    DataOption,
    SetOption,
    TaskOption,
    given_settings,
)
from thinwire.errors import InputError
from thinwire.wire._invitations.address import DEFAULT_PORT, Address

_SPLIT = typer.Option(
    "--split",
    help="Give each rank some layers of the script's language model, for a model that fits on no "
    "machine. The script needs no edit. For settings, write --method split:cuts=[16]:bits=8.",
)


def run(
    context: typer.Context,
    what: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="CLUSTER | SCRIPT [ARGS]...",
            help="To train a task, give the cluster as a preset or a TOML file. To train a script, "
            "give it as you would to python or torchrun: a file, -m and a module, or a command "
            "such as trl.",
        ),
    ] = None,
    hosts: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=64,
            help="Train a script on this many machines, this one included. It prints the "
            "`thinwire join` command for the others.",
        ),
    ] = None,
    method: Annotated[
        str | None,
        typer.Option(
            help="The training method. Settings follow colons, as in gtopk:density=0.03. "
            "NAME:paper gives the paper's form. "
            "Default: a script's own method, or else auto. A task's default is ssgd."
        ),
    ] = None,
    parts: Annotated[
        str | None,
        typer.Option(
            metavar="auto|equal|A:B...",
            help="Each rank's share of a script's global batch: auto follows the measured speeds, "
            "3:1 fixes the shares, and equal is as under DDP. Default: auto with --hosts under the "
            "methods auto, continuous, ashl and adsp, and otherwise equal.",
        ),
    ] = None,
    task: TaskOption = "digits",
    data: DataOption = None,
    processes: Annotated[
        int,
        typer.Option(
            min=0,
            help="Start this many processes on this machine, for a script or a task. Leave it out "
            "under torchrun. With --hosts, the default is one for each GPU.",
        ),
    ] = 0,
    seed: Annotated[int, typer.Option(min=0, help="The random seed.")] = 0,
    set_: SetOption = [],  # noqa: B006 - typer reads the default
    config: ConfigOption = None,
    out: Annotated[
        Path | None,
        typer.Option(help="The folder for the record and the report. Default: runs/run-DATE-TIME."),
    ] = None,
    interface: Annotated[
        str,
        typer.Option(
            help="The network interface or address to use. THINWIRE_INTERFACE also sets it."
        ),
    ] = "",
    device: Annotated[
        str,
        typer.Option(
            help="The device: cpu, cuda, cuda:1, xpu, mps, or auto for each host's accelerator if "
            "it has one. Where a host has several, each process takes its own. Default: cpu."
        ),
    ] = "",
    resume: Annotated[
        str,
        typer.Option(
            metavar="FOLDER",
            help="Save checkpoints in this folder, every 5 % of the run and at SIGTERM, and resume "
            "from the latest. The same command starts and resumes a run.",
        ),
    ] = "",
    predict: Annotated[
        bool,
        typer.Option(
            "--predict",
            help="Predict the step time from the cluster's description first. The report shows the "
            "prediction beside the measurement.",
        ),
    ] = False,
    split: Annotated[bool, _SPLIT] = False,
    one_machine: Annotated[
        bool,
        typer.Option(
            "--one-machine",
            help="With --hosts, show the program one machine with all ranks' GPUs from its first "
            "start. Without it, the ranks start again once the program turns out to need that.",
        ),
    ] = False,
    keep_sharding: Annotated[
        bool,
        typer.Option(
            "--keep-sharding",
            help="Let a script's FSDP shard its model over all hosts, as under torchrun. Without "
            "it, each host on a slow link holds the whole model if that fits, and takes local "
            "steps.",
        ),
    ] = False,
    worker: Annotated[bool, typer.Option("--worker", hidden=True)] = False,
    quiet: Annotated[
        bool,
        typer.Option("--quiet", help="With a script, leave out thinwire's lines of progress."),
    ] = False,
    verbose: VerboseOption = False,
    send: Annotated[
        list[str],
        typer.Option(
            metavar="PATH",
            help="With --hosts, also send this file, folder or pattern. May be repeated.",
        ),
    ] = [],  # noqa: B006 - typer reads the default
    no_send: Annotated[
        bool,
        typer.Option(
            "--no-send", help="With --hosts, send no files. Each joiner names its own script."
        ),
    ] = False,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[:PORT]",
            help=f"With --hosts, where to listen. Default: 0.0.0.0:{DEFAULT_PORT}.",
        ),
    ] = None,
    address: AddressOption = [],  # noqa: B006 - typer reads the default
    silence: Annotated[
        float,
        typer.Option(
            min=1,
            max=400,
            metavar="SECONDS",
            help="With --hosts, give a machine up when it has been silent for so long. At most "
            "400, since TCP itself gives up not much later.",
        ),
    ] = 90.0,
    require_all: Annotated[
        bool,
        typer.Option(
            "--require-all",
            help="With --hosts, end the run and rescue the weights when a joiner is lost. Without "
            "it, auto, continuous, ashl and adsp go on.",
        ),
    ] = False,
    pair: PairOption = False,
    no_tls: Annotated[
        bool,
        typer.Option(
            "--no-tls",
            help="With --hosts, don't encrypt the training's traffic, and let the script keep gloo "
            "or NCCL. It is for a fast network that you trust.",
        ),
    ] = False,
) -> int:
    """Train your script or a task on real machines, one process for each worker.

        thinwire run --hosts 2 train.py book.txt

        thinwire run --processes 2 --method ashl train.py book.txt

        thinwire run --hosts 2 --parts 3:1 train.py book.txt

        thinwire run --hosts 2 python -m lab.train

        thinwire run --hosts 2 trl sft --config sft.yaml

        thinwire run --hosts 2 --split train.py book.txt

        torchrun --nproc-per-node 2 -m thinwire run --method auto train.py --epochs 5

        thinwire run office --processes 4 --method gtopk

        torchrun --nproc-per-node 4 -m thinwire run office --method gtopk

    With --hosts, the other machines join by the printed invitation, and get the script and the
    files that it needs. The method is the script's own, or else auto. On a cluster, start the
    torchrun line on each host with --nnodes, --node-rank and --master-addr.

    With --method, a script needs no edit if it trains with Transformers' Trainer, Lightning,
    Accelerate or DistributedDataParallel. All arguments after the script are passed to it.
    """
    if worker:  # a rank has started this process
        from thinwire.run._unedited.rank import run_worker

        return run_worker()
    if split and method is not None:
        raise _both(method)
    if verbose:
        os.environ[VERBOSE] = "1"
    if what and (hosts is not None or is_program(what[0])):
        from thinwire.run.program import program_words

        options = context.meta.get(OWN_WORDS) or ["--hosts", "2"]
        what = program_words(what, f"thinwire run {command_line(options)}")
    if hosts is None and processes and what and is_program(what[0]) and "RANK" not in os.environ:
        context.params["hosts"] = hosts = 1
    if hosts is not None:
        return _run_on_hosts(context, what or [])
    for name in _HOSTS_ONLY:
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            raise InputError(f"--{name.replace('_', '-')} has no effect without --hosts")
    if what and is_program(what[0]):
        return _run_program(context, what, method, interface, out)
    refuse_others(context, _TASK_OPTIONS, "without a script")
    from thinwire.run._tasks.real import Running, run_here, start_processes

    request = Running(
        cluster=_one_cluster(what or []),
        method="ssgd" if method is None else method,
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


_TASK_OPTIONS = ("what", "method", "task", "data", "processes", "seed", "set_", "config", "out",
                 "interface", "device", "resume", "predict")  # fmt: skip

_HOSTS_ONLY = ("send", "no_send", "listen", "address", "silence", "require_all", "pair", "no_tls")
_FOR_ALL_RANKS = ("quiet", "split", "one_machine", "keep_sharding")
"""Flags that --hosts passes on to the ranks of every host."""


def _run_on_hosts(context: typer.Context, words: list[str]) -> int:
    given = context.params
    allowed = ("what", "hosts", "method", "parts", "processes", "out", "interface", "verbose")
    where = "with --hosts or a script. If it is the script's option, put it after the script"
    refuse_others(context, (*allowed, *_HOSTS_ONLY, *_FOR_ALL_RANKS), where)
    if not words:
        raise click.UsageError("Missing argument 'SCRIPT': as in thinwire run --hosts 2 train.py")
    if given["no_send"] and given["send"]:
        raise InputError("--send has no effect with --no-send")
    from thinwire.hosts.first import Hosting, host_run

    _tell_of_late_options(context, words)
    request = Hosting(
        hosts=given["hosts"],
        command=words,
        method=given["method"],
        parts=given["parts"],
        options=[f"--{name.replace('_', '-')}" for name in _FOR_ALL_RANKS if given.get(name)],
        out=Path(given["out"]) if given["out"] else None,
        processes=given["processes"] or None,
        send=None if given["no_send"] else given["send"],
        listen=Address.parse(given["listen"]) if given["listen"] else None,
        addresses=given["address"],
        interface=given["interface"] or None,
        silence=given["silence"],
        require_all=given["require_all"],
        pair=given["pair"],
        tls=not given["no_tls"],
    )
    host_run(request)
    return 0


def _run_program(
    context: typer.Context, words: list[str], method: str | None, interface: str, out: Path | None
) -> int:
    from thinwire.run.program import Program

    program = Program.of(words)
    if context.params["split"]:
        method = "split"
    if method is None and "RANK" not in os.environ:
        script = command_line(words[: len(words) - len(program.arguments)])
        raise InputError(
            f"{program.target} is a script: thinwire run --hosts 2 {script} trains it on two PCs, "
            f"and thinwire simulate office {script} on a virtual cluster. To give it a method, put "
            f"that first: thinwire run --hosts 2 --method auto {script}"
        )
    allowed = ("what", "method", "parts", "interface", "out", "verbose", *_FOR_ALL_RANKS)
    refuse_others(context, allowed, "with a script, which torchrun starts")
    if interface:
        os.environ["THINWIRE_INTERFACE"] = interface
    from thinwire.run._unedited.rank import run_with_method

    names = ("quiet", "parts", "one_machine", "keep_sharding")
    options = {name: context.params[name] for name in names}
    options["out"] = out and str(out)
    return run_with_method(program, method, **options)


def _tell_of_late_options(context: typer.Context, words: list[str]) -> None:
    """An option of ours after the script goes to the script, which may never read it. It may also
    be the script's own, so the run goes on."""
    from thinwire.run.program import Program

    program = Program.of(words)
    if program.is_module or not os.path.isfile(program.target):
        return
    typed = {word.partition("=")[0] for word in program.arguments}
    for name in ("method", "parts", "hosts", "processes"):
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if is_given or f"--{name}" not in typed:
            continue
        if f"--{name}".encode() not in Path(program.target).read_bytes():
            tell(
                f"--{name} stands after {program.name}, so it goes to the script. If it is meant "
                "for thinwire, stop with Ctrl-C, and put it before the script"
            )


def _both(method: str) -> InputError:
    return InputError(
        f"--split and --method {method} exclude each other: a split model has no replicas for a "
        "method to join. To give the split settings, write only --method split:cuts=[16]:bits=8"
    )


def _one_cluster(what: list[str]) -> str:
    if not what:
        raise click.UsageError(
            "Missing argument 'CLUSTER': as in thinwire run office --processes 2"
        )
    if script := next((word for word in what if word.endswith(".py")), None):
        raise InputError(
            f"{script} is a script: thinwire simulate office {script} runs it on a virtual "
            f"cluster, and thinwire run --hosts 2 {script} on two PCs"
        )
    if len(what) > 1:
        raise click.UsageError(f"Got unexpected extra argument ({' '.join(what[1:])})")
    return what[0]


_LAUNCH_OPTIONS = (
    "--method",
    "--split",
    "--ssh",
    "--print",
    "--elastic",
    "--min-hosts",
    "--max-restarts",
    "--no-tls",
)


def launch(
    hosts: Annotated[
        Path, typer.Argument(metavar="HOSTS.TOML", help="The TOML file that lists the machines.")
    ],
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SCRIPT [ARGS]...",
            help="The script to start, -m and a module, or a command such as trl.",
        ),
    ] = None,
    method: Annotated[
        str | None,
        typer.Option(
            help="Train with this method, such as auto or localsgd:every=20. The script needs no "
            "edit. Default: the script runs as it is."
        ),
    ] = None,
    split: Annotated[bool, _SPLIT] = False,
    ssh: Annotated[
        bool,
        typer.Option(
            "--ssh/--print",
            help="Start the script over ssh, or print the command for each machine.",
        ),
    ] = False,
    elastic: Annotated[
        bool,
        typer.Option(
            "--elastic",
            help="Restart the script whenever a host leaves or returns. The script must resume "
            "with tw.load, and the first host must stay.",
        ),
    ] = False,
    min_hosts: Annotated[
        int | None,
        typer.Option(
            min=1, help="With --elastic, the fewest hosts with which the training runs. Default: 1."
        ),
    ] = None,
    max_restarts: Annotated[
        int | None,
        typer.Option(
            min=1, help="With --elastic, how often each host may restart the script. Default: 20."
        ),
    ] = None,
    no_tls: Annotated[
        bool,
        typer.Option(
            "--no-tls",
            help="With --ssh, don't encrypt the tensors, and let the script keep gloo or NCCL. It "
            "is for a fast network that you trust.",
        ),
    ] = False,
) -> int:
    """Start a script on several machines over ssh, or print each machine's torchrun command.

        thinwire launch hosts.toml train.py --epochs 5

        thinwire launch --method auto hosts.toml trl sft --config sft.yaml

        thinwire launch --ssh hosts.toml -m thinwire doctor

        thinwire launch --ssh --elastic hosts.toml train.py

    The script must exist on every host. With --ssh, hosts use this Python and this folder unless
    the hosts file gives python and workdir, and this machine needs no ssh server. Each host's
    output is shown with its name. If one host fails, or at Ctrl-C, the script is ended on all
    hosts. The exit code is that of the first host that failed.

    With --ssh, the tensors have TLS between the hosts. The printed commands encrypt nothing.
    """
    from thinwire.run._ssh.launch import (
        Elastic,
        launch_lines,
        load_hosts,
        run_over_ssh,
        token_advice,
        with_method,
    )

    words = command or []
    if words and words[0].partition("=")[0] in _LAUNCH_OPTIONS:
        raise InputError(f"{words[0]} must come before {hosts}: what follows is the script's")
    if not words or (words[0].startswith("-") and (words[0] != "-m" or len(words) < 2)):
        raise click.UsageError("Missing argument 'SCRIPT': as in hosts.toml train.py, or -m module")
    given = {k: n for k, n in {"min_hosts": min_hosts, "max_restarts": max_restarts}.items() if n}
    if given and not elastic:
        raise InputError("--min-hosts and --max-restarts have no effect without --elastic")
    if no_tls and not ssh:
        raise InputError("--no-tls has no effect without --ssh: the printed commands don't encrypt")
    found, restarts = load_hosts(hosts), Elastic(**given) if elastic else None
    if split and method is not None:
        raise _both(method)
    if split or method is not None:
        words = with_method(words, method or "split")
    if ssh:
        return run_over_ssh(found, words, elastic=restarts, tls=not no_tls)
    for machine, line in zip(found.machines, launch_lines(found, words, restarts), strict=True):
        print(f"# on {machine.name} ({machine.address})\n{line}", flush=True)
    for line in token_advice(found).splitlines():
        print(f"# {line}", file=sys.stderr)
    return 0
