"""The verbs for machines: doctor and probe."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from thinwire._base.files import check_file
from thinwire.cli.everyday import PANEL, DataOption, TaskOption
from thinwire.errors import InputError

ProcessesOption = Annotated[
    int, typer.Option(min=0, max=64, help="Start this many processes on this machine.")
]
InterfaceOption = Annotated[
    str, typer.Option(help="Network interface or address to use (or THINWIRE_INTERFACE).")
]
DeadlineOption = Annotated[
    float, typer.Option(min=1.0, help="Seconds to wait for the other ranks.")
]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    app.command(rich_help_panel=PANEL)(doctor)
    app.command(rich_help_panel=PANEL)(probe)


def doctor(
    task: TaskOption = "digits",
    model: Annotated[
        str,
        typer.Option(
            metavar="MODULE:FUNCTION",
            help="Time a model of your own instead of a task: the function returns the model and a "
            "function without arguments that does one training step.",
        ),
    ] = "",
    data: DataOption = None,
    batch: Annotated[int, typer.Option(min=1, help="Samples of a timed step.")] = 32,
    processes: ProcessesOption = 0,
    interface: InterfaceOption = "",
    deadline: DeadlineOption = 60.0,
    json_: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Write everything there too.")
    ] = None,
) -> int:
    """Check machines and network before a run, and say what to fix.

        thinwire doctor

        thinwire doctor --processes 4

    On several hosts start it on each, as the run will be started:

        torchrun --nnodes 2 --node-rank 0 --master-addr 192.168.1.10 -m thinwire doctor

    Exit codes: 0 nothing must be fixed, 1 something must, 2 bad input.
    """
    if model and task != "digits":
        raise InputError("--task has no effect with --model, which is timed instead")
    check_file("--json", json_)
    from thinwire.api.machines import run_in_processes
    from thinwire.measure import doctor as doctors

    if (code := run_in_processes(processes, sys.argv[1:])) is not None:
        return code
    examination = doctors.examine(
        doctors.Request(
            task=task,
            model=model,
            data=data,
            batch=batch,
            interface=interface or None,
            deadline=deadline,
        )
    )
    if examination is None:
        return _exit(0)
    doctors.show(examination)
    if json_ is not None:
        doctors.write_json(examination, json_)
    return _exit(examination.exit_code)


def probe(
    out: Annotated[
        Path,
        typer.Option("--out", "-o", metavar="FILE", help="Where the cluster is written."),
    ] = Path("cluster.toml"),
    task: TaskOption = "",
    data: DataOption = None,
    model: Annotated[
        str,
        typer.Option(
            help="Time this model instead of the task's: a name that `thinwire model` "
            "knows (resnet50, bert-base, ...), or module:function that returns a torch module, or "
            "a module and its inputs."
        ),
    ] = "",
    batch: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Samples of a step, on each machine. Default: as `run` trains the task; 32 with "
            "--model.",
        ),
    ] = None,
    card: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Take speed and power from this card of `thinwire bench --json`, as of a GPU, and "
            "time nothing. Each host reads its own. --model names the row; default: ResNet.",
        ),
    ] = None,
    threads: Annotated[
        int,
        typer.Option(min=0, help="Threads per process; 0 divides the cores, as `run` does."),
    ] = 0,
    processes: ProcessesOption = 0,
    seconds: Annotated[
        float,
        typer.Option(min=0.1, max=60.0, help="Seconds to measure each link, in each direction."),
    ] = 1.0,
    interface: InterfaceOption = "",
    deadline: DeadlineOption = 60.0,
    name: Annotated[str, typer.Option(help="Name of the cluster.")] = "measured",
    layers: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Where layer times are written; default: FILE.layers.toml."
        ),
    ] = None,
    json_: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Write all figures there too.")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Write over files that exist.")] = False,
) -> int:
    """Measure your machines and links, and write a cluster file.

    The machines should do nothing else meanwhile. What is timed is the step that `thinwire run`
    takes (of digits, or --task), or that of a --model. One machine alone has no wire to measure:

        thinwire probe -o mine.toml --model resnet50 --batch 16

        thinwire probe -o two.toml --processes 2

        thinwire run two.toml --processes 2 --method gtopk --predict

    On several hosts start it on each, as a run is started; rank 0 writes the files:

        torchrun --nnodes 2 --node-rank 0 --master-addr 192.168.1.10 -m thinwire probe -o lab.toml

        thinwire launch --ssh hosts.toml -m thinwire probe -o lab.toml

    Then ask what would pay on them:

        thinwire plan lab.toml --task digits

        thinwire compare lab.toml

    It takes about 25 seconds, and 5 more for each pair. Each value in the file says how it was
    measured, how it spread, and what could not be seen. What was measured stays in the file if a
    host dies or at Ctrl-C.

    Exit codes: 0 all was measured, 1 something could not be (the rest is written), 2 bad input,
    130 interrupted.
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
    from thinwire.measure.host import stuck

    if force or stuck():
        sys.stdout.flush()
        os._exit(code)
    return code
