"""What `compare`, `simulate` and `run` share in reading their command lines."""

from __future__ import annotations

import itertools
import os
from collections.abc import Collection, Sequence

import typer
from click.core import ParameterSource

from thinwire.cluster import PRESETS
from thinwire.errors import InputError


def cluster_and_script(words: Sequence[str] | None, option: str) -> tuple[str, list[str]]:
    """Split `[CLUSTER] [SCRIPT.py [ARGS]...]`.

    Args:
        words: the arguments.
        option: the value of --cluster, or "".

    >>> cluster_and_script(["office", "train.py", "-v"], ""), cluster_and_script(["a.py"], "office")
    (('office', ['train.py', '-v']), ('office', ['a.py']))
    """
    if not words or words[0].endswith(".py"):
        return option, list(words or ())
    cluster, *command = words
    if option:
        raise InputError(f"--cluster {option} has no effect: the cluster is {cluster}")
    if command and not command[0].endswith(".py"):
        raise InputError(
            f"{command[0]!r} follows the cluster {cluster!r}, but is not a script (.py)"
        )
    return cluster, command


def refuse_late_cluster(verb: str, args: Sequence[str]) -> None:
    """A cluster after the script would go to the script, which would run on the default one."""
    for script, word in itertools.pairwise(itertools.takewhile("--".__ne__, args)):
        if script.endswith(".py") and (word in PRESETS or word.endswith(".toml")):
            raise InputError(
                f"the cluster comes first: thinwire {verb} {word} {script}. If {word} is the "
                "script's argument, put -- before it"
            )


def refuse_others(context: typer.Context, allowed: Collection[str], where: str) -> None:
    """Raise an InputError for a parameter that was typed and is not among those allowed."""
    for param in context.command.params:
        name = param.name or ""
        typed = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        value = context.params.get(name)
        if typed and name not in allowed and value not in (None, (), []):
            shown = param.opts[0] if param.param_type_name == "option" else context.params[name][0]
            raise InputError(f"{shown} has no effect {where}")


def one_thread_a_rank() -> None:
    """As torchrun does. Call it before torch is imported: the ranks are copies of this process."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")
