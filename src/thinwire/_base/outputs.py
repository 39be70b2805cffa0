"""The one rule for outputs: a command replaces only what the same job wrote and nobody has changed.

A *job* is a command with the inputs that make its result what it is. Each caller names
those. A folder's hidden note has a line for each written file, with a digest of the job and one of
the file. The note lies there, and not in the user's home, so that it moves with the folder and
outlives a container. Lines are only appended, so several commands may write to one folder at once.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import itertools
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from thinwire._base.files import check_file, write_whole
from thinwire.errors import InputError

NOTE = ".thinwire-outputs"

Job: TypeAlias = str | Sequence[Any] | None
"""Values that JSON can hold, and paths. A job of None replaces nothing, not even its own files."""

_WRITING = "writing"
"""Stands for a digest while a job writes. If the job is killed then, the remains are its own."""


class _Entry(NamedTuple):
    """The digests that the note has for one name."""

    job: str = ""
    variant: str = ""
    content: str = ""


class Outputs:
    """What one job may write into a folder. A name is that of a file or of a subfolder.

    Call `check` before the work, and write the results inside `writing`.

    Args:
        option: The option that names the folder, for messages.
        folder: It need not exist yet.
        job: See `Job`.
        resumed: Whether the folder holds this job's checkpoint or record. The files are then the
            job's own unless the note says otherwise, since a copy of the folder may lack the note.
        variant: Settings in which runs of the job may differ. The job may then use its folder
            again, but another variant's files are set aside instead of being replaced.
    """

    def __init__(
        self, option: str, folder: Path, job: Job, *, resumed: bool = False, variant: Job = None
    ):
        self._option, self._folder = option, folder
        self._job = _digest_of_job(job, folder)
        self._variant = _digest_of_job(variant, folder)
        self._noted = _read_note(folder)
        self._adopts = resumed and all(entry.job != self._job for entry in self._noted.values())

    def of_job(self, job: Job) -> Outputs:
        """The same folder for another job, without reading the note again."""
        other = copy.copy(self)
        other._job, other._adopts = _digest_of_job(job, self._folder), False
        return other

    def check(self, *names: str) -> None:
        """Raise an InputError if writing these names could replace what isn't the job's own."""
        for file, why in self.foreign(*names):
            raise InputError(
                f"{self._option} {self._folder}: {file} already exists{why}. Give another folder, "
                "or move away what is there"
            )

    def foreign(self, *names: str) -> Iterator[tuple[str, str]]:
        """The files that the job must not replace, each with a clause that says why."""
        for name in names:
            files = self._files(name)
            if self._has_written_into(name):  # so it writes none of those that a user has added
                files = (file for file in files if file in self._noted)
            for file in files:
                if (why := self._objection(name, file)) is not None:
                    yield file, why

    def own(self, name: str) -> list[str]:
        """The files of this name that are as the job has left them."""
        return [file for file in self._files(name) if self._objection(name, file) is None]

    def claim(self, *names: str) -> None:
        """Note what is the job's own now. A file that appears later is not, even if `resumed`."""
        files = [file for name in names for file in self.own(name)]
        self._note(dict.fromkeys(names, "") | {file: self._digest(file) for file in files})
        self._adopts = False

    @contextlib.contextmanager
    def writing(self, *names: str) -> Iterator[Path | None]:
        """Check again, make the folder, and note what the block writes under these names.

        It yields the result of `set_aside` if another variant's files were there.
        """
        self.check(*names)
        entries = [self._noted.get(file) for name in names for file in self.own(name)]
        is_other_variant = any(entry and entry.variant != self._variant for entry in entries)
        earlier = self.set_aside(*names) if is_other_variant else None
        added = {file for name in names for file in self._files(name)}
        added -= {file for name in names for file in self.own(name)}
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise InputError(
                f"{self._option} {self._folder}: cannot be written: {error.strerror}"
            ) from None
        self._note(dict.fromkeys(names, _WRITING))
        try:
            yield earlier
        finally:
            files = [file for name in names for file in self._files(name) if file not in added]
            self._note(dict.fromkeys(names, "") | {file: self._digest(file) for file in files})

    def set_aside(self, *names: str) -> Path | None:
        """Move these names into a new subfolder `earlier-N`. Returns it, unless none was there."""
        present = [name for name in names if any(self._files(name))]
        if not present:
            return None
        candidates = (self._folder / f"earlier-{number}" for number in itertools.count(1))
        earlier = next(path for path in candidates if not os.path.lexists(path))
        try:
            earlier.mkdir()
            for name in present:
                (self._folder / name).rename(earlier / name)
        except OSError as error:
            raise InputError(f"{earlier} cannot be written: {error.strerror}") from None
        return earlier

    def _files(self, name: str) -> Iterator[str]:
        path = self._folder / name
        if os.path.isdir(path):
            for parent, _, files in os.walk(path):
                for file in sorted(files):
                    yield Path(parent, file).relative_to(self._folder).as_posix()
        elif os.path.lexists(path):
            yield name

    def _has_written_into(self, name: str) -> bool:
        if not os.path.isdir(self._folder / name):
            return False
        entries = (entry for file, entry in self._noted.items() if file.startswith(f"{name}/"))
        return any(entry.job == self._job for entry in entries)

    def _objection(self, name: str, file: str) -> str | None:
        if not self._job:
            return ""
        path = self._folder / file
        if os.path.isfile(path) and not os.path.getsize(path):  # as `mktemp` leaves it
            return None
        whole = self._noted.get(name, _Entry())
        if (whole.job, whole.content) == (self._job, _WRITING):
            return None
        entry = self._noted.get(file, _Entry())
        if not entry.content:
            return None if self._adopts else ", and nothing shows that this command wrote it"
        if entry.job != self._job:
            return ", from another command or from other inputs"
        if entry.content != self._digest(file):
            return ", and was changed after it was written"
        return None

    def _digest(self, file: str) -> str:
        path = self._folder / file
        if os.path.isfile(path):  # reading a pipe would wait for ever
            with contextlib.suppress(OSError), path.open("rb") as stream:
                return hashlib.file_digest(stream, "sha256").hexdigest()[:32]
        return ""

    def _note(self, digests: dict[str, str]) -> None:
        if not self._job:
            return
        entries = {name: _Entry(self._job, self._variant, own) for name, own in digests.items()}
        self._noted |= entries
        lines = [json.dumps([name, *entry]) for name, entry in entries.items()]
        # Without the note the job is refused next time, which is no reason to fail it now.
        with contextlib.suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            with (self._folder / NOTE).open("ab", buffering=0) as note:
                note.write("".join(f"\n{line}" for line in lines).encode())  # ends a torn line


