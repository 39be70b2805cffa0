"""Intel's and AMD's processors: the counters of Linux' powercap tree, packages and memory.

A package holds its cores, and `psys` holds the packages: only `package-*` and `dram` are counted.
Some AMD processors show their socket's counter once for each die; it is counted once.
"""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path

from thinwire.energy.meter import Unmeasurable
from thinwire.energy.tracks import Source

POWERCAP = Path("/sys/class/powercap")

_ZONE = re.compile(r"intel-rapl:(\d+)(:\d+)?")  # not intel-rapl-mmio, which counts the same again
_SAME = 0.1
"""Joules by which a mirror may lag. Separate counters are kilojoules apart."""

_INTERVAL = 60.0
"""Seconds: a counter begins again after 15 minutes at 300 W."""


def rapl_sources(root: Path | None = None) -> tuple[list[Source], list[str]]:
    """A sensor for each package and its memory, and why others have none.

    Args:
        root: the folder of the zones; None: `POWERCAP`.
    """
    root = root or POWERCAP
    sources: list[Source] = []
    sockets, reasons = [], []
    for zone in sorted(root.glob("intel-rapl:*"), key=lambda path: path.name):
        found = _ZONE.fullmatch(zone.name)
        if found is None:
            continue
        try:
            name = (zone / "name").read_text("utf-8").strip()
            if not name.startswith("package") and name != "dram":
                continue
            source = _source(zone, name if name != "dram" else f"dram-{found[1]}")
            package = root / f"intel-rapl:{found[1]}/name"
            owner = package.read_text("utf-8").strip() if package.exists() else zone.name
            socket = owner.partition("-die-")[0], name == "dram"
            for i, first in enumerate(sources):
                if sockets[i] == socket and _mirrors(first, source):
                    note = f"{first.name}: other dies show the same counter, which is counted once"
                    sources[i] = replace(first, notes=[note].copy)
                    break
            else:
                sources.append(source)
                sockets.append(socket)
        except (OSError, Unmeasurable) as error:
            reasons.append(f"processor: {error}")
    if not sources and not reasons:
        reasons = [f"processor: no energy counter in {root} (few virtual machines have one)"]
    return sources, list(dict.fromkeys(reasons))


def _mirrors(first: Source, second: Source) -> bool:
    """A mirror reads between two readings of the original. Tried twice, in case it wraps."""
    return any(first.read() - _SAME <= second.read() <= first.read() + _SAME for _ in range(2))


def _source(zone: Path, name: str) -> Source:
    def joules() -> float:
        return _microjoules(zone / "energy_uj") / 1e6

    joules()
    try:
        wrap = _microjoules(zone / "max_energy_range_uj") / 1e6
    except Unmeasurable:
        wrap = math.nan
    return Source(
        name=name,
        how="RAPL's energy counter",
        kind="counter",
        read=joules,
        update=0.001,
        interval=_INTERVAL,
        wrap=wrap,
    )


def _microjoules(file: Path) -> int:
    try:
        return int(file.read_text("utf-8"))
    except PermissionError:
        raise Unmeasurable(
            f"{file.name} is for root only: run as root, or let a group read "
            f"{file.parent.parent}/*/energy_uj"
        ) from None
    except (OSError, ValueError) as error:
        raise Unmeasurable(f"{file} can't be read: {error}") from None
