"""Waits for the hosts of a benchmark: for idle cores, for an invitation, and for their end."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

_DEADLINE = 3600.0
"""Seconds for one run."""


def invitation_in(log: Path, first: subprocess.Popen[Any]) -> str:
    until = time.monotonic() + _DEADLINE
    while not (match := re.search(r"thinwire join (tw\S+)\s", log.read_text())):
        if first.poll() is not None or time.monotonic() > until:
            sys.exit(f"the first host has printed no invitation:\n{log.read_text()}")
        time.sleep(0.2)
    return match[1]


def await_end(hosts: Sequence[subprocess.Popen[Any]], log: Path) -> None:
    until = time.monotonic() + _DEADLINE
    while (codes := [host.poll() for host in hosts]) != [0] * len(hosts):
        if any(codes) or time.monotonic() > until:
            sys.exit(f"a run has failed or hangs, with exit codes {codes}:\n{log.read_text()}")
        time.sleep(0.5)


def await_idle_cores() -> None:
    """Wait until the two cores of the hosts have been nine tenths idle for two seconds."""
    cores = [f"cpu{core}" for core in sorted(os.sched_getaffinity(0))[:2]]
    if len(cores) < 2:
        sys.exit("timing needs two cores")

    def idle() -> float:
        rows = (line.split() for line in Path("/proc/stat").read_text().splitlines())
        return sum(int(row[4]) for row in rows if row[0] in cores) / os.sysconf("SC_CLK_TCK")

    for attempt in range(round(_DEADLINE / 2)):
        before = idle()
        time.sleep(2)
        if idle() - before > 0.9 * 2 * len(cores):
            return
        if attempt == 2:
            print("waiting until the cores are idle", file=sys.stderr)
    sys.exit("the cores have been busy for an hour, so nothing can be timed")
