"""What a real run with elastic losses adds to the wiring: its start, and a worker's goodbye."""

from __future__ import annotations

import contextlib
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence

from thinwire._base.observing import tell
from thinwire.elastic import RollCall

__all__ = ["quit_on_signal", "start_independently"]

_AFTER_RANK_0 = 10.0
"""Seconds that the others get to end by themselves."""


def start_independently(count: int, arguments: Sequence[str], env: Mapping[str, str]) -> int:
    """Run the command in `count` processes; rank 0's exit code. torchrun would end all of them when
    one dies."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    place = {"WORLD_SIZE": str(count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    command = [sys.executable, "-m", "thinwire", *arguments]
    ranks = [
        subprocess.Popen(command, env={**env, **place, "RANK": str(r), "LOCAL_RANK": str(r)})
        for r in range(count)
    ]
    signal.signal(signal.SIGTERM, lambda *_: ranks[0].terminate())
    try:
        if count > 1:
            variables = " ".join(f"{key}={value}" for key, value in place.items())
            tell(
                f"process ids by rank: {', '.join(str(each.pid) for each in ranks)}. Rank 1 "
                f"rejoins by\n  RANK=1 {variables} thinwire {shlex.join(arguments)}"
            )
        code = ranks[0].wait()
        return code if code >= 0 else 128 - code
    finally:
        with contextlib.suppress(subprocess.TimeoutExpired):
            for each in ranks:
                each.wait(_AFTER_RANK_0)
        for each in ranks:
            each.kill()
            each.wait()


def quit_on_signal(roll: RollCall) -> None:
    """Have SIGTERM end this rank at the next roll call, and a second one at once."""

    def handle(*_: object) -> None:
        roll.quits = True
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

    if threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, handle)
