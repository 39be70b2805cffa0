"""The verbs `share` and `pairs`."""

# No postponed annotations: typer would compile and evaluate them four times at each start.
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, NoReturn

import click
import typer

from thinwire._base.collecting import long_lived
from thinwire.cli._programs import AddressOption, PairOption
from thinwire.errors import InputError
from thinwire.wire._invitations.address import DEFAULT_PORT, Address


@long_lived()
def share(
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SCRIPT [ARGS]...",
            help="A script, a notebook, -m and a module, or any command that starts trainings, "
            "such as a shell script or a GUI. All that follows is the script's.",
            show_default=False,
        ),
    ] = None,
    devices: Annotated[
        str | None,
        typer.Option(
            metavar="all|A,B...",
            help="Also use further GPUs of this PC: all, or a list such as cuda:0,cuda:1. The "
            "script sees only the first, and each other one joins as a PC would. cpu,cpu divides "
            "the cores, and is for trying it out.",
        ),
    ] = None,
    hosts: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=64,
            help="Begin the training when this many PCs, this one included, are ready. Each of "
            "--devices counts as one. Default: begin at once, or with one PC for each of --parts.",
        ),
    ] = None,
    parts: Annotated[
        str | None,
        typer.Option(
            metavar="A:B...",
            help="Fix each PC's share of the work, this one's first, as in 2:1. Default: by the "
            "measured speeds.",
        ),
    ] = None,
    bits: Annotated[
        int | None,
        typer.Option(
            help="Quantize the weights and gradients that travel to 16, 8, 4 or 2 bits. 32 is "
            "exact, and 4 or 2 can raise the loss. Default: 32, 16 or 8, by the link's speed."
        ),
    ] = None,
    delay: Annotated[
        bool,
        typer.Option(
            "--delay",
            help="In a loop that doesn't accumulate, let the PCs take alternating batches, and "
            "apply each gradient one step late. In a Trainer, let joiners compute with stale "
            "weights. Both can raise the loss. The run says when this option would save time.",
        ),
    ] = False,
    local_norm: Annotated[
        bool,
        typer.Option(
            "--local-norm",
            help="Let batch norm see only each machine's samples. The machines then don't wait "
            "for each other in its layers, but the loss can end higher.",
        ),
    ] = False,
    coded: Annotated[
        bool,
        typer.Option(
            "--coded",
            help="Spread the model's wide layers over the joiners with an erasure code, so that no "
            "step waits for the slowest one. It needs --hosts 3 or more.",
        ),
    ] = False,
    out: Annotated[
        Path | None, typer.Option(help="The folder for the record and the report.")
    ] = None,
    pair: PairOption = False,
    send: Annotated[
        list[str],
        typer.Option(
            metavar="PATH", help="Also send this file, folder or pattern. May be repeated."
        ),
    ] = [],  # noqa: B006 - typer reads the default
    no_send: Annotated[
        bool, typer.Option("--no-send", help="Send no files. Each joiner names its own script.")
    ] = False,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[:PORT]",
            help=f"The one port to listen at. Default: 0.0.0.0:{DEFAULT_PORT}, or the next free "
            "port in steps of 20.",
        ),
    ] = None,
    address: AddressOption = [],  # noqa: B006 - typer reads the default
    interface: Annotated[
        str | None, typer.Option(help="The only network interface or address to use.")
    ] = None,
    method: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> Callable[[], None]:
    """Run a script for one PC as `python` would, and let other GPUs and PCs speed it up.

        thinwire share train.py book.txt

        thinwire share --devices all train.py

        thinwire share finetune.ipynb

        thinwire share --hosts 2 trl sft --config sft.yaml

        thinwire share llamafactory-cli webui

    The script needs no edit, and keeps its steps, batches and checkpoints. The command prints a
    `thinwire join` line for other PCs, which may come and go at any time. They get the script and
    the files that it has read, and compute a share of each step.
    """
    if method is not None:
        _refuse_method(method, command or ["train.py"], hosts or 2)
    if not command:
        raise click.UsageError("Missing argument 'SCRIPT': as in thinwire share train.py")
    if no_send and send:
        raise InputError("--send has no effect with --no-send")
    if coded and (send or no_send):
        raise InputError("--send and --no-send have no effect with --coded, which sends no files")
    from thinwire.hosts.sharing import Inviting, prepare_sharing, read_devices, read_settings

    request = Inviting(
        command=command,
        settings=read_settings(hosts, parts, bits, out, delay, local_norm),
        coded=coded,
        devices=() if devices is None else read_devices(devices),
        send=None if no_send else send,
        listen=Address.parse(listen) if listen else None,
        addresses=address,
        interface=interface,
        pair=pair,
    )
    return prepare_sharing(request)


def _refuse_method(method: str, command: list[str], hosts: int) -> NoReturn:
    from thinwire._base.system.shell import command_line
    from thinwire.methods.table import refuse_other_system

    refuse_other_system(method, command_line(command))
    line = command_line(["thinwire", "run", "--hosts", str(hosts), "--method", method, *command])
    raise InputError(
        f"share has no --method, since it chooses how to exchange by itself. To train with that "
        f"method, type:\n  {line}\nThat takes a script for DDP, a Trainer, Lightning or "
        "Accelerate. A plain loop needs three more lines; see docs/guides/own_loop.md in "
        "thinwire's repository"
    )


def pairs(
    revoke: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="End the pairing with this PC, by its name or mark."),
    ] = None,
) -> None:
    """List the PCs that are paired with this one by `join --stay`, or revoke a pairing.

        thinwire pairs

        thinwire pairs --revoke laptop

    Either PC can revoke a pairing alone. A run that is under way goes on.
    """
    from thinwire.hosts import pairs as stored

    if revoke is not None:
        lines = [f"revoked: {pairing.describe()}" for pairing in stored.revoke(revoke)]
    else:
        lines = [pairing.describe() for pairing in stored.pairings()]
    print(
        "\n".join(lines) or "this PC is paired with no other. To pair: thinwire share --pair SCRIPT"
    )
