"""The page that names files and patients and shows test images.

It lies beside the output folder of a training on images, so that the folder can be handed on.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from thinwire._base.outputs import check_output, refuse_existing, write_output
from thinwire.errors import InputError
from thinwire.report.pages import fill

_OPTION = "the private report"

_JOB = "private report"
"""The same for all trainings, or the page of a deleted folder would bar that folder's name."""


def private_path(folder: Path) -> Path:
    """Where the private page of an output folder lies.

    >>> private_path(Path("runs/model")).as_posix()
    'runs/model-private.html'
    """
    return _beside(folder, "-private.html")


def _beside(folder: Path, ending: str) -> Path:
    if folder.name in ("", ".."):
        folder = Path(os.path.abspath(folder))
    return folder.parent / f"{folder.name}{ending}"


def check_private_page(folder: Path) -> None:
    """Refuse, before the training, a file that is in the page's way."""
    if os.path.lexists(path := private_path(folder)):
        check_output(_OPTION, path, _JOB)


def write_private_page(folder: Path, page: str) -> str:
    """Write the page, and return a line that says where it is, or why there is none."""
    try:
        write_output(_OPTION, private_path(folder), _JOB, page.encode(errors="replace"))
    except InputError as error:  # a container may be allowed to write only into the folder
        return f"Left out is {error}"
    return f"Private report, with names or test images: {private_path(folder)}"


def federated_page(notes: Sequence[str], shown: Mapping[str, Any]) -> str:
    """The page of `fed train`, with its whole notes and the result of `vision.examples`."""
    return fill("federated_private.html", notes=notes, shown=shown)


def move_private_files(folder: Path) -> str:
    """Move out what `fed train` kept in its folder up to 0.11.0. Returns a line if it did."""
    page = ""
    with contextlib.suppress(OSError):
        page = (folder / "report.html").read_text("utf-8", errors="replace")
    is_ours = "<title>thinwire: federated training" in page
    has_pictures = is_ours and "data:image/jpeg" in page
    names = []
    if has_pictures or (is_ours and "<b>Private.</b>" in page):
        names.append("report.html")
    pictures = folder / "predictions"
    if (pictures / "examples.json").exists() or (has_pictures and pictures.is_dir()):
        names.append("predictions")
    if not names:
        return ""
    target = _beside(folder, "-private")
    refuse_existing(_OPTION, target, names)
    try:
        target.mkdir(exist_ok=True)
        for name in names:
            shutil.move(folder / name, target / name)
    except OSError as error:
        raise InputError(
            f"{folder} has private files, and {target} cannot be written ({error.strerror}): move "
            f"{' and '.join(names)} out of the folder"
        ) from None
    return f"Moved to {target}, because of names or test images: {', '.join(names)}"
