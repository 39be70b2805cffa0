"""Times a DDP script's steps on two hosts of a lab: exchanging nothing, and under `thinwire run`.

The script writes the three numbers of a `Step` to times<RANK>.json in its folder.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from common._hosts import await_end, invitation_in
from common.netns import Lab

_QUIET: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}


class Step(NamedTuple):
    """A step's seconds: on the wall, and the processor's in the main thread and in all threads."""

    wall: float
    main_thread: float
    process: float


def _homes(folder: Path, script: str) -> list[Path]:
    """A fresh folder with the script for each of two hosts."""
    homes = [Path(tempfile.mkdtemp(dir=folder)) for _ in range(2)]
    for home in homes:
        (home / "train.py").write_text(script, encoding="utf-8")
    return homes


def _mean_step(files: list[Path]) -> Step:
    first, second = (json.loads(file.read_text(encoding="utf-8")) for file in files)
    return Step(*((a + b) / 2 for a, b in zip(first, second, strict=True)))


def apart(lab: Lab, script: str, arguments: Sequence[str], folder: Path) -> Step:
    """Two plain processes at the same time."""
    world = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    command = [sys.executable, "train.py", *arguments]
    homes = _homes(folder, script)
    log = folder / "log"
    with log.open("w", encoding="utf-8") as output:
        hosts = [
            lab.start_on(host, command, cwd=home, env=os.environ | world, stdout=output, **_QUIET)
            for host, home in enumerate(homes)
        ]
        await_end(hosts, log)
    return _mean_step([home / "times0.json" for home in homes])


def together(
    lab: Lab, script: str, arguments: Sequence[str], folder: Path, flags: Sequence[str] = ()
) -> Step:
    """Two hosts under `thinwire run`. What they print is in the folder's file "log"."""
    homes = _homes(folder, script)
    log = folder / "log"
    hosts: list[subprocess.Popen[bytes]] = []
    with log.open("w", encoding="utf-8") as output:
        for host, home in enumerate(homes):
            words = ["run", "--hosts", "2", "--no-send", *flags]
            if host:
                words = ["join", "--yes", invitation_in(log, hosts[0])]
            command = [sys.executable, "-m", "thinwire", *words, "train.py", *arguments]
            hosts.append(lab.start_on(host, command, cwd=home, stdout=output, **_QUIET))
        await_end(hosts, log)
    return _mean_step([home / f"times{rank}.json" for rank, home in enumerate(homes)])
