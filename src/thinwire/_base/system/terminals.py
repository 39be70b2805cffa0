"""What this system's terminals can do."""

from __future__ import annotations

import os
from typing import Any

from thinwire._base.system import kind

IS_VT100 = not kind.WINDOWS
"""Whether a terminal obeys the codes that move its cursor, and begins a new row only with the
character after the last column. Windows' old console does neither."""


def columns_of(stream: Any) -> int:
    """The width of the terminal that shows a stream; 0 for a pipe or file, and if it is unknown."""
    try:
        return os.get_terminal_size(stream.fileno()).columns
    except (AttributeError, OSError, ValueError):
        return 0
