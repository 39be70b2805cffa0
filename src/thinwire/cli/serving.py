"""The verbs `serve` and `join`: a parameter server, and workers that come and go."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import click
import typer
from click.core import ParameterSource
from typer.core import TyperCommand

from thinwire._base.installing import refuse_old_torch
from thinwire._base.observing import VERBOSE
from thinwire._base.system.terminal import ask_at_terminal
from thinwire.cli._arguments import refuse_others
from thinwire.cli._programs import AddressOption, VerboseOption
from thinwire.cli.everyday import ConfigOption, DataOption, SetOption, TaskOption, given_settings
from thinwire.errors import InputError, nearest
from thinwire.units import parse_size
from thinwire.wire._invitations.address import DEFAULT_PORT, Address, parse_addresses
from thinwire.wire._invitations.invitation import Invitation, Kind, is_invitation
from thinwire.wire.keys import TOKEN, TOKEN_FILE

_DEVICES = "cpu, cuda, cuda:1, xpu or mps. A script may take 'all'. Default: the first accelerator."
_FOR_TASKS = ("task", "data", "seed", "shards", "shard")
_FOR_RUNS = ("address", "script", "yes", "name", "stay", "verbose")
_RUNS = {Kind.RUN: ("run --hosts", "processes"), Kind.SHARE: ("share", "device", "patience")}
"""The command that prints an invitation of this kind, and the further options of its joiners."""
_GIVEN = ParameterSource.COMMANDLINE
_Script = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[SCRIPT [ARGS]...]",
        help="A script, or -m and a module, that uses Transformers' Trainer or calls "
        "tw.distribute. All that follows it is the script's. Without one, a task is trained.",
        show_default=False,
    ),
]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    for verb in (serve, join):
        app.command(cls=_ScriptCommand, context_settings={"ignore_unknown_options": True})(verb)


class _ScriptCommand(TyperCommand):
    """All that follows a script on the command line belongs to the script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See click."""
        options = [x for x in self.get_params(ctx) if x.param_type_name == "option"]
        start = self._find_script(args, _words_taken(options))
        if start is None:
            return super().parse_args(ctx, args)
        end = start + 1 + (args[start] == "-m")
        arguments = args[end:]
        if arguments[:1] == ["--"]:  # the usual separator, which a script would misread
            del arguments[0]
        return super().parse_args(ctx, [*args[:start], "--", *args[start:end], *arguments])

    def _find_script(self, args: list[str], taken: dict[str, int]) -> int | None:
        """Where the script or -m stands; None without one, and after -- or an unknown option."""
        index, addresses = 0, int(self.name == "join")
        while index < len(args):
            if count := _length(args[index], taken):
                index += count
            elif args[index].startswith("-") and args[index] != "-m":
                return None
            elif addresses:
                index, addresses = index + 1, 0
            else:
                return index
        return None


def _words_taken(options: list[click.Parameter]) -> dict[str, int]:
    """By each name of an option, the words that it takes together with its value."""
    return {name: 2 - getattr(x, "is_flag", False) for x in options for name in x.opts}


def _length(word: str, taken: dict[str, int]) -> int:
    """The words of the option that begins with this word; 0 if it is none."""
    joined = word.partition("=")[0] if word.startswith("--") else word[:2]
    return taken.get(word, int(joined in taken))


def _check_script(context: typer.Context, script: list[str] | None) -> None:
    """Refuse options that have no effect with or without a script."""
    given = [x for x in context.params if context.get_parameter_source(x) is _GIVEN]
    if not script:
        if "steps" in given:
            raise InputError("--steps is for scripts; a task takes --set train.epochs=N")
        return
    if script[0].startswith("-") and script[0] != "-m":
        options = [name for param in context.command.params for name in param.opts]
        raise InputError(f"no such option: {script[0]}; {nearest(script[0], options[1:])}")
    if script[0] != "-m" and not Path(script[0]).is_file():
        raise InputError(
            f"{script[0]}: no such file; give a Python script, -m and a module, or a task with "
            "--task"
        )
    for name in _FOR_TASKS:
        if name in given:
            raise InputError(f"--{name} is for tasks; a script's own options follow the script")


def serve(
    context: typer.Context,
    script: _Script = None,
    task: TaskOption = "digits",
    method: Annotated[
        str | None,
        typer.Option(
            help="The method: auto, diloco, localsgd or a parameter-server method. "
            "Settings follow colons. With this option, a Trainer's script needs no edit. "
            "Default: the script's method, or asgd for a task."
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=10**9,
            help="End a script's loop after this many steps of all workers together.",
        ),
    ] = None,
    data: DataOption = None,
    set_: SetOption = [],  # noqa: B006 - typer reads the default
    config: ConfigOption = None,
    seed: Annotated[
        int, typer.Option(min=0, help="The random seed of the initial weights and the data order.")
    ] = 0,
    out: Annotated[
        Path | None,
        typer.Option(
            help="The run folder. If it holds a run, that run is resumed. Default: "
            "runs/serve-DATE-TIME."
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[:PORT]",
            help="The address to listen on. 0.0.0.0 admits other machines. With this option, "
            "the server prints an invitation for them. "
            f"Default: 127.0.0.1:{DEFAULT_PORT}.",
        ),
    ] = None,
    address: AddressOption = [],  # noqa: B006 - typer reads the default
    send: Annotated[
        list[str],
        typer.Option(
            metavar="PATH",
            help="Also send this file, folder or pattern to invited workers. May be repeated.",
        ),
    ] = [],  # noqa: B006 - typer reads the default
    no_send: Annotated[
        bool,
        typer.Option("--no-send", help="Send no files. Each worker names its own script."),
    ] = False,
    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The file server.key for TLS, or a file with a token. Default: THINWIRE_TOKEN, or "
            "else a new token in the run folder.",
        ),
    ] = None,
    new_keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER", help="Write server.key and worker.key to this folder, and exit."
        ),
    ] = None,
    page: Annotated[
        str,
        typer.Option(
            metavar="HOST[:PORT]", help="The address of the live status page. 'off' serves no page."
        ),
    ] = "127.0.0.1",
    save_every: Annotated[
        float | None,
        typer.Option(
            help="The seconds between two checkpoints. Default: 1 to 10, longer where saving is "
            "slow."
        ),
    ] = None,
    timeout: Annotated[
        float, typer.Option(help="Drop a connection after this many seconds of silence.")
    ] = 30.0,
    wait_for: Annotated[
        int, typer.Option(help="Start the training when this many workers have joined.")
    ] = 1,
    shards: Annotated[
        str | None,
        typer.Option(metavar="ADDRESS,...", help="Divide the model among these servers."),
    ] = None,
    shard: Annotated[
        int, typer.Option(min=0, help="This server's position in --shards, counted from 0.")
    ] = 0,
    device: Annotated[
        str | None,
        typer.Option(help=f"The device of a script, or of workers under torchrun: {_DEVICES}"),
    ] = None,
) -> None:
    """Run a parameter server that workers may join and leave at any time.

        thinwire serve --method auto --out runs/lab train.py --learning_rate 1e-4

        thinwire serve --listen 0.0.0.0 --method auto --out runs/lab train.py

        thinwire serve --task digits --out runs/lab

    The server prints the `thinwire join` command for the workers. Together the workers do the
    training that the script would do alone. If torchrun starts this command with a task, rank 0 is
    the server and every rank is a worker.
    """
    if new_keys is not None:
        _write_keys(context, new_keys)
        return
    _check_script(context, script)
    addresses = () if shards is None else parse_addresses(shards)
    shown = None if page == "off" else Address.parse(page, default_port=0)
    from thinwire.run.serve import launch
    from thinwire.run.serve.job import describe
    from thinwire.run.serve.server import ServerSettings

    default = launch.default_listen(addresses, shard)
    settings = ServerSettings(
        listen=default if listen is None else Address.parse(listen, default.port),
        shards=addresses,
        shard=shard,
        save_every=save_every,
        timeout=timeout,
        wait_for=wait_for,
    )
    invites, files = listen is not None and launch.can_invite(settings), None
    if (address or send or no_send) and not invites:
        raise InputError(
            "--address, --send and --no-send are for the invitation, which a server with --listen "
            "prints, unless it has shards or runs under torchrun"
        )
    if (send or no_send) and not script:
        raise InputError("--send and --no-send are for scripts; a task's files are never sent")
    if send and no_send:
        raise InputError("--send has no effect with --no-send")
    if invites and script:
        from thinwire.hosts.served import Handout

        files = Handout(script, None if no_send else send, out)
    request = launch.Serving(
        script=script or (), settings=settings, page=shown, data=data, out=out, keys=keys,
        device=device, invites=invites, addresses=address, files=files,
    )  # fmt: skip
    if script:
        launch.serve_script(request, method, given_settings(set_, config), steps)
    else:
        launch.serve(request, describe(task, method or "asgd", given_settings(set_, config), seed))


def _write_keys(context: typer.Context, folder: Path) -> None:
    from thinwire.wire.keys import new_keys

    sources = map(context.get_parameter_source, context.params)
    if sum(source is _GIVEN for source in sources) > 1:
        raise InputError("--new-keys only writes keys and takes no other option")
    server, worker = new_keys(folder)
    print(f"keep on the server:  thinwire serve --listen 0.0.0.0 --keys {server}")
    print(f"copy to each worker: thinwire join ADDRESS --keys {worker}")


def join(
    context: typer.Context,
    address: Annotated[
        str,
        typer.Argument(
            metavar="INVITATION | ADDRESS",
            help="The invitation that `share`, `run --hosts` or `serve --listen` has printed, or a "
            "server's HOST[:PORT]. With shards, list all their addresses, separated by commas. "
            "Left out, it is asked for, which keeps it from this PC's other users.",
            show_default=False,
        ),
    ] = "",
    script: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[SCRIPT [ARGS]...]",
            help="Your own copy of the script, or -m and a module. With it, no file is fetched. "
            "All that follows it is the script's.",
            show_default=False,
        ),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", help="Run the code that the invitation's host sends, unasked.")
    ] = False,
    processes: Annotated[
        int | None,
        typer.Option(
            min=1, help="For `run --hosts`, this machine's ranks. Default: one for each GPU."
        ),
    ] = None,
    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The file worker.key, or the file with the token. Default: THINWIRE_TOKEN.",
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            help="The name under which the others show this machine. Default: the host name."
        ),
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(
            help="Your copy of the server's task, as file.py:Class, if the task is not built in."
        ),
    ] = None,
    method: Annotated[
        str | None,
        typer.Option(
            help="Your copy of the server's method, as module:Class, if the method is not built in."
        ),
    ] = None,
    data: DataOption = None,
    own_data: Annotated[
        bool, typer.Option("--own-data", help="Allow training data other than the server's.")
    ] = False,
    device: Annotated[
        str | None,
        typer.Option(
            help="For `share`: cpu or one GPU, by default the first that no other share or join "
            f"uses. For `serve`: {_DEVICES}"
        ),
    ] = None,
    patience: Annotated[
        float,
        typer.Option(
            help="Keep trying for this many seconds while the other side can't be reached. "
            "For `share`, the default is an hour."
        ),
    ] = 600.0,
    hold: Annotated[
        str,
        typer.Option(
            help="How much memory may hold updates that the server hasn't saved yet. They are sent "
            "again if the server restarts."
        ),
    ] = "1 GB",
    stay: Annotated[
        bool,
        typer.Option(
            "--stay",
            help="Also join the first host's later runs, unasked. Its user agrees with --pair. "
            "Once the PCs are paired, this needs no invitation.",
        ),
    ] = False,
    verbose: VerboseOption = False,
) -> None:
    """Join a `thinwire share`, `run --hosts` or `serve` on another machine.

        thinwire join INVITATION

        thinwire join INVITATION --stay

        thinwire join 127.0.0.1 --keys runs/lab/token train.py --learning_rate 1e-4

    With an invitation, this machine lists the files that the other one sends, and asks before it
    stores and runs them. With an address, code and data are never sent. Both work behind NAT.

    A joiner of `share` works with one GPU: start one `join` for each. It may stop and start at any
    time, and so may a worker of `serve`. The options --keys, --task, --method, --data, --own-data
    and --hold are for such a worker.
    """
    if verbose:
        os.environ[VERBOSE] = "1"
    has_token = keys is not None or TOKEN in os.environ or TOKEN_FILE in os.environ
    if not address and not stay:
        # The first host prints a whole command, and its user may have passed that on.
        answer = ask_at_terminal("Paste the invitation: ").removeprefix("thinwire join ")
        if answer.endswith(" SCRIPT ARGS"):
            raise InputError(
                "the first host sends no files, so name your own copy of the script: thinwire "
                "join INVITATION SCRIPT ARGS"
            )
        stay = answer.endswith(" --stay")
        address = answer.removesuffix(" --stay")
        if not address:
            raise click.UsageError("Missing argument 'INVITATION | ADDRESS'.", context)
    invitation = Invitation.parse(address) if is_invitation(address, has_token) else None
    if not address or (invitation is not None and invitation.kind in _RUNS):
        if invitation is None or stay:
            refuse_others(context, (*_FOR_RUNS, "processes", "device", "patience"), "with --stay")
        else:
            verb, *more = _RUNS[invitation.kind]
            refuse_others(context, (*_FOR_RUNS, *more), f"with the invitation of thinwire {verb}")
        from thinwire.hosts.joiner import Joining, join_run

        has_patience = context.get_parameter_source("patience") is _GIVEN
        request = Joining(
            invitation=invitation,
            script=script or (),
            yes=yes,
            name=name,
            processes=processes,
            stay=stay,
            device=device,
            patience=patience if has_patience else Joining.patience,
        )
        join_run(request)
        return
    if address.startswith("-") or (address.endswith(".py") and Path(address).is_file()):
        raise InputError(
            f"{address} is not an address; the form is: thinwire join ADDRESS [SCRIPT]"
        )
    if invitation is None and not has_token:
        raise InputError(
            f"{address} is not an invitation. `thinwire share` and `thinwire run --hosts` print a "
            "line that begins with `thinwire join tw1`. Run that whole line here, since its "
            "invitation holds the address and a secret. Only a worker of `thinwire serve` joins "
            f"by an address, and then a token is needed: give --keys FILE, or set {TOKEN}"
        )
    if stay:
        raise InputError("--stay is for the invitation of thinwire share or thinwire run --hosts")
    if processes is not None:
        raise InputError("--processes is for run --hosts; for a server, start one join on each GPU")
    if yes and invitation is None:
        raise InputError("--yes has no effect without an invitation, since no code is sent")
    if keys is not None and invitation is not None:
        raise InputError("--keys has no effect with an invitation, which holds its own")
    if invitation is None:
        addresses = parse_addresses(address)
    else:
        addresses = (Address(invitation.addresses[0], invitation.port),)
    try:
        size = parse_size(hold)
    except InputError as error:
        raise InputError(f"--hold: {error}") from None
    refuse_old_torch("joining thinwire serve")
    if invitation is not None and invitation.kind is Kind.SERVED_SCRIPT and not script:
        from thinwire.hosts.served import fetch_served

        script = fetch_served(invitation, name, yes, patience)
    _check_script(context, script)
    from thinwire.run.serve import launch
    from thinwire.run.serve.client import ClientSettings

    settings = ClientSettings(
        addresses=addresses,
        name=launch.default_name() if name is None else name,
        task=task,
        method=method,
        data=data,
        own_data=own_data,
        patience=patience,
        hold=size,
    )
    if script:
        launch.join_script(script, settings, invitation or keys, device)
    else:
        launch.join(settings, invitation or keys, device)
