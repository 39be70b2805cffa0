"""`thinwire fed train`."""

from __future__ import annotations

import typer

__all__ = ["add_to"]


def add_to(group: typer.Typer) -> None:
    """Add the verbs to the command line."""
