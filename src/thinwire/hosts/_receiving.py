"""The joiner's side of handing out the files. It trusts no name that the first host sends."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from thinwire._base.files import write_whole
from thinwire._base.printing import printable
from thinwire._base.system import kind
from thinwire._base.system.files import replace
from thinwire._base.system.names import stored_as, unstorable_here
from thinwire._base.system.shell import command_line
from thinwire._version import __version__
from thinwire.errors import InputError
from thinwire.hosts._channel import Channel
from thinwire.hosts._listing import listing, total
from thinwire.hosts._messages import File, Hello, Offer, Wanted
from thinwire.hosts._packages import compare_packages
from thinwire.hosts._selection import MAX_BYTES, MAX_FILES
from thinwire.hosts._sending import host_name
from thinwire.units import format_size

_RECEIVED = ".thinwire-received.json"
"""Marks a folder as a joiner's own, and lists the files that were sent into it."""

_PROGRESS_EVERY = 10.0

Say = Callable[[str], None]


def fetch(
    channel: Channel, name: str, script: Sequence[str], yes: bool, say: Say
) -> tuple[Path, list[str]]:
    """Get what the first host offers, if the user agrees. Blocks.

    Args:
        channel: to the first host.
        name: this host's name.
        script: the user's own program and arguments. With one, nothing is fetched.
        yes: whether the user has agreed beforehand.
        say: prints a line.

    Returns:
        The folder to run in, and the words after `thinwire run`: options, program and arguments.

    Raises:
        InputError: a package is missing, a name is unsafe, a file can't be written, or the user
            declines.
        EndedError: the first host refuses, or is gone.
    """
    system = kind.system_name()
    channel.send(Hello(version=__version__, name=name, system=system, has_script=bool(script)))
    offer = channel.receive(Offer)
    first = channel.peer = host_name(offer.host)
    if warning := compare_packages(offer.packages, first, name, strict=not script):
        say(warning)
    if not re.fullmatch(
        r"(--method\0[^\0]+\0)?(--[a-z]+\0)*", "".join(f"{o}\0" for o in offer.options)
    ):
        raise InputError(f"{first} gives options that no run has: {offer.options!r}")
    if script:
        channel.send(Wanted(files=[], warning=warning))
        return Path.cwd(), [*offer.options, *script]
    _check_offer(offer, first)
    folder = _Folder(Path.cwd() / f"thinwire-{offer.project}")
    words = [*offer.options, *offer.command]
    command = printable(command_line(words), lines=False)
    if offer.files:
        say("\n".join([f"{first} sends {total(offer.files)}:", *listing(offer.files)]))
    say(f"This machine will run {first}'s code with your rights, in {folder.path}:\n  {command}")
    if not yes:
        _ask(name)
    try:
        lacking = folder.prepare(offer.files)
        channel.send(Wanted(files=lacking, warning=warning))
        _receive(channel, folder, [offer.files[index] for index in lacking], say)
    except OSError as error:
        where = error.filename or folder.path
        raise InputError(f"{name} can't write {where}: {error.strerror}") from None
    if present := len(offer.files) - len(lacking):
        say(f"{present:,} of {len(offer.files):,} files were already here")
    return folder.path, words


def _check_offer(offer: Offer, first: str) -> None:
    names = [file.name for file in offer.files]
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,40}", offer.project):
        raise InputError(f"{first} names an unsafe folder, {offer.project!r}; nothing was written")
    if not offer.command or any("\0" in word for word in offer.command):
        raise InputError(f"{first} names no program that can be run; nothing was written")
    if len(names) > MAX_FILES or sum(file.size for file in offer.files) > MAX_BYTES:
        raise InputError(
            f"{first} offers {total(offer.files)}, and the limits are {MAX_FILES:,} files and "
            f"{format_size(MAX_BYTES)}; nothing was written"
        )
    problems = {name: "it is not a plain relative path" for name in names if not _is_safe(name)}
    problems = unstorable_here(names) | problems
    spelled = list(map(stored_as, names))
    taken = {name[:at] for name in spelled for at, letter in enumerate(name) if letter == "/"}
    for name, spelling in zip(names, spelled, strict=True):
        if spelling in taken:
            problems.setdefault(name, "another file or folder has that name")
        taken.add(spelling)
    for name, problem in problems.items():
        raise InputError(f"{first} offers a file named {name!r}: {problem}; nothing was written")


