"""The joiner's side of handing out the files. It trusts no name that the first host sends."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import itertools
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec

from thinwire._base.files import write_whole
from thinwire._base.observing import explain
from thinwire._base.printing import printable
from thinwire._base.system import kind
from thinwire._base.system.files import claim, replace
from thinwire._base.system.names import stored_as, unstorable_here
from thinwire._base.system.shell import command_line
from thinwire.errors import InputError
from thinwire.hosts._channel import Channel, EndedError, transferring
from thinwire.hosts._files.contents import digest_of
from thinwire.hosts._files.disk import remove_stand_in
from thinwire.hosts._files.leftovers import ESCAPES
from thinwire.hosts._files.listing import headed, listing, send_options, some, total
from thinwire.hosts._files.packages import compare_packages
from thinwire.hosts._files.selection import MAX_BYTES, MAX_FILES
from thinwire.hosts._files.sending import SMALL, host_name
from thinwire.hosts._messages import File, Hello, Offer, Wanted
from thinwire.hosts._version import code_version
from thinwire.run._unedited.one_folder._requests import RECEIVED, SET_ASIDE
from thinwire.units import format_size

_LOCK = ".thinwire-lock"

_PROGRESS_EVERY = 10.0
_MAX_WITHHELD = 12

Say = Callable[[str], None]

_OPTIONS = re.compile(r"(--method\0[^\0]+\0)?(--[a-z][a-z-]*\0)*(--parts\0[^\0]+\0)?")
"""What the first host may ask of a joiner's ranks, with a null byte after each word."""

_SAFE = re.compile(r"(?!\w:)[^./\\\0][^/\\\0]*(/[^./\\\0][^/\\\0]*)*")


class ChangedError(InputError):
    """A file has changed on the first host while it was sent."""


