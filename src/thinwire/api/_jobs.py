"""Comparisons and simulations in this process, for the command line and the Python functions.

torch is imported late, so that the fork server and the thread count can be set up first.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from thinwire._base import forks
from thinwire.api._arguments import parse_seeds
from thinwire.errors import InputError
from thinwire.report import read_record
from thinwire.run._tasks import example

if TYPE_CHECKING:
    from thinwire.run._simulated.script import Scripting
    from thinwire.run._tasks.compare import Outcome


def compare_task(
    out: Path | None, console: Console, *, seeds: int | str | Sequence[int] | None, **asked: Any
) -> Outcome:
    """Compare methods on a task. `asked` has the fields of `Comparing`."""
    if isinstance(seeds, int | str):
        seeds = parse_seeds(str(seeds))
    if not any(name.startswith("__main__:") for name in (asked["task"], *asked["methods"])):
        forks.start_server()  # imports torch for the runs' processes while this one does
    from thinwire.run._tasks.compare import compare, with_defaults

    request = with_defaults(seeds=None if seeds is None else tuple(map(int, seeds)), **asked)
    return compare(request, out, console)


def compare_script(
    methods: Sequence[str], target: str | None, console: Console, parts: str, **script: Any
) -> Outcome:
    """Run a script once with each method. `script` has the arguments of `simulate_script`."""
    from thinwire.run._simulated import compare_script as comparing

    return comparing.compare_script(_scripting(**script), methods, target, console, parts=parts)


def resume_comparison(folder: Path, processes: int, console: Console) -> Outcome:
    """Finish a stopped comparison of a task or a script."""
    record = read_record(folder)
    if record.header.settings.keys() >= {"script", "specs"}:
        if processes:
            raise InputError("--processes has no effect with a script: each worker is a process")
        from thinwire.run._simulated.compare_script import resume_script

        return resume_script(record, console)
    forks.start_server()
    from thinwire.run._tasks.compare import resume

    return resume(folder, console, processes)


def simulate_script(command: Sequence[str], cluster: str, **options: Any) -> None:
    """Run a script and its arguments on a virtual cluster, with the options of `Scripting`."""
    from thinwire.run._simulated.script import run_script

    run_script(_scripting(command, cluster, **options))


def _scripting(command: Sequence[str], cluster: str, **options: Any) -> Scripting:
    from thinwire.run._simulated.script import Scripting

    cluster, script = cluster or example.CLUSTER, Path(command[0])
    return Scripting(cluster=cluster, script=script, arguments=tuple(command[1:]), **options)
