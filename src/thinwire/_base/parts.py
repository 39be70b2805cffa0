"""The values of `--parts`, which says how the work of a step is divided."""

from __future__ import annotations

import math
from typing import Literal, TypeAlias

from thinwire.errors import InputError

Parts: TypeAlias = Literal["auto", "equal"] | tuple[float, ...]
"""The ranks' shares of each global batch: measured, equal, or in fixed proportions."""


def parse_parts(text: str) -> tuple[float, ...]:
    """Read the value of `--parts` under `share`.

    >>> parse_parts("2:1")
    (2.0, 1.0)
    """
    if parts := _proportions(text):
        return parts
    raise InputError(
        f"--parts {text!r}: give a number above 0 for each machine, this one's first, as in 2:1"
    )


def parse_rank_parts(text: str, num_ranks: int | None = None) -> Parts:
    """Read the value of `--parts` under `run` and `compare`.

    Args:
        text: the flag's value.
        num_ranks: the number of ranks, if it is known already.

    >>> parse_rank_parts("3:1", 2), parse_rank_parts("auto")
    ((3.0, 1.0), 'auto')
    """
    word = text.strip().lower()
    if word in ("auto", "equal"):
        return word
    parts = _proportions(text)
    if not parts:
        raise InputError(
            f"--parts {text!r}: give auto, equal, or a number above 0 for each rank, as in 3:1"
        )
    if num_ranks is not None and len(parts) != num_ranks:
        raise InputError(
            f"--parts {text} has {len(parts)} numbers for {num_ranks} "
            f"rank{'s' * (num_ranks > 1)}. Give one for each rank, or take --parts auto"
        )
    return parts


def _proportions(text: str) -> tuple[float, ...]:
    """Two or more positive numbers between colons; none if the text is anything else."""
    try:
        parts = tuple(float(word) for word in text.split(":"))
    except ValueError:
        return ()
    if len(parts) < 2 or min(parts) <= 0 or not math.isfinite(sum(parts)):
        return ()
    return parts
