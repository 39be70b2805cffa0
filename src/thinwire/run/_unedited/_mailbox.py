"""What a launcher of `run --hosts` and the ranks of its host tell each other.

They use files in one temporary folder, since a file also reaches a Python that the script has
started, and outlasts a rank that is killed. The launcher's side is in `hosts/_ranks`.

A failure. The rank writes `error`. Its launcher tells that to all hosts, which end their ranks.
It adds the sentence in `advice`, which names the files that joiners lack (`hosts/_files/hub.py`).

A long wait (`wire/_stalls.py`). A rank writes into `stalls` which ranks keep it waiting, and its
launcher names their hosts. `can_save` exists once the host's first rank has weights to rescue.

A stop (`_stopping.py`). The launcher names the signal in `stop`, waits for each rank's `ready`, and
sends the signal. If the script then saves no weights, rank 0 rescues them.

A restart (`restart.py`). A rank names its level in `restart`, and then writes `error`. While
`trial` exists, unequal batches are being tried, and any failure asks for equal ones. While
`whole_model` exists, any failure asks for the script's own sharding (`_sharding.py`). The launchers
kill all ranks, and cut the run's record back to the size that rank 0 has noted in `record`. They
move aside what each rank has listed in `created` (`_created.py`), put back what is listed in
`originals`, and start new ranks with a new mailbox. `no_restart` forbids that.

Going on (`_going_on.py`). `go_on` exists while rank 0 could do without a joiner. The first host's
launcher then writes a file `lost` for each lost joiner, and rank 0 decides.

A rescue (`_rescue.py`). Without `go_on`, that launcher writes the reason into `alone`, and ends the
other joiners. If `started` exists, it leaves its own ranks running, and rank 0 saves as soon as its
script needs another rank. While `saving` exists, the launcher kills no rank. `saved` then says
where the weights are, also after a stop, and the launcher tells the joiners.

A lost first host (`_rescue.py`). A joiner's launcher names a folder and that host in `rescue`. Its
first rank saves its weights there, and answers with `saved`. At any other end, `rescue` is empty.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from thinwire._base import log
from thinwire._base.files import write_whole
from thinwire._base.observing import one_line
from thinwire._base.system.files import replace
from thinwire.errors import InputError, PeerDiedError, ThinwireError, WorkerFailedError
from thinwire.run._unedited._disk import full_disk_behind
from thinwire.run._unedited.restarts._fallback import Fallback, Level

TIME_TO_SAVE = 30.0
"""Seconds that a script has after a signal, as under torchrun."""

TURN = 0.1
"""Seconds between two looks of a rank's thread."""

_VARIABLE = "THINWIRE_MAILBOX"

_HEAD_START = 0.5
"""Seconds that a rank waits first. If its error only follows from another rank's end, the
launchers learn of that cause meanwhile."""

MAX_ERROR = 2000
"""Characters of an error's message."""

_ROOM = 8 * MAX_ERROR
"""Bytes that are reserved for a message. JSON needs up to six for a character."""

Job = Callable[[], None]


class Failure(NamedTuple):
    """Why a rank has ended. For the last field, see `FailureKind` in `wire/_lost.py`."""

    message: str
    exit_code: int = 1
    needs_lost_rank: bool = False


