"""What a real run with elastic losses adds to the wiring: its start, and a worker's goodbye."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence

from thinwire._base.observing import tell
from thinwire._base.system.files import private_file
from thinwire._base.system.shell import command_line
from thinwire.run.elastic import RollCall
from thinwire.wire._address import free_port
from thinwire.wire._stop import defer_sigterm
from thinwire.wire.keys import TOKEN, TOKEN_FILE

_AFTER_RANK_0 = 10.0
"""Seconds that the others get to end by themselves."""


def start_independently(count: int, arguments: Sequence[str], env: Mapping[str, str]) -> int:
    """Run the command in `count` processes; rank 0's exit code. torchrun would end all of them when
    one dies."""
    port = str(free_port())
    place = {"WORLD_SIZE": str(count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    command = [sys.executable, "-m", "thinwire", *arguments]
    with private_file(f"{env[TOKEN]}\n") as token_file:
        place[TOKEN_FILE] = token_file
        ranks = [
            subprocess.Popen(command, env={**env, **place, "RANK": str(r), "LOCAL_RANK": str(r)})
            for r in range(count)
        ]
        signal.signal(signal.SIGTERM, lambda *_: ranks[0].terminate())
        try:
            joining = place | {"WORLD_SIZE": str(max(count, 2))}
            line = command_line(["thinwire", *arguments], {"RANK": "1", **joining})
            tell(
                f"process ids by rank: {', '.join(str(each.pid) for each in ranks)}. Rank 1 "
                f"{'rejoins' if count > 1 else 'joins'} by\n"
                f"  {line}"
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

    def handle() -> None:
        roll.quits = True
        defer_sigterm(None)

    defer_sigterm(handle)
