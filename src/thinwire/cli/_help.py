"""The root command: refuses verbs on Windows, and keeps the help of positional arguments, which
typer 0.20 loses with click 8.5."""

from __future__ import annotations

import inspect

import click
from typer.core import TyperArgument, TyperGroup
from typer.utils import get_params_from_function

from thinwire._base.posix import refuse_windows

_NEED_POSIX = {
    "compare", "simulate", "run", "serve", "join", "doctor", "probe", "launch",
    "fed train", "fed server", "fed client", "energy sweep", "energy restore",
}  # fmt: skip


class Verbs(TyperGroup):
    """The root command."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """See click."""
        if {args[0], " ".join(args[:2])} & _NEED_POSIX and not {*args} & {*ctx.help_option_names}:
            refuse_windows()
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """See click."""
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            _restore(command)
        return command


def _restore(command: click.Command) -> None:
    for each in command.commands.values() if isinstance(command, click.Group) else ():
        _restore(each)
    for param in command.params:
        if isinstance(param, TyperArgument) and command.callback and not param.help:
            declared = get_params_from_function(inspect.unwrap(command.callback))
            param.help = getattr(declared[param.name or ""].default, "help", None)
