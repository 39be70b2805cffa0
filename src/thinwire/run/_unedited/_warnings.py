"""Shows each of thinwire's warnings once on a host, as a line like its others.

Python would show one for each rank, with the path and a line of thinwire's source. It also forgets
what it has shown whenever a library changes the filters, which some do in every step.
"""

from __future__ import annotations

import hashlib
import re
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from thinwire._base import log
from thinwire._base.observing import tell
from thinwire._base.patching import patch

_PASSING_ON = ("warnings", "_py_warnings", "thinwire._base.patching")
"""The modules between a call of `warnings.warn` and `show`."""


def show_warnings_once(folder: str) -> None:
    """Take over the display of thinwire's warnings. The script's filters still apply to them.

    Args:
        folder: Where the ranks of this host note what they have shown. Without one, each rank
            shows a warning once.
    """
    shown: set[str] = set()

    def show(plain: Any, message: Any, category: type, *args: Any, **kwargs: Any) -> None:
        if not _is_thinwires(sys._getframe(1)):
            plain(message, category, *args, **kwargs)
            return
        name = "Warning" if category is UserWarning else category.__name__
        text = f"{name}: {str(message).removeprefix('thinwire: ')}"
        # Another rank, step or epoch doesn't make another warning.
        kind = re.sub(r"\b(rank|step|epoch) \d+", r"\1", text)
        if kind not in shown and _is_first_on_host(folder, kind):
            tell(text)
        else:
            log.said(text)
        shown.add(kind)

    patch("warnings.showwarning", show)


def _is_thinwires(frame: FrameType | None) -> bool:
    """Whether thinwire has called `warnings.warn`. Many of its warnings are plain UserWarnings that
    point at the script's line, so only the caller tells."""
    while frame is not None and frame.f_globals.get("__name__") in _PASSING_ON:
        frame = frame.f_back
    if frame is None or not frame.f_globals.get("__name__", "").startswith("thinwire."):
        return False
    return "warnings" in frame.f_code.co_names  # or an operation of torch has warned, in C


def _is_first_on_host(folder: str, kind: str) -> bool:
    if not folder:
        return True
    digest = hashlib.blake2b(kind.encode(errors="replace"), digest_size=8).hexdigest()
    try:
        Path(folder, f"warned-{digest}").touch(exist_ok=False)
    except OSError as error:
        return not isinstance(error, FileExistsError)  # on a full disk, better twice than never
    return True
