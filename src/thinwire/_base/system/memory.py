"""How much memory this machine has, and how much of it this process holds and may take."""

from __future__ import annotations

import contextlib
import math
import os
import sys
from pathlib import Path

import psutil

from thinwire._base.cgroups import ROOT, limiting_folders, numbers_in

_MEMORY_FILES = (
    ("memory.max", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
)
"""Limit and use, by version 2 and version 1 of cgroups."""
_FILES = ("active_file", "inactive_file")


def memory_facts(root: Path = ROOT) -> tuple[int, int]:
    """Total and available bytes, within the limits of a container or batch job."""
    sizes = {}
    with contextlib.suppress(OSError):
        for line in (root / "proc/meminfo").read_text("ascii").splitlines():
            key, _, rest = line.partition(":")
            sizes[key] = int(rest.split()[0]) * 1024
    total, available = sizes.get("MemTotal", 0), sizes.get("MemAvailable", 0)
    if root == ROOT and sys.platform != "linux":
        total, available = psutil.virtual_memory()[:2]
    for folder in limiting_folders("memory", root):
        for limit_file, used_file in _MEMORY_FILES:
            for limit in numbers_in(folder / limit_file):
                used = sum(numbers_in(folder / used_file)) - _page_cache(folder)
                total = min(total, limit)
                available = min(available, max(0, limit - used))
    return total, available


def _page_cache(folder: Path) -> int:
    """Bytes of cached files, which the system frees on demand."""
    found: dict[str, int] = {}
    with contextlib.suppress(OSError):
        for line in (folder / "memory.stat").read_text("ascii").splitlines():
            key, _, value = line.partition(" ")
            found[key] = int(value)
    # Version 1 counts the groups below only in the totals.
    return sum(found.get(f"total_{key}", found.get(key, 0)) for key in _FILES)


def installed_memory() -> int:
    """Bytes of the whole machine."""
    if sys.platform == "win32":
        return psutil.virtual_memory().total
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def process_memory(peak: bool = False) -> int:
    """Bytes of memory that this process holds, now or at most so far."""
    if sys.platform == "linux":
        return _status("VmHWM" if peak else "VmRSS")
    info = psutil.Process().memory_info()
    if not peak:
        return info.rss
    if sys.platform == "win32":
        return info.peak_wset
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss  # bytes on macOS


def memory_within_ulimit() -> float:
    """Bytes that `ulimit -d` and `ulimit -v` leave this process. Only Linux enforces them."""
    if sys.platform != "linux":
        return math.inf
    import resource

    limits = {"VmData": resource.RLIMIT_DATA, "VmSize": resource.RLIMIT_AS}
    soft = {key: resource.getrlimit(limit)[0] for key, limit in limits.items()}
    return min((v - _status(key) for key, v in soft.items() if v >= 0), default=math.inf)


def _status(key: str) -> int:
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/status").read_bytes().splitlines():
            if line.startswith(f"{key}:".encode()):
                return int(line.split()[1]) * 1024
    return 0
