"""Runs of a script on hosts of one core: by `python`, or by the README's `share` and `join`.

    with Lab(2, "940mbit") as lab, awake():
        run = run_shared(lab, [Path("train.py")], ["--bits", "8", "train.py"])

Every run has new folders.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from common._processes import Launch, Process, Run
from common.netns import Lab
from thinwire._base.allocator import variables_to_keep_memory

Environments = Mapping[int, Mapping[str, str]]
"""Further environment variables, by host."""

Python = Callable[[int], list[str]]
"""Gives the command that starts Python on a host."""

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "PYTHONUNBUFFERED": "1",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "WANDB_MODE": "disabled",
    "MPLBACKEND": "agg",
    "RES_OPTIONS": "attempts:0",  # a lab has no name server to wait for
    "PYTHONDONTWRITEBYTECODE": "",  # an installed package isn't compiled at each start
    **variables_to_keep_memory(),  # which `share` would otherwise have alone
}
"""Every command gets these variables."""

SHARE = ["-m", "thinwire", "share"]
JOIN = ["-m", "thinwire", "join", "--yes"]

_POLL_SECONDS = 0.05
_GRACE_SECONDS = 10


def ranks_of(address: str, interface: str) -> Environments:
    """The variables of two ranks of torch.distributed, of which the first has this address."""
    common = {
        "WORLD_SIZE": "2",
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "MASTER_ADDR": address,
        "MASTER_PORT": "29511",
        "GLOO_SOCKET_IFNAME": interface,
        "TORCHFT_USE_OTEL": "false",
    }
    return {rank: common | {"RANK": str(rank)} for rank in range(2)}


class RunFailed(RuntimeError):
    """A host's command has failed. The message has every host's output."""


def pinned_python(host: int) -> list[str]:
    """The command for a Python on this host's core. Hosts share cores if there are too few."""
    cores = sorted(os.sched_getaffinity(0))
    return ["taskset", "-c", str(cores[host % len(cores)]), sys.executable]


def run_python(
    lab: Lab,
    files: Sequence[Path],
    words: Sequence[str],
    env: Environments | None = None,
    python: Python = pinned_python,
    copies: int = 1,
) -> list[Run]:
    """Run `python WORDS` on every host of the lab at once, each beside its own copy of `files`.

    With several `copies` on each host, `env` and `python` go by the number of the process.
    """
    with tempfile.TemporaryDirectory() as folder:
        commands = [[*python(number), *words] for number in range(copies * lab.num_hosts)]
        return checked(run_at_once(launches_in(lab, Path(folder), files, commands, env)))


def run_shared(
    lab: Lab,
    files: Sequence[Path],
    words: Sequence[str],
    env: Environments | None = None,
    python: Python = pinned_python,
) -> Run:
    """Run `thinwire share WORDS` beside a copy of `files`, and return that command's run.

    The lab's other hosts join from empty folders as soon as the invitation is printed.
    """
    commands = [[*python(0), *SHARE, *words]]
    commands += [[*python(host), *JOIN] for host in range(1, lab.num_hosts)]
    with tempfile.TemporaryDirectory() as folder:
        return checked(run_at_once(launches_in(lab, Path(folder), files, commands, env)))[0]


def launches_in(
    lab: Lab,
    folder: Path,
    files: Sequence[Path],
    commands: Sequence[Sequence[str]],
    env: Environments | None = None,
) -> list[Launch]:
    """One command for each host in turn, with a new working folder. Joiners get no files."""
    launches = []
    for number, words in enumerate(commands):
        host = folder / f"host{number}"
        (host / "project").mkdir(parents=True)
        variables = {"XDG_STATE_HOME": str(host / "state"), **(env or {}).get(number, {})}
        launch = Launch(
            words=words,
            folder=host / "project",
            env=os.environ | ENVIRONMENT | variables,
            log=host.with_suffix(".log"),
            popen=functools.partial(lab.start_on, number % lab.num_hosts, start_new_session=True),
        )
        for file in () if _is_joiner(launch) else files:
            shutil.copy(file, launch.folder)
        launches.append(launch)
    return launches


def run_at_once(launches: Sequence[Launch], timeout: float = math.inf) -> list[Run]:
    """Run processes without a break, until all but the joiners have ended or one has failed.

    Joiners start once the first process has printed its invitation.
    """
    with contextlib.ExitStack() as stack:

        def start(launch: Launch) -> Process:
            return stack.enter_context(contextlib.closing(Process(launch)))

        until = time.monotonic() + timeout
        awaited = [start(launch) for launch in launches if not _is_joiner(launch)]
        runs = [process.run for process in awaited]
        joiners = list(filter(_is_joiner, launches))
        for process in awaited:
            while time.monotonic() < until and not process.ended.wait(_POLL_SECONDS):
                while joiners and (invitations := runs[0].find(r"thinwire join (\S+)")):
                    joiner = joiners.pop(0)
                    words = [*joiner.words, invitations[0][1]]
                    runs.append(start(replace(joiner, words=words)).run)
                if any(run.code for run in runs):
                    until = min(until, time.monotonic() + _GRACE_SECONDS)
    runs[0].report = report_of(launches[0])
    return runs


def checked(runs: list[Run]) -> list[Run]:
    """The runs, unless one has failed. Joiners don't count, since they are ended from outside."""
    if any(run.code for run in runs if not _is_joiner(run.launch)):
        outputs = (f"host {number}:\n{run.output}" for number, run in enumerate(runs))
        raise RunFailed("\n".join(outputs))
    return runs


def report_of(launch: Launch) -> dict[str, Any]:
    """The content of the share.json in or beside the working folder, if there is one."""
    reports = launch.folder.parent.rglob("share.json")
    return next((json.loads(file.read_text("utf-8")) for file in reports), {})


def _is_joiner(launch: Launch) -> bool:
    return " ".join(JOIN) in " ".join(launch.words)
