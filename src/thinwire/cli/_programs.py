"""What the verbs that run a user's program have in common. `share` loads no other verb's file."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import click
import typer
from typer.core import TyperCommand

from thinwire._base.folders import check_run_folder
from thinwire.errors import InputError
from thinwire.wire._invitations.address import DEFAULT_PORT, parse_outer

OWN_WORDS = "thinwire.own_words"
"""The key in click's `meta` of the words between the verb and the program."""

_ON_HOSTS = (
    "For a DDP script on two PCs, write thinwire run --hosts 2 SCRIPT, which prints the command "
    "for the other PC. Or keep torchrun: torchrun ITS_FLAGS -m thinwire run SCRIPT"
)
_ON_ONE = "For a DDP script on two processes of this PC, write thinwire run --processes 2 SCRIPT"
_PLACING = "nnodes node-rank master-addr master-port rdzv-backend rdzv-endpoint rdzv-id"
_OF_TORCHRUN = dict.fromkeys(_PLACING.split(), _ON_HOSTS) | dict.fromkeys(
    ["nproc-per-node", "standalone"], _ON_ONE
)


def _checked_addresses(texts: list[str] | None) -> list[str]:
    """A slip is refused at once, and not when the invitation is made."""
    for text in texts or ():
        parse_outer([text], DEFAULT_PORT)
    return list(texts or ())


AddressOption = Annotated[
    list[str],
    typer.Option(
        callback=_checked_addresses,
        metavar="HOST[:PORT]",
        help="The address for the invitation, if the others reach this PC through a forwarded or "
        "mapped port, as on a rented GPU. Default: this PC's addresses.",
    ),
]

VerboseOption = Annotated[
    bool,
    typer.Option(
        "--verbose",
        help="For a script's ranks, also print what thinwire does on this machine, and why. The "
        "log always has these lines.",
    ),
]

PairOption = Annotated[
    bool,
    typer.Option(
        "--pair",
        help="Agree that PCs which join this run with --stay also get this PC's later runs and "
        "their files, without an invitation. `thinwire pairs` lists and revokes that.",
    ),
]


class RunCommand(TyperCommand):
    """`run` and `share`: what follows a script on the command line belongs to the script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """See click."""
        if (start := self._program_at(ctx, args)) is not None:
            ctx.meta[OWN_WORDS] = args[:start]
            args = [*args[:start], "--", *args[start:]]
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if cure := _OF_TORCHRUN.get(error.option_name.replace("_", "-").removeprefix("--")):
                raise InputError(f"{error.option_name} is torchrun's. {cure}") from None
            raise

    def invoke(self, ctx: click.Context) -> object:
        """These verbs write their report only at the end, so its folder is checked here."""
        if out := ctx.params.get("out"):
            check_run_folder(Path(out), self.name or "")
        return super().invoke(ctx)

    def _program_at(self, ctx: click.Context, args: list[str]) -> int | None:
        """The place of the first word after the options, if it begins a program."""
        options = [p for p in self.get_params(ctx) if isinstance(p, click.Option)]
        with_value = [name for option in options if not option.is_flag for name in option.opts]
        place = 0
        while place < len(args) and args[place].startswith("-") and args[place] not in ("-m", "--"):
            place += 2 if args[place] in with_value else 1
        if place >= len(args) or args[place] == "--":
            return None
        on_hosts = any(word.partition("=")[0] == "--hosts" for word in args[:place])
        return place if on_hosts or self.name == "share" or is_program(args[place]) else None


def is_program(word: str) -> bool:
    """Whether a word begins a program, and is not a cluster."""
    from thinwire.run.program import PYTHON, Program

    if word == "-m" or word.endswith((".py", ".ipynb", ".sh")) or word in ("sh", "bash"):
        return True
    if PYTHON.fullmatch(Path(word).name) or Program(target=word).tool is not None:
        return True
    return Path(word).is_file() and Path(word).read_bytes().startswith(b"#!")
