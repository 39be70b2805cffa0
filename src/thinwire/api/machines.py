"""The work behind `thinwire probe`, and the local ranks that it shares with `thinwire doctor`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from thinwire._base.forks import without_processes
from thinwire.errors import InputError
from thinwire.models.times import layers_beside
from thinwire.planner.measure import probe as probes
from thinwire.planner.measure.group import start_processes
from thinwire.planner.measure.links import WireLimits
from thinwire.planner.measure.request import Request


def probe(
    out: Path,
    *,
    layers: Path | None = None,
    json: Path | None = None,
    name: str = "measured",
    force: bool = False,
    model: str = "",
    task: str = "digits",
    batch: int | None = None,
    seconds: float = 1.0,
    **others: Any,
) -> int:
    """Measure this machine, or all ranks of its group, and write a cluster file.

    The arguments are the options of `thinwire probe`; `others` are fields of `Request`.

    Returns:
        1 if something could not be measured, else 0.
    """
    from thinwire.run._tasks.pilot import own_settings

    files = probes.Files(cluster=out, layers=layers or layers_beside(out), json=json, name=name)
    request = Request(
        model=model,
        task=task,
        batch=batch or (32 if model else own_settings(task).batch),
        wire=WireLimits(stream=seconds),
        crowd=max(3.0, 2 * seconds),
        refusal=probes.refusal_of(files, force),
        **others,
    )
    return probes.probe(request, files)


def run_in_processes(count: int, arguments: list[str], farewell: float = 0.0) -> int | None:
    """Repeat a command line in `count` local ranks. None if this process is to do the work."""
    if count and "RANK" in os.environ:
        raise InputError("--processes has no effect in a process that torchrun has started")
    kept = list(without_processes(arguments))
    return start_processes(count, kept, farewell) if count > 1 else None