class Receiver:
    """Takes the offers of one run, over any number of connections.

    Args:
        name: This host's.
        script: The user's own program and arguments. With one, nothing is fetched.
        yes: Whether the user has agreed beforehand.
        say: Prints a line.

    Attributes:
        hello: How this joiner introduces itself.
        folder: The folder to run in. No other `join` uses it until `close`.
        words: The options, the program and its arguments.
        received: The bytes of files that have arrived.
        import_folders: Those in `folder` that belong on Python's path.
        offer: The last one that was taken whole.
        undecided: What an earlier run has sent, and an early offer doesn't name.
    """

    def __init__(self, name: str, script: Sequence[str], yes: bool, say: Say):
        self.hello = Hello(
            version=code_version(),
            name=name,
            system=kind.system_name(),
            has_script=bool(script),
            ticket=secrets.token_hex(16),
        )
        self.folder = Path.cwd()
        self.words: list[str] = []
        self.received = 0
        self.import_folders: list[str] = []
        self.offer: Offer | None = None
        self.undecided: set[str] = set()
        self._script = script
        self._yes = yes
        self._say = say
        self._store: _Folder | None = None
        self._warning = ""
        self._training = 0
        self._allowed: list[Offer] = []
        self._used: dict[Path, None] = {}

    def close(self) -> None:
        """Leave the folder to others."""
        if self._store is not None:
            self._store.release()

    def tell_what_stays(self, may_be_resumed: bool, only_here: Sequence[str] = ()) -> None:
        """Say which folders this join leaves on the disk.

        Args:
            may_be_resumed: Whether one may hold the only copy of a rank's part of a checkpoint.
            only_here: The results of which the first host lacks this machine's version.
        """
        for folder in filter(Path.is_dir, self._used):
            advice = (
                "You may delete that folder" + ", unless you will resume this run" * may_be_resumed
            )
            if (folder / SET_ASIDE).exists():
                advice = (
                    f"Before you delete that folder, look at the older results in its {SET_ASIDE}"
                )
            self._say(
                f"the received files ({format_size(_size_of(folder))}) stay in {folder}, which "
                "speeds up the next run" + f". {advice}" * (not only_here)
            )
        if only_here:
            text = f"only this machine has its version of {some(only_here)}, so keep {self.folder}"
            self._say(printable(text, lines=False))

    def fetch(self, channel: Channel) -> None:
        """Greet the first host, and take its only offer. Blocks."""
        channel.send(self.hello)
        if not isinstance(offer := channel.await_turn(self._say), Offer):
            raise EndedError(f"{channel.peer} sent {type(offer).__name__} out of turn")
        self.take(channel, offer)

    def take(self, channel: Channel, offer: Offer, in_use: bool = False) -> None:
        """Get the files that are lacking. A training's first offer needs consent. Blocks.

        With `in_use`, a script runs with the last offer's files, which are left as they are.

        Raises:
            InputError: A package is missing, a name is unsafe, a file can't be written, or the user
                declines.
        """
        if offer.training != self._training:
            self._begin_training(offer.training)
        earlier = set(self.offer.files if self.offer else ())
        if in_use and offer.for_ranks:  # another host's rank may have removed one before a restart
            earlier = {file for file in earlier if os.path.lexists(self.folder / file.name)}
        name = self.hello.name
        first = channel.peer = host_name(offer.host)
        warning = compare_packages(
            offer.packages, first, name, strict=not self._script, python=offer.python
        )
        if warning == self._warning:
            warning = ""
        elif warning:
            self._warning = warning
            self._say(warning)
        if not _OPTIONS.fullmatch("".join(f"{option}\0" for option in offer.options)):
            raise InputError(f"{first} gives options that no run has: {offer.options!r}")
        self.words = [*offer.options, *(self._script or offer.command)]
        if self._script:
            channel.send(Wanted(files=[], warning=warning))
            self.offer = offer
            return
        _check_offer(offer, first)
        further = [file for file in offer.files if file not in earlier]
        if self.offer and self.offer.is_early and further:
            self._say("\n".join([f"{first} also sends {total(further)}:", *listing(further)]))
        try:
            store = self._store = self._store or self._agree(offer, first)
            self._used[store.path] = None
            self.import_folders = [str(store.path / name) for name in offer.import_folders]
            lacking = store.prepare(offer, earlier if in_use else set())
            self.undecided = store.received_before() - {file.name for file in offer.files}
            files = [offer.files[index] for index in lacking]
            begun = {i: size for i in lacking if (size := store.begun(offer.files[i]))}
            if resumed := sum(begun.values()):
                self._say(f"resuming a transfer after {format_size(resumed)}")
            with transferring():
                channel.send(Wanted(files=lacking, begun=begun, warning=warning))
                self._receive(channel, store, files, sum(file.size for file in files) - resumed)
        except OSError as error:
            where = error.filename or self.folder
            raise InputError(f"{name} can't write {where}: {error.strerror}") from None
        is_told = self.offer is not None and self.offer.withheld == offer.withheld
        self.offer = offer
        if not is_told and (advice := self.advice_on_withheld(channel.peer)):
            self._say(advice)
        if not in_use and (present := len(offer.files) - len(lacking)):
            say = explain if offer.for_ranks else self._say
            say(f"{present:,} of {len(offer.files):,} files were already here")

    @property
    def working_folder(self) -> Path:
        """Where the script runs. That lies inside `folder` if it imports from a folder above it."""
        return self.folder / (self.offer.working_folder if self.offer else "")

    def _begin_training(self, number: int) -> None:
        """It has a command of its own, and perhaps another folder."""
        self.close()
        self._allowed += [self.offer] if self.offer else []
        self._training = number
        self._store = None
        self.offer = None
        self.undecided = set()

    def _has_allowed(self, offer: Offer) -> bool:
        """Whether the user has let an earlier training run the same command with these files."""
        return any(
            earlier.command == offer.command and set(offer.files) <= set(earlier.files)
            for earlier in self._allowed
        )

    def advice_on_withheld(self, first: str) -> str:
        """Which files of the host `first` must be put here by hand; empty if none is lacking."""
        withheld = self.offer.withheld if self.offer else []
        names = [name for name in withheld if not os.path.exists(self.folder / name)]
        if not names:
            return ""
        places = f"the same paths inside {self.folder}"
        if len(names) == 1:
            places = some([str(self.folder / names[0])])
        advice = (
            f"{first} doesn't send what seems to hold a secret: {some(names, _MAX_WITHHELD)}. If "
            f"the script needs that, put a copy on {self.hello.name} at {places} and join again. "
            "The copy stays there, and needs only the values that are used before the training"
        )
        # A hidden file is never sent.
        if sendable := [name for name in names if _is_safe(name)]:
            advice += f". Or start {first}'s run with {send_options(sendable[:_MAX_WITHHELD])}"
        return advice

    def _agree(self, offer: Offer, first: str) -> _Folder:
        names = (f"thinwire-{offer.project}{f'-{n}' * (n > 1)}" for n in itertools.count(1))
        candidates = (_Folder(Path.cwd() / name) for name in names)
        store = self._store = next(x for x in candidates if not x.path.exists() or x.claim())
        self.folder = store.path
        command = printable(command_line(self.words), lines=False)
        if offer.files:
            self._say("\n".join(headed(f"{first} sends", offer.files, offer.for_ranks)))
        if offer.is_early:
            self._say("Further files follow if the script reads them before it trains.")
        self._say(
            f"This machine will run {first}'s code with your rights, in {store.path}:\n  {command}"
        )
        if not (self._yes or self._has_allowed(offer)):
            ask("Run it?", self.hello.name)
        while not store.claim():  # another join has made it meanwhile
            store = next(candidates)
            self._say(f"another join uses that folder, so this one takes {store.path}")
        self.folder = store.path
        return store

    def _receive(self, channel: Channel, store: _Folder, files: Sequence[File], size: int) -> None:
        before = self.received
        began = shown = time.monotonic()

        def on_bytes(count: int) -> None:
            nonlocal shown
            self.received += count
            if (now := time.monotonic()) - shown > _PROGRESS_EVERY:
                shown = now
                done = self.received - before
                left = (size - done) * (now - began) / done
                self._say(f"received {format_size(done)} of {format_size(size)}, {left:.0f} s left")

        for file in files:
            store.store(file, channel, on_bytes)


