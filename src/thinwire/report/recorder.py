"""Writing a record: append-only, a line at a time, whole after a kill at any byte.

Each line goes to the operating system in one write as soon as it is complete, so a killed process
loses at most the line it was writing. Runs in several processes at once do not share a file: each
writes a part of its own (`record-<part>.jsonl`) and reading merges the parts; nothing has to be
handed over, locked or repaired.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from types import TracebackType

import msgspec

from thinwire._base.observing import tell
from thinwire._base.system.files import has_writer, open_descriptor, reserve, sole_writer
from thinwire.errors import InputError, ThinwireError
from thinwire.report.record import End, Eval, Line, Note, Step

_TAIL = 1

_ROOM = 16384
"""Bytes kept free for the end of a training's record: the `End` of some fifty workers."""


def part_name(part: int | None) -> str:
    """The file name of a part; None is the main file.

    >>> part_name(None), part_name(2)
    ('record.jsonl', 'record-2.jsonl')
    """
    return "record.jsonl" if part is None else f"record-{part}.jsonl"


def is_being_written(folder: Path) -> bool:
    """Whether a process has a part of this folder's record open, as a run does while it trains."""
    return any(map(has_writer, folder.glob("record*.jsonl")))


class Recorder:
    """Appends lines to one file of a run folder; use it as a context manager.

    Opening an existing record continues it. A last line that was torn by a kill is closed with a
    newline, never cut: what was written stays, and readers drop that one line.

    Args:
        folder: the run folder; made if missing.
        part: None for the main process; a number of its own for each process beside it.

    Raises:
        InputError: the folder cannot be written, or another process is writing the same part.
        ThinwireError: a line cannot be written; nothing of it is left in the file.

    >>> import tempfile
    >>> from thinwire.report.record import Note
    >>> with tempfile.TemporaryDirectory() as folder, Recorder(folder) as recorder:
    ...     recorder.write(Note(run="1", time=0.5, text="hello"))
    ...     recorder.path.read_text()
    '{"kind":"note","run":"1","time":0.5,"text":"hello"}\\n'
    """

    def __init__(self, folder: str | os.PathLike[str], part: int | None = None):
        self.path = Path(folder) / part_name(part)
        self._encode = msgspec.json.Encoder().encode
        self._lock = contextlib.ExitStack()
        self._file = _open_appending(self.path, self._lock)

    def write(self, line: Line) -> None:
        """Append one line; it is with the operating system when this returns."""
        self.write_many([line])

    def write_many(self, lines: Iterable[Line]) -> None:
        """Append lines in one write, for the many spans of a run."""
        data = b"".join(self._encode(line) + b"\n" for line in lines)
        try:
            _write_all(self._file, data)
        except OSError as error:
            raise self._unwritable(error) from None

    def _unwritable(self, error: OSError) -> ThinwireError:
        return ThinwireError(f"the record {self.path} cannot be written: {error.strerror}")

    def keep_room(self) -> None:
        """Have the disk keep some room after the last line, where the file system can.

        Raises:
            ThinwireError: there is none.
        """
        try:
            reserve(self._file, os.fstat(self._file).st_size, _ROOM)
        except OSError as error:
            raise self._unwritable(error) from None

    @property
    def deleted(self) -> bool:
        """Whether the file has gone from its folder while it was written."""
        return self._file >= 0 and os.fstat(self._file).st_nlink == 0

    def close(self) -> None:
        """Flush to the disk and release the file; closing twice is harmless.

        Raises:
            ThinwireError: the disk has not taken all of it.
        """
        file, self._file = self._file, -1
        if file < 0:
            return
        try:
            with contextlib.suppress(OSError):
                os.ftruncate(file, os.fstat(file).st_size)  # gives back what `keep_room` took
            os.fsync(file)
        except OSError as error:
            raise self._unwritable(error) from None
        finally:
            self._lock.close()
            os.close(file)

    def __enter__(self) -> Recorder:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


class TrainingRecorder:
    """Appends lines to the record of a real training, which is not to end because of them.

    A line that can't be written is left out, and the first is told. As soon as the record can be
    written again, at the latest at its end, for which room is kept, it says how many it lacks.

    Args:
        recorder: with the run's first lines written; closed by `close`.
    """

    def __init__(self, recorder: Recorder):
        self.path = recorder.path
        self._recorder = recorder
        self._missing = 0
        self._reason = ""

    def write(self, line: Line) -> None:
        """Append one line if that is possible."""
        try:
            self._write(line)
        except Exception as error:
            self._missing += 1
            self._tell(error)

    def _write(self, line: Line) -> None:
        if not isinstance(line, End):
            self._recorder.keep_room()
        if self._missing and isinstance(line, Step | Eval | Note | End):
            lines = "1 line is" if self._missing == 1 else f"{self._missing} lines are"
            text = f"{lines} missing here: {self._reason}"
            self._recorder.write(Note(run=line.run, time=line.time, text=text))
            self._missing = 0
        self._recorder.write(line)

    def close(self) -> None:
        """Flush to the disk and release the file; closing twice is harmless."""
        try:
            deleted = self._recorder.deleted
            self._recorder.close()
            if deleted:
                raise ThinwireError(f"the record {self.path} was deleted while it was written")
        except Exception as error:
            self._tell(error)

    def _tell(self, error: Exception) -> None:
        if not self._reason:
            self._reason = str(error)
            tell(f"{error}. The training goes on; its record is incomplete")


def _open_appending(path: Path, lock: contextlib.ExitStack) -> int:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        file = open_descriptor(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
    except OSError as error:
        raise InputError(
            f"run folder = {str(path.parent)!r} cannot be written ({error.strerror}); "
            "give a folder that you may write to"
        ) from error
    try:
        lock.enter_context(sole_writer(path))
    except OSError as error:
        os.close(file)
        raise InputError(
            f"{path} is being written by another run; give this run a folder of its own"
        ) from error
    os.lseek(file, max(0, os.fstat(file).st_size - _TAIL), os.SEEK_SET)
    if os.read(file, _TAIL) not in (b"", b"\n"):
        _write_all(file, b"\n")
    return file


def _write_all(file: int, data: bytes) -> None:
    """All of it or nothing."""
    size, view = os.fstat(file).st_size, memoryview(data)
    try:
        while view:
            view = view[os.write(file, view) :]
    except OSError:
        with contextlib.suppress(OSError):
            os.ftruncate(file, size)
        raise
