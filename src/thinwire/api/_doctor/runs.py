"""Runs the doctor's scripts by a user's commands. Hosts talk only over loopback."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import torch

from thinwire._base.log.file import records_in
from thinwire._base.system.processes import ProcessTree
from thinwire._base.system.signals import describe_exit
from thinwire.hosts._cards import Device
from thinwire.share._record import RECORD, SharedRun

SCRIPT = Path(__file__).with_name("script.py")
_DDP_SCRIPT = Path(__file__).with_name("ddp_script.py")

_DEADLINE = 300.0
_LAST_LINES = 15
_INVITATION = re.compile(r"thinwire join (tw1\w+)\n")


class RunError(Exception):
    """A host has failed or hangs. The text has a line on that, and then the hosts' last lines."""


@dataclass(frozen=True, kw_only=True)
class Run:
    """A training that has ended.

    Attributes:
        change: The last trained weights minus the first ones.
        peak: The most bytes that torch has allocated on the script's GPU; 0 if unknown.
        workspace: The bytes that a thread's first matrix products allocate there for good.
        empty_step: The first step whose gradient was zero.
        shares: Each joiner's share of the work.
        lines: What thinwire has printed on the first host.
        errors: The errors that a host has survived, with their tracebacks.
    """

    change: torch.Tensor
    peak: int
    workspace: int
    empty_step: int | None
    shares: Sequence[float] = ()
    lines: Sequence[str] = ()
    errors: Sequence[str] = ()


def run_alone(folder: Path, arguments: Sequence[str], device: Device) -> Run:
    """Train under `python`, in a new folder. Raises a `RunError`. Blocks."""
    _run_hosts(folder, SCRIPT, [SCRIPT.name, *arguments], device.variables, None)
    return Run(**torch.load(folder / "first/result.pt"))


def run_shared(
    folder: Path,
    arguments: Sequence[str],
    options: Sequence[str],
    variables: Mapping[str, str],
    joiner: Device | None,
) -> Run:
    """Train under `thinwire share`. Raises a `RunError`. Blocks.

    Args:
        folder: A new folder for all that the hosts write.
        arguments: The script's arguments.
        options: The options of `share`.
        variables: Further environment variables of the first host.
        joiner: The device on which to run `thinwire join`, if any.
    """
    share = ["-m", "thinwire", "share", "--listen", "127.0.0.1:0", "--out", "report", *options]
    _run_hosts(folder, SCRIPT, [*share, SCRIPT.name, *arguments], variables, joiner)
    if not (file := folder / "first/report" / RECORD).exists():
        raise _failure(folder, "share has written no report")
    report = msgspec.json.decode(file.read_bytes(), type=SharedRun)
    logs = b"".join(log.read_bytes() for log in folder.glob("state/thinwire/logs/*.log"))
    output = _read(folder / "first.txt").splitlines()
    return Run(
        **torch.load(folder / "first/result.pt"),
        shares=list(report.parts.values())[1:],
        lines=[line for line in output if line.startswith("thinwire: ")],
        errors=[record.text for record in records_in(logs) if record.level >= logging.ERROR],
    )


def run_two_ranks(folder: Path) -> float:
    """Train under `run --hosts 2`, and return the weight. Raises a `RunError`. Blocks."""
    cpu = Device(name="cpu", threads=1)
    run = ["-m", "thinwire", "run", "--hosts", "2", "--listen", "127.0.0.1:0", "--require-all"]
    _run_hosts(folder, _DDP_SCRIPT, [*run, _DDP_SCRIPT.name], cpu.variables, cpu)
    return float(_read(folder / "first/weight.txt"))


def _run_hosts(
    folder: Path,
    script: Path,
    words: Sequence[str],
    variables: Mapping[str, str],
    joiner: Device | None,
) -> None:
    (folder / "first").mkdir(parents=True)
    shutil.copyfile(script, folder / "first" / script.name)
    deadline = time.monotonic() + _DEADLINE
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(_start(folder / "first", words, variables))
        second = None
        while (code := first.wait(0.2)) is None:
            if time.monotonic() > deadline:
                raise _failure(folder, f"the training hasn't ended within {_DEADLINE:.0f} s")
            if second is not None:
                if code := second.process.poll():
                    raise _failure(folder, f"the joiner {describe_exit(code)}")
            elif joiner and (invitation := _INVITATION.search(_read(folder / "first.txt"))):
                join = ["-m", "thinwire", "join", "--yes", "--name", "joiner", invitation[1]]
                second = stack.enter_context(_start(folder / "joiner", join, joiner.variables))
        if code:
            raise _failure(folder, f"the training {describe_exit(code)}")


def _start(folder: Path, words: Sequence[str], variables: Mapping[str, str]) -> ProcessTree:
    folder.mkdir(exist_ok=True)
    environment = {
        **os.environ,
        **variables,
        "PYTHONUNBUFFERED": "1",
        "PYTHONIOENCODING": "utf-8",
        "NVIDIA_TF32_OVERRIDE": "0",  # some containers make TF32 the default
        # These logs would else push out the user's, who may be about to report one.
        "XDG_STATE_HOME": str(folder.with_name("state")),
    }
    with folder.with_suffix(".txt").open("wb") as output:
        return ProcessTree(
            [sys.executable, *words],
            env=environment,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )


def _read(output: Path) -> str:
    return output.read_text("utf-8", "replace")


def _failure(folder: Path, reason: str) -> RunError:
    lines = [reason]
    for output in sorted(folder.glob("*.txt")):
        text = _INVITATION.sub("thinwire join ...\n", _read(output))
        lines += [f"{output.stem}: {line}" for line in text.splitlines()[-_LAST_LINES:]]
    return RunError("\n".join(lines))
