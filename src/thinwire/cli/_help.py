"""The root command: orders the verbs of `--help`, refuses those that this machine can't run, and
keeps the help of positional arguments, which typer 0.20 loses with click 8.5."""

from __future__ import annotations

import inspect

import click
from typer.core import TyperArgument, TyperGroup
from typer.utils import get_params_from_function

from thinwire._base.system.kind import refuse_windows

ADVICE = """\
Train PyTorch models sooner on slow networks and uneven machines, without changing the script.

* A script for several ranks, on a slow link or uneven machines: \
`thinwire run --hosts 2 ddp.py`; `--method` takes ASHL, gTop-k, LAGS, OD-SGD, SAPS or another method

* A script for one GPU, to keep its training: `thinwire share --devices all train.py` \
for more GPUs; `thinwire share train.py` and `thinwire join` for more PCs

* A language model that fits on no machine: `thinwire run --hosts 2 --split train.py`

* Many machines across the Internet: `thinwire serve --listen 0.0.0.0 --method auto train.py`

* A cluster: your torchrun line, with `-m thinwire run` before the script

* Images that stay at their sites: `thinwire fed train photos`

* Not sure that it will help: `thinwire plan --model gpt2 --nodes 2 --link 100mbit`
"""
"""The beginning of `--help`. The manual's table of the ways to train has the same rows."""

_NEED_POSIX = {
    "launch": "train with thinwire run --hosts",
    "energy sweep": "",
    "energy restore": "",
}
"""The verbs that can't work on Windows, and what to do there instead."""

_WITH_ANY_TORCH = {"share", "join", "demo", "pairs", "report", "doctor"}
"""The verbs that work with the oldest torch that the package admits. `join` asks by its run."""

_PANELS = {
    "Train": ("run", "join", "demo", "share", "serve", "pairs", "report"),
    "Published systems: run them, and test their claims": (
        "reproduce",
        "methods",
        "fed",
        "skin",
        "energy",
        "bench",
        "place",
        "cite",
    ),
    "Decide": ("plan", "compare", "simulate"),
    "Check your machines": ("doctor", "probe"),
    "Other tools": ("launch", "model", "check", "topology"),
}
"""The verbs as `--help` shows them, the core first."""

_PANEL_OF = {verb: title for title, verbs in _PANELS.items() for verb in verbs}


class Verbs(TyperGroup):
    """The root command."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """See click."""
        return sorted(self.commands, key=list(_PANEL_OF).index)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """See click."""
        for verb in {args[0], " ".join(args[:2])} & _NEED_POSIX.keys():
            if not {*args} & {*ctx.help_option_names}:
                refuse_windows(f"thinwire {verb}", _NEED_POSIX[verb])
        if args[0] in _PANEL_OF.keys() - _WITH_ANY_TORCH and not {*args} & {*ctx.help_option_names}:
            from thinwire._base.installing import refuse_old_torch  # `share` starts without it

            refuse_old_torch(f"thinwire {args[0]}")
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """See click."""
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            vars(command)["rich_help_panel"] = _PANEL_OF[cmd_name]
            _restore(command)
        return command


def _restore(command: click.Command) -> None:
    for each in command.commands.values() if isinstance(command, click.Group) else ():
        _restore(each)
    for param in command.params:
        if isinstance(param, TyperArgument) and command.callback and not param.help:
            declared = get_params_from_function(inspect.unwrap(command.callback))
            param.help = getattr(declared[param.name or ""].default, "help", None)
