"""What `run` needs of an environment: a torch on which ranks train, and the compiled kernels."""

from __future__ import annotations

import tempfile
from pathlib import Path

import torch

from thinwire._base import compiling
from thinwire._base.installing import TESTED_TORCH, install_command, refuse_old_torch
from thinwire.api._doctor.needs import Section
from thinwire.api._doctor.runs import RunError, run_two_ranks
from thinwire.compress._native import load_all
from thinwire.errors import InputError
from thinwire.planner.measure.results import Finding

_WEIGHT = -1.5
"""What `ddp_script.py` must end with."""


def examine_ranks() -> Section:
    """The part of `thinwire doctor` about `run`. Blocks."""
    lines = ["for thinwire run:"]
    try:
        refuse_old_torch("it")
    except InputError as error:
        return [*lines, f"  {error}"], []
    findings = []
    for facts, problems in (_release(), _kernels(), _step()):
        lines += [f"  {fact}" for fact in facts]
        findings += problems
    return lines, findings


def _release() -> Section:
    release = ".".join(torch.__version__.split(".")[:2])
    if release in TESTED_TORCH:
        return [f"torch {release} has been tested"], []
    return [f"torch {release} has not been tested, unlike {', '.join(TESTED_TORCH)}"], []


def _kernels() -> Section:
    load_all()
    if not compiling.failures:
        return ["the compiled kernels load"], []
    finding = Finding(
        level="look",
        topic="run",
        what=f"the compiled kernels don't load: {compiling.failures[0]}",
        why="without them, coding the updates takes several times as long",
        todo=f"if numba is broken, run {install_command('--upgrade', 'numba')}",
    )
    return ["the compiled kernels don't load"], [finding]


def _step() -> Section:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        try:
            weight = run_two_ranks(Path(folder))
        except RunError as error:
            return _failed(str(error))
    if weight != _WEIGHT:
        return _failed(f"the weight is {weight}, where DDP gives {_WEIGHT}")
    return ["two ranks have taken DDP's step on the CPU, over TLS"], []


def _failed(reason: str) -> Section:
    finding = Finding(
        level="fix",
        topic="run",
        what=f"a step on two ranks has failed: {reason}",
        todo=f"update thinwire, or install torch {TESTED_TORCH[-1]}. If neither helps, put these "
        "lines into a bug report",
    )
    return ["a step on two ranks has failed"], [finding]
