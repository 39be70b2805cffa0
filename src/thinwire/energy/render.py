"""Curves on the terminal."""

from __future__ import annotations


def percent(part: float) -> str:
    """One decimal.

    >>> percent(0.2041)
    '20.4 %'
    """
    return f"{100 * part:.1f} %"