def _size_of(folder: Path) -> int:
    """The bytes of all files in it. A link of the user's counts as the link alone."""
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(parent, name)).st_size
    return size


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
    inner_folders = [*offer.import_folders, offer.working_folder or "."]
    problems = {
        name: "it is not a plain relative path"
        for name in (*names, *offer.folders, *(x for x in inner_folders if x != "."))
        if not _is_safe(name)
    }
    # These may be hidden, since nothing is written there.
    problems |= {
        name: "it is not a relative path" for name in offer.withheld if ESCAPES.search(name)
    }
    problems = unstorable_here(names) | problems
    spelled = list(map(stored_as, names))
    folders = {name.rpartition("/")[0] + "/" for name in spelled}
    taken = {name[:at] for name in folders for at, letter in enumerate(name) if letter == "/"}
    for name, spelling in zip(names, spelled, strict=True):
        if spelling in taken:
            problems.setdefault(name, "another file or folder has that name")
        taken.add(spelling)
    for name, problem in problems.items():
        raise InputError(f"{first} offers a file named {name!r}: {problem}; nothing was written")


def _is_safe(name: str) -> bool:
    """No part may be empty or hidden, which rules out "..", and paths from the root."""
    return _SAFE.fullmatch(name) is not None


def ask(question: str, name: str) -> None:
    """Raise an InputError unless the user of the host `name` agrees. Blocks."""
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    answer = sys.stdin.readline() if sys.stdin else ""
    if not answer:
        print(file=sys.stderr)
        raise InputError(
            f"nobody answered on {name}, so nothing was written; --yes agrees in advance"
        )
    if answer.strip().lower() not in ("y", "yes"):
        raise InputError(f"the user of {name} declined, and nothing was written")


def _create(path: str, content: bytes) -> bool:
    """Write a new file, which spares a renaming. False if that name is taken, even by a link."""
    try:
        stream = open(path, "xb", buffering=0)  # noqa: SIM115
    except FileExistsError:
        return False
    try:
        with stream:
            while content:
                content = content[stream.write(content) :]
    except BaseException:  # a full disk, or Ctrl-C
        os.unlink(path)
        raise
    return True


