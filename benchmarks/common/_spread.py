"""Repeated measurements in one cell of a table."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median


def spread(values: Sequence[float]) -> str:
    """The median, then the range."""
    return f"{median(values):.3g} ({min(values):.3g} to {max(values):.3g})"
