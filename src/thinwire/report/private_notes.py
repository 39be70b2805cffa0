"""Notes that name files or patients. A run's folder has them only in report.html.

The page is therefore also their store: a new page takes them over from the old one.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire._base.files import write_whole
from thinwire.report.pages import fill
from thinwire.report.svg import items_of


def write_private_notes(folder: Path, notes: Sequence[str]) -> None:
    """Write a page that has only these notes, until the whole report replaces it."""
    page = fill("private_notes.html", private_notes=notes)
    write_whole(folder / "report.html", page.encode(errors="replace"))


def read_private_notes(folder: Path) -> list[str]:
    """Those of the folder's page; none if it has been removed."""
    try:
        page = (folder / "report.html").read_text("utf-8", errors="replace")
    except OSError:
        return []
    return items_of(page, "private-notes")