class File:
    """One message in JSON. Without a path it never exists, and writing it does nothing."""

    def __init__(self, path: Path | None):
        self._path = path

    def exists(self) -> bool:
        """Whether it has been written."""
        return self._path is not None and self._path.exists()

    def read(self) -> Any:
        """Its value, or None if it has none yet."""
        with contextlib.suppress(OSError, ValueError):
            return self._path and json.loads(self._path.read_bytes())

    def time(self) -> float | None:
        """When it was last written, on the clock of files; None if it hasn't been."""
        with contextlib.suppress(OSError):
            return self._path and self._path.stat().st_mtime

    def reserve(self) -> None:
        """Take room on the disk now, so that `write` works when it is full. Raises an OSError."""
        if self._path is not None:
            self._path.with_suffix(".room").write_bytes(b" " * _ROOM)

    def write(self, value: object = None) -> None:
        """Make the file appear with its whole value, if the disk allows. None needs no room."""
        if self._path is None:
            return
        data = json.dumps(value, ensure_ascii=False).encode(errors="replace")
        with contextlib.suppress(OSError):
            if value is None:
                self._path.touch()
            elif (room := self._path.with_suffix(".room")).exists():
                with room.open("r+b") as stream:
                    stream.write(data)
                    stream.truncate()
                replace(room, self._path)
            else:  # none was reserved, or an earlier value has taken it
                write_whole(self._path, data)

    def remove(self) -> None:
        """Take the message back. Raises an OSError."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)


@dataclass
class Mailbox:
    """The files that the top of this module explains, and the one thread that polls them in a rank.

    Args:
        folder: Holds the files. It is empty under any other launcher, which hears and says nothing.
        rank: The rank of this process; None in the launcher.
        log_file: The launcher's log.
        may_go_on: Whether the run may go on without a lost joiner.
        fallbacks: The restarts so far.
        may_restart: Whether the launcher answers a request for another.
    """

    folder: str = ""
    rank: int | None = None
    log_file: str = ""
    may_go_on: bool = False
    fallbacks: tuple[Fallback, ...] = ()
    may_restart: bool = False

    def __post_init__(self) -> None:
        self.stop = self._file("stop")
        self.alone = self._file("alone")
        self.started = self._file("started")
        self.trial = self._file("trial")
        self.whole_model = self._file("whole-model")
        self.restart = self._file("restart")
        self.no_restart = self._file("no-restart")
        self.record = self._file("record")
        self.go_on = self._file("go-on")
        self.can_save = self._file("can-save")
        self.saving = self._file("saving")
        self.saved = self._file("saved")
        self.rescue = self._file("rescue")
        self.wants_shards = self._file("wants-shards")
        self.stalls = self._file("stalls")
        self.advice = self._file("advice")
        self._has_told_error = False
        self._looks: list[Callable[[], Job | None]] = []

    def variables(self, rank: int) -> dict[str, str]:
        """The environment in which `of_rank` gives that rank's end of this mailbox."""
        return {_VARIABLE: json.dumps(msgspec.to_builtins(self) | {"rank": rank})}

    @staticmethod
    def of_rank() -> Mailbox:
        """The mailbox that this process has got from its launcher, or else one without a folder."""
        return msgspec.convert(json.loads(os.environ.get(_VARIABLE, "{}")), Mailbox)

    def has_level(self, *levels: Level) -> bool:
        """Whether a restart has brought any of these."""
        return any(fallback.level in levels for fallback in self.fallbacks)

    def wanted_restart(self, reason: str) -> Fallback | None:
        """For the launcher: the restart that a failure on this host asks for, if any."""
        if self.no_restart.exists():
            return None
        if request := self.restart.read():
            level, worker = Level(request[0]), request[1]
            is_used = any((x.level, x.worker) == (level, worker) for x in self.fallbacks)
            return None if is_used else Fallback(level, reason, worker)
        if self.whole_model.exists():  # the system may have killed a rank for its memory
            return Fallback(Level.OWN_SHARDING, reason)
        return Fallback(Level.EQUAL_BATCHES, reason) if self.trial.exists() else None

    def ready(self, rank: int | None) -> File:
        """Exists when that rank is ready for the signal."""
        return self._file(f"ready-{rank}")

    def error(self, rank: int | None) -> File:
        """Holds that rank's `Failure`."""
        return self._file(f"error-{rank}")

    def secrets(self, rank: int) -> File:
        """Holds the variables that rank 0 gives to that rank's worker only on its own host."""
        return self._file(f"secrets-{rank}")

    def lost(self, host: int) -> File:
        """Holds that host's name, its ranks, the reason, and `needs_lost_rank` of its failure."""
        return self._file(f"lost-{host}.json")

    def all_lost(self) -> list[File]:
        """Those files `lost` that exist."""
        return [File(path) for path in sorted(Path(self.folder).glob("lost-*.json"))]

    def shards(self, rank: int, number: int) -> Path:
        """Holds that rank's shards of one of its models; see `_shard_files.py`."""
        return Path(self.folder, f"shards-{rank}-{number}.pt")

    def created(self, rank: int | None) -> Path:
        """Grows by a line for each path that the rank creates."""
        return Path(self.folder, f"created-{rank}")

    def all_created(self) -> list[Path]:
        """Those files `created` that exist."""
        return sorted(Path(self.folder).glob("created-*"))

    @property
    def originals(self) -> Path:
        """Grows by a line for each older file that the ranks keep."""
        return Path(self.folder, "originals")

    def _file(self, name: str) -> File:
        return File(Path(self.folder, name) if self.folder else None)

    def tell_error(
        self, error: BaseException, needs_lost_rank: bool = False, advice: str = ""
    ) -> bool:
        """Report this rank's first error. Call it before the other ranks are told. Blocks.

        Args:
            error: The script's.
            needs_lost_rank: See `Failure`.
            advice: A sentence that all hosts print after the error.

        Returns:
            Whether it is a refusal, which all ranks raise alike and the launcher prints whole.
        """
        if not isinstance(error, Exception) or not self.folder or self._has_told_error:
            return False
        self._has_told_error = True
        log.failed("the script", error)
        follows = isinstance(error, PeerDiedError | WorkerFailedError)
        disk = "" if follows else full_disk_behind(error)
        if not disk:
            time.sleep(_HEAD_START)
        is_own = isinstance(error, ThinwireError)
        message = (str(error) if is_own else one_line(error))[:MAX_ERROR]
        is_whole = len(message) < MAX_ERROR and not hasattr(error, "__notes__")
        if disk or advice:
            message = f"{message.rstrip('. ')}. {disk or advice}"
        exit_code = error.exit_code if is_own else 1
        self.error(self.rank).write(Failure(message, exit_code, needs_lost_rank))
        return isinstance(error, InputError) and is_whole

    def watch(self, look: Callable[[], Job | None]) -> None:
        """Have this rank's polling thread call `look` in every turn from now on.

        A look must not block. What may block, such as a save or a print, it returns as a job. That
        runs in a thread of its own, and until its end only the other looks are called.
        """
        self._looks.append(look)
        if self._looks[0] is look:
            threading.Thread(target=self._poll, daemon=True).start()

    def _poll(self) -> None:
        jobs: dict[object, threading.Thread] = {}
        while True:
            for look in self._looks:
                with log.surviving("watching the launcher"):
                    if (look not in jobs or not jobs[look].is_alive()) and (job := look()):
                        jobs[look] = threading.Thread(target=job, daemon=True)
                        try:
                            jobs[look].start()
                        except RuntimeError:  # Python 3.12 starts no thread during `atexit`
                            job()
            time.sleep(TURN)
