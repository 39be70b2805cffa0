"""The list from its first to its last work."""

from __future__ import annotations

import platform
import re
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from thinwire.energy import Meter, measured
from thinwire.errors import InputError
from thinwire.planner.bench.card import Card, list_name
from thinwire.planner.bench.measure import Row, fastest, measure
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.networks import networks
from thinwire.planner.bench.operations import operations
from thinwire.planner.bench.work import Work


def works(device: torch.device, only: str = "") -> list[Work]:
    """The list for a device.

    Args:
        device: a processor has sizes of its own.
        only: parts of names or kinds, separated by commas; "": all.

    Raises:
        InputError: one of them names nothing.
    """
    large = device.type != "cpu"
    return select([*operations(large=large), *networks(large=large)], only)


def select(found: Sequence[Work], only: str) -> list[Work]:
    """Those of some works that `only` names; see `works`."""
    texts = [f"{work.kind} {work.name}".lower() for work in found]
    parts = [part.strip() for part in only.lower().split(",") if part.strip()] or [""]
    for part in parts:
        if not any(part in text for text in texts):
            kinds = dict.fromkeys(work.kind for work in found)
            what, valid = ("kinds", kinds) if len(kinds) > 1 else ("valid", [w.name for w in found])
            raise InputError(f"only = {part!r}: no such workload; {what}: {', '.join(valid)}")
    return [w for w, text in zip(found, texts, strict=True) if any(p in text for p in parts)]


def run_list(
    chosen: Sequence[Work],
    device: torch.device,
    modes: Sequence[Mode],
    seconds: float,
    meter: Meter,
    say: Callable[[str], None] = lambda text: None,
    passes: int = 1,
) -> Card:
    """Measure works one after the other.

    Args:
        chosen: see `works`.
        device: where.
        modes: each for all works.
        seconds: for each row, and for the power at rest before them.
        meter: of the device.
        say: told before each row.
        passes: through the whole list, which share the seconds; see `fastest`.
    """
    with measured(meter) as idle:
        time.sleep(seconds)
    cases = [(work, mode) for mode in modes for work in chosen]
    rows: list[list[Row]] = [[] for _ in cases]
    for done, (work, mode) in enumerate(cases * passes):
        say(f"{done + 1} of {passes * len(cases)}: {work.name}, {mode}")
        rows[done % len(cases)].append(measure(work, device, mode, seconds / passes, meter))
    about = {
        "torch": torch.__version__,
        "threads": torch.get_num_threads(),
        "python": platform.python_version(),
    }
    if device.type == "cuda":
        about["runtime"] = torch.version.hip or torch.version.cuda
        about["cudnn"] = torch.backends.cudnn.version()
    return Card(
        device=_name(device),
        about=about,
        rows=tuple(map(fastest, rows)),
        list_=list_name(large=device.type != "cpu"),
        idle_watts=idle.energy.watts,
        meter=idle.energy.how or str(idle.energy),
    )


def _name(device: torch.device) -> str:
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    info = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.+)", info.read_text("utf-8")) if info.exists() else None
    return f"{device.type} ({model[1] if model else platform.machine()})"