class _Folder:
    """The joiner's own folder. It stays between runs, so that files and checkpoints do."""

    def __init__(self, path: Path):
        self.path = path
        self._lock: BinaryIO | None = None
        self._begun: dict[File, int] = {}
        self._stays_inside = functools.cache(self._leads_inside)
        self._made: set[str] = set()
        is_free = not os.path.lexists(path) or (path.is_dir() and {*os.listdir(path)} <= {_LOCK})
        if not is_free and not (path / RECEIVED).is_file():
            raise InputError(f"{path} is not thinwire's folder; move it, or join elsewhere")

    def claim(self) -> bool:
        """Make the folder, and keep other joins out. False if one is in it."""
        self._lock = self._lock or claim(self.path / _LOCK)
        return self._lock is not None

    def release(self) -> None:
        if self._lock is not None:
            self._lock.close()

    def prepare(self, offer: Offer, in_use: set[File]) -> list[int]:
        """Remove what an earlier run sent and this one doesn't. Returns the lacking positions."""
        (self.path / RECEIVED).touch()
        # A script may have changed the folders since the last offer.
        self._stays_inside.cache_clear()
        self._made.clear()
        files = offer.files
        names = [file.name for file in files]
        if offer.is_early:  # the next offer may name them, and they may be large
            names = sorted(self.received_before().union(names))
        for name in self.received_before() - set(names):
            if _is_safe(name) and (stale := Path(self._inside(name))).is_file():
                stale.unlink()
                with contextlib.suppress(OSError):
                    os.removedirs(stale.parent)  # an empty folder would be a class without images
        write_whole(self.path / RECEIVED, msgspec.json.encode(names))
        lacking = [
            index for index, file in enumerate(files) if not (file in in_use or self._has(file))
        ]
        for index in lacking:
            remove_stand_in(Path(self._inside(files[index].name)))  # of a join that was killed
        for name in offer.folders:
            with contextlib.suppress(OSError):  # the script says so if it needs the folder
                os.makedirs(self._inside(name), exist_ok=True)
        self._sort_out_partials([files[index] for index in lacking], offer.is_early)
        needed = sum(files[index].size - self.begun(files[index]) for index in lacking)
        free = shutil.disk_usage(self.path).free
        if needed > free:
            raise InputError(
                f"the files need {format_size(needed)}, and the disk of {self.path} has "
                f"{format_size(free)} free"
            )
        return lacking

    def _sort_out_partials(self, lacking: list[File], is_early: bool) -> None:
        """Note what interrupted transfers have left of these files, and remove the rest."""
        self._begun = {}
        partials = list(self.path.glob(".partial-*"))
        resumable = {self._partial(file): file for file in lacking} if partials else {}
        for partial in partials:
            file = resumable.get(partial)
            if file and not partial.is_symlink() and partial.stat().st_size <= file.size:
                self._begun[file] = partial.stat().st_size
            elif file or not is_early:
                partial.unlink()

    def begun(self, file: File) -> int:
        """The bytes of a file that an interrupted transfer had left before `prepare`."""
        return self._begun.get(file, 0)

    def store(self, file: File, channel: Channel, on_bytes: Callable[[int], None]) -> None:
        """Receive the rest of a file. It gets its name only when it is whole and right."""
        target = self._inside(file.name)
        if (folder := target.rpartition("/")[0]) not in self._made:
            os.makedirs(folder, exist_ok=True)
            self._made.add(folder)
        offset = self.begun(file)
        pieces = channel.read(file.size - offset)
        if file.size <= SMALL and file not in self._begun:
            content = b"".join(pieces)
            if hashlib.sha256(content).hexdigest() == file.digest and _create(target, content):
                on_bytes(file.size)
                return
            pieces = [content]
        partial = self._partial(file)
        digest = hashlib.sha256()
        with partial.open("ab") as stream:
            for piece in pieces:
                digest.update(piece)
                on_bytes(stream.write(piece))
        if (digest_of(partial) if offset else digest.hexdigest()) != file.digest:
            partial.unlink()
            raise ChangedError(
                f"{file.name} has changed on {channel.peer} since it was listed there; join again"
            )
        replace(partial, target)

    def _partial(self, file: File) -> Path:
        mark = hashlib.sha256(f"{file.name}\0{file.digest}".encode()).hexdigest()[:16]
        return self.path / f".partial-{mark}"

    def _inside(self, name: str) -> str:
        if not self._stays_inside(name.rpartition("/")[0]):
            path = self.path / name
            raise InputError(f"{path} lies behind a link that leads out of {self.path}; remove it")
        return f"{self.path}/{name}"

    def _leads_inside(self, folder: str) -> bool:
        return (self.path / folder).resolve().is_relative_to(self.path.resolve())

    def _has(self, file: File) -> bool:
        path = self._inside(file.name)
        if not os.path.isfile(path) or os.path.getsize(path) != file.size:
            return False
        return digest_of(path) == file.digest

    def received_before(self) -> set[str]:
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode((self.path / RECEIVED).read_bytes(), type=set[str])
        return set()
