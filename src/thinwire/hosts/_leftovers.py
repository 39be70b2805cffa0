"""Checkpoints that a joiner still has, although the first host's user has removed them.

Ranks resume from a checkpoint that any host has. A user who deletes the output folder to start
over doesn't think of the joiner's folder, and the old training would go on without a word.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from thinwire.errors import InputError
from thinwire.hosts._selection import Selection

SET_ASIDE = ".set-aside"

_CHECKPOINT = re.compile(r"checkpoint[-_]\d+|\d+-step-\d+-[0-9a-f]+|.+\.ckpt")
"""The names of the Trainer's, Accelerate's, thinwire's and Lightning's."""


def checkpoints_below(folder: Path) -> Iterator[str]:
    """The checkpoints in a joiner's folder, by their paths there."""
    for parent, folders, files in os.walk(folder):
        for name in filter(_CHECKPOINT.fullmatch, [*folders, *files]):
            yield Path(parent, name).relative_to(folder).as_posix()
        folders[:] = [f for f in folders if not (f.startswith(".") or _CHECKPOINT.fullmatch(f))]


def removed_here(checkpoints: Sequence[str]) -> list[int]:
    """The positions of those among a joiner's checkpoints that the first host lacks."""
    selection = Selection(Path.cwd())
    return [
        index
        for index, name in enumerate(checkpoints)
        if _CHECKPOINT.fullmatch(name.rpartition("/")[2])
        and not os.path.lexists(selection.path_of(name))
    ]


def set_aside(folder: Path, checkpoints: Sequence[str]) -> None:
    """Move them to where no script looks, in place of those that were moved there before."""
    shutil.rmtree(folder / SET_ASIDE, ignore_errors=True)
    for name in checkpoints:
        try:
            (target := folder / SET_ASIDE / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).rename(target)
        except OSError as error:
            raise InputError(f"{folder / name} can't be moved: {error.strerror}") from None
