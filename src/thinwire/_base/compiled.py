"""Whether numba's cache has the kernels of `compress`, for a launcher that imports no numba.

Asking numba would take a core for seconds at every start. So whoever has loaded all kernels leaves
a note. A note that is wrong or missing only costs time.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import socket
import sys
from pathlib import Path

from thinwire._base.files import write_whole

_FOLDER = Path(__file__).parents[1] / "compress"


def are_compiled() -> bool:
    """Whether the kernels were loaded before, with today's code, numba, host and cache."""
    with contextlib.suppress(OSError):
        return _note().read_bytes() == _conditions()
    return False


def note_compiled() -> None:
    """All kernels have been loaded, or numba has turned out not to work."""
    with contextlib.suppress(OSError):
        _note().parent.mkdir(parents=True, exist_ok=True)
        write_whole(_note(), _conditions())


def _note() -> Path:
    """It lies with numba's files, and so is deleted with them."""
    folder = os.environ.get("NUMBA_CACHE_DIR") or _FOLDER / "__pycache__"
    return Path(folder, f"thinwire-kernels.{sys.implementation.cache_tag}")


def _conditions() -> bytes:
    numba = importlib.util.find_spec("numba")
    files = [*sorted(_FOLDER.glob("_numba*.py")), *([numba.origin] if numba else [])]
    times = [f"{file} {os.stat(file).st_mtime_ns}" for file in files if file]
    # Hosts with other processors may share one installation.
    return os.fsencode("\n".join([socket.gethostname(), *times]))
