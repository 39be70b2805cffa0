"""The files by which the launcher of `run --hosts` and its ranks tell each other of an end."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from thinwire._base import log
from thinwire._base.files import write_whole
from thinwire._base.observing import one_line
from thinwire._base.system.files import replace
from thinwire.errors import InputError, PeerDiedError, ThinwireError, WorkerFailedError
from thinwire.run._unedited._disk import full_disk_behind

ERROR_FILE = "THINWIRE_ERROR_FILE"
"""Names a file in which a rank leaves its error. The launcher tells it to all hosts."""

STARTED_FILE = "THINWIRE_STARTED_FILE"
"""Names a file that a rank makes once it trains. From then on, the first host's launcher doesn't
end its ranks for a lost joiner."""

LOST_FILE = "THINWIRE_LOST_FILE"
"""Names a file in which that launcher says what has happened to a joiner."""

GO_ON_FILE = "THINWIRE_GO_ON_FILE"
"""Names a file that exists while rank 0 could go on without a joiner. It is empty if it mustn't."""

STOP_FILE = "THINWIRE_STOP_FILE"
"""Names a file in which a launcher names the signal that its ranks are about to get."""

SAVING_FILE = "THINWIRE_SAVING_FILE"
"""Names a file that exists while rank 0 rescues its weights. Its launcher waits for that."""

TIME_TO_SAVE = 30.0
"""Seconds that a script has after a signal, as under torchrun."""

LOG_FILE = "THINWIRE_LOG_FILE"
"""Names that launcher's log."""

_HEAD_START = 0.5
"""Seconds that a rank waits first. If its error only follows from another rank's end, the
launchers learn of that cause meanwhile."""

_MAX_ERROR = 2000

_MAX_TEXT = 4096
"""Bytes of a text in one of these files."""


def reserve(file: Path) -> None:
    """Take room on the disk now, so that `leave` works when it is full. Raises an OSError."""
    _room_of(file).write_bytes(b" " * _MAX_TEXT)


def leave(file: Path, text: str) -> None:
    """Make the file appear with its whole text."""
    data = text.encode(errors="replace")[:_MAX_TEXT]
    with contextlib.suppress(OSError):
        try:
            with _room_of(file).open("r+b") as room:
                room.write(data)
                room.truncate()
            replace(_room_of(file), file)
        except FileNotFoundError:  # an earlier text has taken the room
            write_whole(file, data)


def _room_of(file: Path) -> Path:
    return file.with_suffix(".room")


def answer_file(stop_file: Path, rank: int) -> Path:
    """The file that a rank makes when it is ready for the signal."""
    return stop_file.with_suffix(f".{rank}")


def tell_lost_host(go_on_file: Path, name: str, ranks: range, reason: str) -> None:
    """Have rank 0 go on without a host."""
    file = go_on_file.with_name(f"{go_on_file.name}-{ranks.start}.lost")
    leave(file, f"{ranks.start}\n{ranks.stop}\n{name}\n{reason}")


def read_lost_hosts(go_on_file: Path) -> list[tuple[str, list[int], str]]:
    """The name, the ranks and the reason of each host that was told since the last call."""
    hosts = []
    for file in sorted(go_on_file.parent.glob(f"{go_on_file.name}-*.lost")):
        with contextlib.suppress(OSError):
            start, stop, name, reason = file.read_text("utf-8", "replace").split("\n", 3)
            file.unlink()
            hosts.append((name, list(range(int(start), int(stop))), reason))
    return hosts


def attach_log() -> None:
    """Write to the launcher's log, if this rank has such a launcher."""
    if name := os.environ.get(LOG_FILE):
        log.attach(name, f"rank {os.environ.get('RANK')}")
        log.hide_answers()


def launcher_will_print(error: BaseException) -> bool:
    """Whether this is a refusal, which all ranks raise alike and the launcher prints whole."""
    is_refusal = isinstance(error, InputError) and not hasattr(error, "__notes__")
    return is_refusal and ERROR_FILE in os.environ and len(str(error)) < _MAX_ERROR - 9


def tell_launcher(error: BaseException) -> None:
    """Leave the error where the launcher looks. Call it before the other ranks are told. Blocks."""
    if not isinstance(error, Exception) or not (file := os.environ.pop(ERROR_FILE, "")):
        return
    log.failed("the script", error)
    follows = isinstance(error, PeerDiedError | WorkerFailedError)
    disk = "" if follows else full_disk_behind(error)
    if not disk:
        time.sleep(_HEAD_START)
    own = isinstance(error, ThinwireError)
    text = f"{error.exit_code} {error}" if own else f"1 {one_line(error)}"
    leave(Path(file), f"{text[:_MAX_ERROR].rstrip('. ')}. {disk}" if disk else text[:_MAX_ERROR])


def read_failure(file: Path) -> tuple[str, int] | None:
    """The message and the exit code that a rank has left; None if it has left none."""
    with contextlib.suppress(OSError, ValueError):
        code, _, message = file.read_text("utf-8", "replace").partition(" ")
        return message, int(code)
    return None
