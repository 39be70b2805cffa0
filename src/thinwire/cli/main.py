"""The verbs, and what a failure looks like: one message, one exit code, no traceback.

Exit codes: 0 done, 1 a run failed, 2 bad input, 3 a published claim does not hold, 130
interrupted, 141 nobody read the output.
"""

from __future__ import annotations

import copy
import functools
import io
import os
import sys
from collections.abc import Callable
from typing import Annotated, NoReturn

import click
import typer

from thinwire._base.printing import printable
from thinwire._base.system.processes import run_again_for_scripts
from thinwire._version import __version__
from thinwire.cli._help import ADVICE, Verbs
from thinwire.cli._programs import RunCommand
from thinwire.cli._streams import close_streams, prepare_streams
from thinwire.errors import ThinwireError

_RUN_SCRIPTS = {"run", "serve", "join"}
"""The verbs that may run a user's script in this process."""


def _show_version(asked: bool) -> None:
    if asked:
        print(f"thinwire {__version__}")
        raise typer.Exit


def _options(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None: ...


def _empty_app() -> typer.Typer:
    app = typer.Typer(
        name="thinwire",
        cls=Verbs,
        no_args_is_help=True,
        rich_markup_mode="markdown",
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
        help=ADVICE,
        epilog="To look around, run `thinwire demo`: it needs no network, no GPU and no data. "
        "thinwire is hardly tried on real GPUs, so check yours with `thinwire doctor --share`. "
        "Paths that begin with docs/, examples/ or benchmarks/ are in thinwire's repository, which "
        "pip doesn't install.",
    )
    app.callback()(_options)
    return app


def _app_with_share() -> typer.Typer:
    from thinwire.cli._sharing import share

    app = _empty_app()
    app.command(cls=RunCommand)(share)
    return app


@functools.cache
def _whole_app() -> typer.Typer:
    from thinwire.cli import (
        bench,
        demos,
        describe,
        energy,
        everyday,
        fed,
        machines,
        placing,
        research,
        serving,
        skin,
    )
    from thinwire.cli._sharing import pairs
    from thinwire.cli.comparing import CompareCommand, compare
    from thinwire.cli.plan import plan
    from thinwire.cli.running import launch, run
    from thinwire.cli.simulating import SimulateCommand, simulate

    app = _app_with_share()
    demos.add_to(app)
    app.command()(pairs)
    app.command(cls=CompareCommand)(compare)
    app.command()(plan)
    app.command(cls=SimulateCommand)(simulate)
    app.command(cls=RunCommand)(run)
    app.command()(everyday.report)
    app.command()(everyday.methods)
    serving.add_to(app)
    fed.add_to(app)
    skin.add_to(app)
    describe.add_to(app)
    machines.add_to(app)
    # What follows the hosts file belongs to the script.
    app.command(context_settings={"allow_interspersed_args": False})(launch)
    energy.add_to(app)
    bench.add_to(app)
    placing.add_to(app)
    research.add_to(app)
    return app


def __getattr__(name: str) -> typer.Typer:
    """`app` is made when it is first used, so that `share` starts without the other verbs."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _whole_app()


def main() -> NoReturn:
    """Run the command line and exit with its code."""
    sys.exit(_code())


def _app_for(arguments: list[str]) -> typer.Typer:
    """The app with only the verb that is asked for: typer builds all that it has at each start."""
    verb = arguments[0] if arguments else ""
    if verb == "share":
        return _app_with_share()
    if verb == "run":  # every rank starts by it
        from thinwire.cli.running import run

        app = _empty_app()
        app.command(cls=RunCommand)(run)
        return app
    app = _whole_app()
    narrow = copy.copy(app)
    narrow.registered_groups = [group for group in app.registered_groups if group.name == verb]
    narrow.registered_commands = [
        command
        for command in app.registered_commands
        if verb == (command.name or getattr(command.callback, "__name__", None))
    ]
    return narrow if narrow.registered_groups or narrow.registered_commands else app


def _code() -> int:
    if {*sys.argv[1:2]} & _RUN_SCRIPTS and (code := run_again_for_scripts()) is not None:
        return code
    restore = _as_python_began()
    prepare_streams()
    sys.path.insert(0, os.getcwd())  # for module:Class, as `python -m` would have it
    try:
        result = _app_for(sys.argv[1:])(standalone_mode=False)
    except click.ClickException as error:
        if isinstance(error, click.UsageError) and "Did you mean" in error.message:
            error = click.UsageError(error.message, error.ctx)  # or click suggests it again
        error.show()
        return 2
    except (KeyboardInterrupt, click.Abort):
        print("interrupted", file=sys.stderr)
        return 130
    except BrokenPipeError:  # `thinwire ... | head`
        close_streams()
        return 141
    except ThinwireError as error:
        print(printable(f"error: {error}"), file=sys.stderr)
        return error.exit_code
    if callable(result):  # a user's script, whose errors and interrupts are its own
        restore()
        result()
    return result if isinstance(result, int) else 0


def _as_python_began() -> Callable[[], None]:
    """How to undo what the command line changes in this process from now on."""
    path = list(sys.path)
    excepthook = sys.excepthook
    streams = [(x, x.errors) for x in (sys.stdout, sys.stderr) if isinstance(x, io.TextIOWrapper)]

    def restore() -> None:
        sys.path[:] = path
        sys.excepthook = excepthook
        for stream, errors in streams:
            stream.reconfigure(errors=errors)

    return restore