def refuse_existing(option: str, folder: Path, names: Iterable[str]) -> None:
    """Refuse a folder that has one of the names which a new run is going to write."""
    Outputs(option, folder, None).check(*names)


def check_output(option: str, path: Path | None, job: Job, *endings: str) -> None:
    """Refuse, before the work begins, a file that `write_output` would refuse. None passes."""
    if path is None:
        return
    check_file(option, path, *endings)
    for _, why in Outputs(option, path.parent, job).foreign(path.name):
        raise InputError(f"{option} {path}: already exists{why}. Move it, or give another name")


def write_output(option: str, path: Path, job: Job, content: str | bytes) -> None:
    """Write the file that `option` names, atomically. Any failure is an InputError."""
    check_output(option, path, job)
    try:
        with Outputs(option, path.parent, job).writing(path.name):
            write_whole(path, content.encode() if isinstance(content, str) else content)
    except OSError as error:
        raise InputError(f"{option} {path}: cannot be written: {error.strerror}") from None


def _digest_of_job(job: Job, folder: Path) -> str:
    def relative(path: Path) -> str:
        """A project that is moved as a whole keeps its jobs."""
        try:
            return Path(os.path.relpath(path.resolve(), folder.resolve())).as_posix()
        except ValueError:  # Windows has no path from one drive to another
            return path.resolve().as_posix()

    if job is None:
        return ""
    text = json.dumps(job, default=relative, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _read_note(folder: Path) -> dict[str, _Entry]:
    """Of several lines for one name, the last counts."""
    try:
        lines = (folder / NOTE).read_bytes().splitlines()
    except OSError:
        return {}
    noted = {}
    for line in lines:
        with contextlib.suppress(ValueError, TypeError):  # a full disk may have torn the line
            name, *digests = map(str, json.loads(line))
            noted[name] = _Entry(*digests)
    return noted
