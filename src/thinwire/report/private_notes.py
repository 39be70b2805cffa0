"""Notes that name files or patients. A run's folder has them only in report.html.

The page is therefore also their store: a new page takes them over from the old one.
"""

from __future__ import annotations

import html
import re
from collections.abc import Sequence
from pathlib import Path

from thinwire._base.files import write_whole
from thinwire.report.pages import fill

_LIST = re.compile(r'<div id="private-notes">(.*?)</div>', re.DOTALL)
_ITEM = re.compile(r"<li>(.*?)</li>", re.DOTALL)


def write_private_notes(folder: Path, notes: Sequence[str]) -> None:
    """Write a page that has only these notes, until the whole report replaces it."""
    page = fill("private_notes.html", private_notes=notes)
    write_whole(folder / "report.html", page.encode(errors="replace"))


def read_private_notes(folder: Path) -> list[str]:
    """Those of the folder's page; none if it has been removed."""
    try:
        listed = _LIST.search((folder / "report.html").read_text("utf-8", errors="replace"))
    except OSError:
        return []
    return [html.unescape(item) for item in _ITEM.findall(listed[1])] if listed else []
