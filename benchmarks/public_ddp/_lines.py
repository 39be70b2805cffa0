"""Finds thinwire's own lines in a host's output, and reads what they say."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

_RANKS = r"thinwire: "
"""A script's progress bar may stand before it on the same line."""
_LAUNCHER = r"^(error: |warning: |stopping: |not sent |each machine that joins |sending |host\d )"
_RESTART = r"^(the script starts again|the script has failed in|unequal batches have failed)"
_WARNING = r"(?<=\d: )(?!(User|Future|Deprecation|PossibleUser)Warning)[A-Z][a-z]+[A-Z]\w+: "
"""Python prints a file, a line and the warning's class. thinwire has classes of its own."""
_OWN = re.compile(f"({_RANKS}|{_LAUNCHER}|{_RESTART}|{_WARNING}).*")
_WAITING = "waits for its own round"


def thinwires_lines(output: Sequence[str], places: Mapping[str, Path]) -> list[str]:
    """Without invitations, and with each of this machine's `places` replaced by its name."""
    lines = []
    for match in filter(None, map(_OWN.search, output)):
        line = re.sub(r"\btw1\w{20,}", "INVITATION", match[0])
        # One place may lie inside another.
        for name in sorted(places, key=lambda name: -len(str(places[name]))):
            line = line.replace(str(places[name]), name)
        lines.append(line)
    return lines


def is_named(path: str, output: Sequence[str]) -> bool:
    """Whether a line says that `--send` would add this path."""
    for line in output:
        names = line.partition("--send adds it): ")[2].split(", ")
        if path in [name.rstrip("/") for name in names]:
            return True
    return False


def has_waited(output: Sequence[str]) -> bool:
    """Whether a line says that the local steps have begun to wait for their rounds."""
    return any(_WAITING in line for line in output)


def choice_of(lines: Sequence[str]) -> str:
    """What `auto` took last: "local steps", "exact steps", or "" if no line says so."""
    choices = re.findall(r"auto (?:chose|changes to|keeps) (.*?)(?:: |$)", "\n".join(lines), re.M)
    if not choices:
        return ""
    return "local steps" if "continuous" in choices[-1] else "exact steps"
