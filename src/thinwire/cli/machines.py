"""The verbs for machines: doctor and probe."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from thinwire._base.outputs import check_output
from thinwire.cli.everyday import DataOption, TaskOption
from thinwire.errors import InputError

ProcessesOption = Annotated[
    int, typer.Option(min=0, max=64, help="Start this many processes on this machine.")
]
InterfaceOption = Annotated[
    str,
    typer.Option(help="The network interface or address to use. THINWIRE_INTERFACE also sets it."),
]
DeadlineOption = Annotated[
    float, typer.Option(min=1.0, help="Wait this many seconds for the other ranks.")
]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    app.command()(doctor)
    app.command()(probe)


def doctor(
    task: TaskOption = "digits",
    model: Annotated[
        str,
        typer.Option(
            metavar="MODULE:FUNCTION",
            help="Time your own model instead of a task. The function returns the model, and a "
            "function without arguments that takes one training step.",
        ),
    ] = "",
    data: DataOption = None,
    batch: Annotated[int, typer.Option(min=1, help="The batch size of the timed step.")] = 32,
    processes: ProcessesOption = 0,
    interface: InterfaceOption = "",
    deadline: DeadlineOption = 60.0,
    json_: Annotated[
        Path | None,
        typer.Option("--json", metavar="FILE", help="Also write the results to this JSON file."),
    ] = None,
    share: Annotated[
        bool,
        typer.Option(
            "--share",
            help="Train a small model in each way of `share` on this PC's devices, and compare its "
            "weights and peak memory with those under python. It takes a few minutes, and prints "
            "a block for a bug report.",
        ),
    ] = False,
) -> int:
    """Check machines and network before a run, and say what to fix.

        thinwire doctor

        thinwire doctor --share

        thinwire doctor --processes 4

    To check several hosts, start the command on each, as you will start the run:

        torchrun --nnodes 2 --node-rank 0 --master-addr 192.168.1.10 -m thinwire doctor

    The exit code is 0 if all is well, 1 if something must be fixed, and 2 for wrong input.
    """
    if model and task != "digits":
        raise InputError("--task has no effect with --model, which is timed instead")
    check_output("--json", json_, "doctor")
    from thinwire.api._doctor.command import examine_machines, examine_share
    from thinwire.api.machines import run_in_processes
    from thinwire.planner.measure.doctor import Request

    request = Request(
        task=task,
        model=model,
        data=data,
        batch=batch,
        interface=interface or None,
        deadline=deadline,
    )
    if share:
        if processes or request != Request():
            raise InputError("--share trains its own model on this PC, so it takes only --json")
        return examine_share(json_)
    if (code := run_in_processes(processes, sys.argv[1:])) is not None:
        return code
    return _exit(examine_machines(request, json_))


def probe(
    out: Annotated[
        Path,
        typer.Option("--out", "-o", metavar="FILE", help="The cluster file to write."),
    ] = Path("cluster.toml"),
    task: TaskOption = "",
    data: DataOption = None,
    model: Annotated[
        str,
        typer.Option(
            help="Time this model instead of the task's. Give a name that `thinwire model` knows, "
            "such as resnet50, or module:function. The function returns a torch module, or a "
            "module and its inputs."
        ),
    ] = "",
    batch: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="The batch size of each machine. Default: the task's, or 32 with --model.",
        ),
    ] = None,
    card: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Take the device's speed and power from this file of `thinwire bench --json`, "
            "instead of timing a step. Each host reads its own file. --model names the row, "
            "by default ResNet.",
        ),
    ] = None,
    threads: Annotated[
        int,
        typer.Option(
            min=0,
            help="The threads of each process. 0 divides the cores among the processes, as `run` "
            "does.",
        ),
    ] = 0,
    processes: ProcessesOption = 0,
    seconds: Annotated[
        float,
        typer.Option(
            min=0.1, max=60.0, help="Measure each link for this many seconds in each direction."
        ),
    ] = 1.0,
    interface: InterfaceOption = "",
    deadline: DeadlineOption = 60.0,
    name: Annotated[str, typer.Option(help="The cluster's name in the file.")] = "measured",
    layers: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The file for the layer times. Default: the name of --out, ending in "
            ".layers.toml.",
        ),
    ] = None,
    json_: Annotated[
        Path | None,
        typer.Option("--json", metavar="FILE", help="Also write the results to this JSON file."),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
) -> int:
    """Measure your machines and links, and write a cluster file.

    The machines should do nothing else meanwhile. The command times a training step of --model or
    of --task, by default digits. On a single machine there is no network link to measure:

        thinwire probe -o mine.toml --model resnet50 --batch 16

        thinwire probe -o two.toml --processes 2

        thinwire run two.toml --processes 2 --method gtopk --predict

    To measure several hosts, start the command on each. Rank 0 writes the files:

        torchrun --nnodes 2 --node-rank 0 --master-addr 192.168.1.10 -m thinwire probe -o lab.toml

        thinwire launch --ssh hosts.toml -m thinwire probe -o lab.toml

    Then ask which method is fastest on those machines:

        thinwire plan lab.toml --task digits

        thinwire compare lab.toml

    Measuring takes about 25 seconds, and 5 more for each pair of machines. Comments in the file say
    how each value was measured, how much it varied, and what could not be measured. If a host dies,
    or at Ctrl-C, the file keeps what has been measured.

    The exit code is 0 if everything was measured, 1 if only a part was measured and written, 2 for
    wrong input, and 130 after Ctrl-C.
    """
    if model and (task or data):
        raise InputError(f"--{'task' if task else 'data'} has no effect with --model")
    timed = {"--task": task, "--data": data, "--batch": batch, "--threads": threads}
    for option, value in {**timed, "--layers": layers}.items():
        if card and value:
            raise InputError(f"{option} has no effect with --card: no step is timed")
    from thinwire.api import machines

    if (code := machines.run_in_processes(processes, sys.argv[1:], farewell=20.0)) is not None:
        return code
    try:
        code = machines.probe(
            out,
            layers=layers,
            json=json_,
            name=name,
            force=force,
            model=model,
            task=task or "digits",
            batch=batch,
            seconds=seconds,
            data=data,
            threads=threads,
            interface=interface or None,
            deadline=deadline,
            card=card,
        )
    except KeyboardInterrupt:
        return _exit(130, force=True)
    return _exit(code)


def _exit(code: int, force: bool = False) -> int:
    """Exit at once if a step still runs in a thread: torch aborts when Python shuts down then."""
    from thinwire.planner.measure.host import stuck

    if force or stuck():
        sys.stdout.flush()
        os._exit(code)
    return code