def _is_safe(name: str) -> bool:
    """No part may be empty or hidden, which rules out "..", and paths from the root."""
    plain = not re.search(r"[\\\0]|^\w:", name)
    return plain and all(part and not part.startswith(".") for part in name.split("/"))


def _ask(name: str) -> None:
    print("Run it? [y/N] ", end="", file=sys.stderr, flush=True)
    answer = sys.stdin.readline() if sys.stdin else ""
    if not answer:
        print(file=sys.stderr)
        raise InputError(
            f"nobody answered on {name}, so nothing was written; --yes agrees in advance"
        )
    if answer.strip().lower() not in ("y", "yes"):
        raise InputError(f"the user of {name} declined, and nothing was written")


class _Folder:
    """The joiner's own folder. It stays between runs, so that files and checkpoints do."""

    def __init__(self, path: Path):
        self.path = path
        is_free = not os.path.lexists(path) or (path.is_dir() and not any(path.iterdir()))
        if not is_free and not (path / _RECEIVED).is_file():
            raise InputError(f"{path} is not thinwire's folder; move it, or join elsewhere")

    def prepare(self, files: Sequence[File]) -> list[int]:
        """Remove what an earlier run sent and this one doesn't. Returns the lacking positions."""
        self.path.mkdir(exist_ok=True)
        names = [file.name for file in files]
        for name in self._received_before() - set(names):
            if _is_safe(name) and (stale := self._inside(name)).is_file():
                stale.unlink()
                with contextlib.suppress(OSError):
                    os.removedirs(stale.parent)  # an empty folder would be a class without images
        write_whole(self.path / _RECEIVED, msgspec.json.encode(names))
        lacking = [index for index, file in enumerate(files) if not self._has(file)]
        needed, free = sum(files[i].size for i in lacking), shutil.disk_usage(self.path).free
        if needed > free:
            raise InputError(
                f"the files need {format_size(needed)}, and the disk of {self.path} has "
                f"{format_size(free)} free"
            )
        return lacking

    def store(self, file: File, channel: Channel, on_bytes: Callable[[int], None]) -> None:
        """Receive a file. It gets its name only when it is whole and right."""
        target, digest = self._inside(file.name), hashlib.sha256()
        target.parent.mkdir(parents=True, exist_ok=True)
        partial = self.path / f".partial-{secrets.token_hex(4)}"
        try:
            with partial.open("xb") as stream:
                for piece in channel.read(file.size):
                    digest.update(piece)
                    on_bytes(stream.write(piece))
            if digest.hexdigest() != file.digest:
                raise InputError(
                    f"{file.name} has changed on {channel.peer} since the run was started there; "
                    "start it again"
                )
            replace(partial, target)
        finally:
            partial.unlink(missing_ok=True)

    def _inside(self, name: str) -> Path:
        path = self.path / name
        if not path.parent.resolve().is_relative_to(self.path.resolve()):
            raise InputError(f"{path} lies behind a link that leads out of {self.path}; remove it")
        return path

    def _has(self, file: File) -> bool:
        path = self._inside(file.name)
        if not path.is_file() or path.stat().st_size != file.size:
            return False
        with path.open("rb") as stream:
            return hashlib.file_digest(stream, "sha256").hexdigest() == file.digest

    def _received_before(self) -> set[str]:
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode((self.path / _RECEIVED).read_bytes(), type=set[str])
        return set()


def _receive(channel: Channel, folder: _Folder, files: Sequence[File], say: Say) -> None:
    size, done, began = sum(file.size for file in files), 0, time.monotonic()
    shown = began

    def on_bytes(count: int) -> None:
        nonlocal done, shown
        done += count
        if (now := time.monotonic()) - shown > _PROGRESS_EVERY:
            shown, left = now, (size - done) * (now - began) / done
            say(f"received {format_size(done)} of {format_size(size)}, {left:.0f} s left")

    for file in files:
        folder.store(file, channel, on_bytes)
