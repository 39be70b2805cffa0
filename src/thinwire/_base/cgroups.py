"""Where the limits of this process stand: its cgroup and those above it, version 1 or 2."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/")


def limiting_folders(controller: str, root: Path = ROOT) -> Iterator[Path]:
    """The folders whose limits hold for this process, its own first.

    A container often sees its own group as the top, under a path that only its host has: what isn't
    there is left out.

    Args:
        controller: "cpu" or "memory".
        root: where /proc and /sys lie.
    """
    top, own = root / "sys/fs/cgroup", "/"
    with contextlib.suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text("utf-8").splitlines():
            _, controllers, path = line.split(":", 2)
            if controller in controllers.split(","):
                top, own = top / controller, path
                break
            if not controllers:  # version 2; on a mixed system the controller's own line counts
                own = path
    folder = top / own.strip("/")
    while folder != top:
        if folder.is_dir():
            yield folder
        folder = folder.parent
    yield top


def numbers_in(file: Path) -> list[int]:
    """The whole numbers that a file holds; "max" and a file that isn't there are none."""
    with contextlib.suppress(OSError):
        return [int(word) for word in file.read_text("utf-8").split() if word.isdecimal()]
    return []
