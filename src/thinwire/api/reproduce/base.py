"""The contract of a reproduction: what is published, and how to find out whether it holds."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Protocol

from thinwire.api.reproduce.line import Line, Result
from thinwire.errors import InputError
from thinwire.methods import Paper


class Reproduction(Protocol):
    """One published result, in a file of its own; `REPRODUCTIONS` lists the built-in ones.

    `run` takes no settings: what is reproduced is fixed by the publication. It must be
    deterministic, take two minutes at most on two cores, and print nothing.

    Attributes:
        name: as on the command line.
        title: one line.
        paper: where it was published.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    paper: ClassVar[Paper]

    def run(self) -> Result:
        """The published figures beside ours."""
        ...


def with_data(reproduction: Reproduction, folder: Path) -> Reproduction:
    """The same with data of the user's: one that can take them is a dataclass with a field `data`.

    Raises:
        InputError: it takes none, or there is no such folder.
    """
    if "data" not in getattr(reproduction, "__dataclass_fields__", {}):
        raise InputError(f"--data has no effect with {reproduction.name}")
    if not folder.is_dir():
        raise InputError(f"--data {folder}: there is no such folder")
    return replace(reproduction, data=folder)  # pyright: ignore[reportArgumentType]


def result_of(
    reproduction: Reproduction,
    lines: Iterable[Line],
    notes: Iterable[str] = (),
    untested: Iterable[str] = (),
) -> Result:
    """What a reproduction found, under its own name, title and source.

    Args:
        reproduction: whose.
        lines: see `Result`.
        notes: see `Result`.
        untested: see `Result`.
    """
    return Result(
        name=reproduction.name,
        title=reproduction.title,
        source=reproduction.paper.cite(),
        lines=tuple(lines),
        notes=tuple(notes),
        untested=tuple(untested),
    )
