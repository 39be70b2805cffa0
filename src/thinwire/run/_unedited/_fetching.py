"""Shows a joiner's script the first host's checkpoints, and fetches the one that it opens.

Scripts assume that all ranks have one disk. They list their output folder to resume from the newest
checkpoint, and after the training all ranks read the best model, which rank 0 alone has saved.

When the script lists a folder or looks for a path, the first host's checkpoints appear there as
empty *placeholders*, for which `os.stat` gives the true size and times. They are real files, so the
script may sort, rename or remove them. Opening one fetches it, and so does opening an outdated
copy. A file that this host's ranks have written in this run is never replaced.

A script may also write into a folder that only rank 0 has made. That folder is then made here too.

Before the training, only the files of earlier runs are shown. Otherwise a script that builds a
cache on each host would find the first host's half-built one. The first host's launcher decides
what may go (`hosts/_files/on_demand.py`).
"""

from __future__ import annotations

import contextlib
import genericpath
import hashlib
import io
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

from thinwire._base import clock, log
from thinwire._base.files import write_whole
from thinwire._base.importing import when_imported
from thinwire._base.observing import tell
from thinwire._base.patching import patch, substitute
from thinwire._base.system.files import claim, replace
from thinwire._base.system.kind import in_forked_children
from thinwire.errors import ThinwireError
from thinwire.run._unedited._folder_order import patch_os
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited._questions import ask
from thinwire.run._unedited._requests import (
    CHECKPOINT_NAME,
    RECEIVED,
    SET_ASIDE,
    TOPIC,
    WEIGHTS,
    Entry,
    Layout,
    Reply,
)
from thinwire.units import format_size
from thinwire.wire._waiting import waits_for_ranks

_PATIENCE = 3600.0
"""Seconds for an answer. The launchers end the run if the first host falls silent."""

_FREE_QUESTIONS = 16
_PAUSE = 5.0
_MAX_SHARE = 0.02
"""A loop may open thousands of samples, or look for a file in every step. After so many questions
in a row that bring no news, the next waits so many seconds, and takes at most this share of the
time. Each top folder has a count for names like a checkpoint's, and one for all others."""

_MAX_MISSES = 4
"""Missing paths in one top folder that are reported."""

_ATTEMPTS = 3
_PROGRESS_EVERY = 10.0

_WRAPPERS = (
    "thinwire._base.patching",
    "thinwire.run._unedited._folder_order",
    "thinwire.run._unedited._joiners_files",
    __name__,
)
_NOT_THE_SCRIPT = ("thinwire.", "importlib", "pkgutil", "pkg_resources", "linecache")

_OF_TOKENIZER = re.compile(r"tokenizer\.json|vocab\.(json|txt)|merges\.txt|.*\.(model|spm)")
"""Native code reads these, so they are fetched when a library looks whether they are there."""

_STATE_OF_RANK = re.compile(r"thinwire_\d+(\.\d+)?\.pt")
"""thinwire sends these itself, and must not find a placeholder."""


class FirstHostsFiles:
    """A joiner's side, in one process.

    Args:
        connect: Opens a connection to the launcher's store.
        layout: What the first host has said of its folder.
        mailbox: Leads to this host's launcher. Its folder also notes which files are copies.
    """

    def __init__(self, connect: Callable[[], Any], layout: Layout, mailbox: Mailbox):
        self._connect = connect
        self._store: Any = None
        self._mailbox = mailbox
        self._notes = Path(mailbox.folder, "copies")
        self._notes.mkdir(exist_ok=True)
        # The host's first process notes this, since a child may start later and in another folder.
        if not (start := self._notes / "start").exists():
            write_whole(start, os.fsencode(os.path.abspath("../" * layout.depth)))
        self._began = start.stat().st_mtime_ns
        self._top = Path(os.fsdecode(start.read_bytes()))
        self._prefix = os.path.join(self._top, "")
        self._first_prefix = _with_slashes(layout.top)
        # Two hosts on one machine: this host's own paths then begin as the first host's do.
        self._lies_in_first = self._name_on_first(self._prefix) is not None
        self._is_users_folder = not (self._top / RECEIVED).exists()
        self._lock = threading.Lock()
        self._thread = threading.local()
        self._pid = os.getpid()
        self._undo = contextlib.ExitStack()
        self._trains = False
        self._on_written: Callable[[str, Path], None] = lambda *_: None
        self._has_warned = False
        self._is_gone = False
        self._listings: dict[Path, dict[str, Entry]] = {}
        self._shown: dict[Path, Entry] = {}
        self._made: list[Path] = []
        self._in_vain: Counter[tuple[str, bool]] = Counter()
        self._next_at: dict[tuple[str, bool], float] = {}
        self._misses: dict[str, set[Path]] = {}

    def install(self) -> contextlib.ExitStack:
        """Patch the functions by which scripts find and read files. Returns how to end that."""
        undo = self._undo
        for name in ("listdir", "scandir"):
            undo.callback(patch_os(name, self._list))
        for name in ("stat", "lstat"):
            undo.callback(patch_os(name, self._stat))
        for name in ("exists", "isdir", "isfile"):  # Windows has its own, which don't call os.stat
            undo.callback(substitute(f"os.path.{name}", getattr(genericpath, name)))
        for module in ("builtins", "io"):
            undo.callback(patch(f"{module}.open", self._open))
            sys.modules[module].open.__module__ = module  # so that a pool can pickle it
        # These two open their files in native code.
        undo.callback(patch("torch.jit.load", self._load))
        when_imported("safetensors", self._patch_safetensors)
        in_forked_children(self._after_fork)
        undo.callback(self._remove_placeholders)
        return undo

    def on_training(self, on_written: Callable[[str, Path], None] | None = None) -> None:
        """From now on, the files that the first host writes are shown too.

        Args:
            on_written: Gets the name and the path of each file that the script writes anew.
        """
        self._trains = True
        self._on_written = on_written or self._on_written

    def on_write(self, plain: Any, arguments: list[Any], file: str) -> Any:
        """For writers such as `torch.save`, which open their file in native code."""
        if any(isinstance(argument, io.IOBase) for argument in arguments):
            return plain(arguments, file)
        for place, argument in enumerate(arguments):
            if isinstance(argument, str | os.PathLike):
                path = self._before_writing(argument, "w")
                return plain([*arguments[:place], path, *arguments[place + 1 :]], str(path))
        return plain(arguments, file)

    # The script's calls.

    def _list(self, plain: Any, path: Any = None) -> Any:
        if (folder := self._local(path or ".")) is None or not self._may_look():
            return plain(path)
        with self._asking():
            if self._find(folder):
                self._show_all(folder)
        return plain(self._instead(path or ".", folder) or path)

    def _stat(self, plain: Any, path: Any, **options: Any) -> os.stat_result:
        local = None if options.get("dir_fd") else self._local(path)
        if local is None:
            return plain(path, **options)
        if not os.access(local, os.F_OK) and self._may_look():
            with self._asking():
                self._find(local)
        if _OF_TOKENIZER.fullmatch(local.name) and os.access(local, os.F_OK):
            self._before_reading(local)
        status = plain(self._instead(path, local) or path, **options)
        if (entry := self._shown.get(local)) is None or not script_calls():
            return status
        is_own = entry.kind == "file" and status.st_mtime_ns >= self._began
        return status if is_own else _with_times(status, entry)

    def _open(self, plain: Any, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if isinstance(mode, str) and "r" in mode:
            file = self._before_reading(file)
        elif isinstance(mode, str) and script_calls():
            file = self._before_writing(file, mode)
        return plain(file, mode, *args, **kwargs)

    def _load(self, plain: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        return plain(self._before_reading(f), *args, **kwargs)

    def _patch_safetensors(self, module: Any) -> None:
        plain: Any = getattr(module, "safe_open", None)
        before_reading = self._before_reading

        class SafeOpen:  # libraries name it in annotations, where a function would fail
            def __new__(cls, filename: Any, *args: Any, **kwargs: Any) -> Any:
                return plain(before_reading(filename), *args, **kwargs)

        for name in ("safetensors", "safetensors.torch", "safetensors.numpy"):
            if name in sys.modules:
                self._undo.callback(
                    substitute("safetensors.safe_open", SafeOpen, on=sys.modules[name])
                )

    def _before_reading(self, path: Any) -> Any:
        """Bring a file up to date. Returns the path that the script is to open. Blocks."""
        if (file := self._local(path)) is None:
            return path
        if self._may_ask():
            with self._asking():
                if not file.exists() or self._is_outdated(file):
                    self._fetch(file)
        return self._instead(path, file) or path

    def _before_writing(self, path: Any, mode: str) -> Any:
        """Returns the path that the script is to write to."""
        if (file := self._local(path, may_be_hidden=True)) is None:
            return path
        folder = os.path.dirname(os.path.abspath(_with_slashes(os.fspath(path))))
        if not os.access(folder, os.F_OK):
            with self._asking():
                file.parent.mkdir(parents=True, exist_ok=True)
                self._in_vain.clear()  # rank 0 has made that folder, so it has news
            if os.path.abspath(path) != str(file):
                path = str(file)
        # A log that grows in each step would cost a notice in each step.
        if "a" not in mode:
            self._on_written(self._name(file), file)
        return path

    # Paths.

    def _local(self, path: Any, may_be_hidden: bool = False) -> Path | None:
        """The path in this host's folder; None if the first host isn't asked about it."""
        if getattr(self._thread, "is_asking", False):
            return None
        if not isinstance(path, str | os.PathLike) or not isinstance(text := os.fspath(path), str):
            return None
        absolute = os.path.join(os.path.abspath(text), "")
        is_own = absolute.startswith(self._prefix)
        theirs = None if is_own and self._lies_in_first else self._name_on_first(text)
        if theirs is not None and not os.access(text, os.F_OK):
            name = theirs
        elif is_own:
            name = absolute[len(self._prefix) :]
        else:
            return None
        if re.search(r"(^|[/\\])(\.\.|__pycache__|site-packages)|\0", name):
            return None
        if not may_be_hidden and re.search(r"(^|[/\\])\.", name):
            return None
        return self._top / name

    def _name_on_first(self, path: str) -> str | None:
        """What follows the first host's folder. Lightning gives all ranks rank 0's absolute paths.

        Another system takes such a path for a relative one, and a library that makes it absolute
        puts the working folder or a drive before it.
        """
        start, top, name = _with_slashes(path).partition(self._first_prefix)
        if top and (re.fullmatch(r"([A-Za-z]:)?", start) or start == _with_slashes(os.getcwd())):
            return name
        return None

    def _instead(self, path: Any, local: Path) -> str:
        """The local path, if the script has given the first host's and something lies there."""
        is_theirs = os.path.abspath(path) != str(local)
        return str(local) if is_theirs and os.access(local, os.F_OK) else ""

    def _name(self, path: Path) -> str:
        return path.relative_to(self._top).as_posix()

    def _is_writable(self, path: Path) -> bool:
        """A link is the user's own way to provide data."""
        return path.resolve().is_relative_to(self._top.resolve())

    # Whose a file is.

    def _note_of(self, file: Path) -> Path:
        mark = f"{file}\0{file.stat().st_mtime_ns}".encode(errors="replace")
        return self._notes / hashlib.sha256(mark).hexdigest()[:32]

    def _is_copy(self, file: Path) -> bool:
        """Whether a rank of this host has made it from the first host's, in this run."""
        with contextlib.suppress(OSError):
            return self._note_of(file).exists()
        return False

    def _mark_as_copy(self, file: Path, modified_ns: int) -> None:
        os.utime(file, ns=(modified_ns, modified_ns))
        self._note_of(file).touch()

    def _is_outdated(self, file: Path) -> bool:
        """Whether the first host may have another version, and this host's isn't its own."""
        status = file.stat()
        is_copy = self._is_copy(file)
        if is_copy and not status.st_size:
            return True
        is_own = not is_copy and status.st_mtime_ns >= self._began
        if is_own or file.suffix == ".py" or os.getpid() != self._pid or not self._is_due(file):
            return False
        began = time.monotonic()
        entry = msgspec.json.decode(self._ask("stat", self._name(file)), type=Entry | None)
        is_same = entry is None or (entry.size, entry.modified_ns) == (
            status.st_size,
            status.st_mtime_ns,
        )
        self._count_question(file, began, has_news=not is_same)
        if entry is None or is_same or not self._is_taken(file, entry):
            return False
        if entry.is_new or not status.st_size:
            return True
        # The ranks compare a framework's checkpoint themselves, and each host may have its own.
        return not any(map(_STATE_OF_RANK.fullmatch, os.listdir(file.parent)))

    # Listings.

    def _entry_of(self, path: Path) -> Entry | None:
        entry = self._listing(path.parent, path).get(path.name) if path != self._top else None
        return entry if entry and self._is_shown(path, entry) else None

    def _listing(self, folder: Path, wanted: Path) -> dict[str, Entry]:
        """The first host's checkpoints in a folder, asked for on behalf of the path `wanted`."""
        if self._trains:
            is_due = self._is_due(wanted)
        else:
            # A folder's answer names the subfolders that are worth a question. What lies
            # `elsewhere` has folders above it that the first host says nothing about.
            is_inner = folder != self._top and not self._name(folder).startswith("elsewhere")
            is_due = folder not in self._listings and (not is_inner or self._entry_of(folder))
        known = self._listings.get(folder, {})
        if not is_due:
            return known
        began = time.monotonic()
        reply = self._ask("list", self._name(folder))
        entries = self._listings[folder] = msgspec.json.decode(reply, type=dict[str, Entry])
        self._count_question(wanted, began, has_news=entries != known)
        return entries

    def _is_shown(self, path: Path, entry: Entry) -> bool:
        if _STATE_OF_RANK.fullmatch(path.name) or (entry.is_new and not self._trains):
            return False
        return self._is_taken(path, entry)

    def _is_taken(self, path: Path, entry: Entry) -> bool:
        """A user who has brought the files may have other data under the same names, on purpose.
        Such a folder gets only what the training writes."""
        if self._is_users_folder and not (entry.is_new and self._trains):
            return False
        if entry.kind == "withheld":
            self._warn_of_withheld(path)
        return entry.kind != "withheld"

    def _warn_of_withheld(self, file: Path) -> None:
        """The script may go on with an older file of that name, or wait for the others in vain."""
        self._report_missing(file, is_opened=True)
        if not self._has_warned:
            self._has_warned = True
            tell(
                f"the first host has written {self._name(file)}, but --no-send keeps it there. If "
                "the script reads it on all ranks, leave out --no-send"
            )

    def _kind_of(self, path: Path) -> tuple[str, bool]:
        return self._name(path).partition("/")[0], CHECKPOINT_NAME.search(path.name) is not None

    def _is_due(self, path: Path) -> bool:
        kind = self._kind_of(path)
        return self._in_vain[kind] < _FREE_QUESTIONS or time.monotonic() >= self._next_at[kind]

    def _count_question(self, path: Path, began: float, has_news: bool) -> None:
        kind = self._kind_of(path)
        now = time.monotonic()
        self._in_vain[kind] = 0 if has_news else self._in_vain[kind] + 1
        self._next_at[kind] = now + max(_PAUSE, (now - began) / _MAX_SHARE)

    def _find(self, path: Path) -> bool:
        """Make a missing path appear if the first host shows it. Returns whether it is there."""
        if path.exists():
            return True
        if (entry := self._entry_of(path)) is not None:
            self._show(path, entry)
        if not path.exists():
            self._report_missing(path)
        return path.exists()

    def _show_all(self, folder: Path) -> None:
        entries = self._listing(folder, folder)
        for name, entry in entries.items():
            if self._is_shown(folder / name, entry):
                self._show(folder / name, entry)
        if self._trains and entries:
            for path in folder.iterdir():
                if path.name not in entries:
                    self._remove_copies(path)  # rank 0 keeps only its latest checkpoints

    def _remove_copies(self, path: Path) -> None:
        """Remove what the first host has shown at this path, and no longer shows."""
        if not path.is_dir():
            if WEIGHTS.search(path.name) and self._is_copy(path):
                path.unlink(missing_ok=True)
        elif self._shown.pop(path, None) is not None:
            for inner in sorted([path, *path.rglob("*")], reverse=True):
                self._listings.pop(inner, None)  # or its placeholders could come back
                with contextlib.suppress(OSError):
                    # What an earlier run has fetched is not marked as a copy.
                    is_old = inner in self._shown and inner.stat().st_mtime_ns < self._began
                    if inner.is_dir():
                        inner.rmdir()  # only if it is empty
                    elif self._is_copy(inner) or (is_old and not self._is_users_folder):
                        inner.unlink()

    def _show(self, path: Path, entry: Entry) -> None:
        if entry.kind == "large" or not self._is_writable(path):
            return
        self._make_folders(path if entry.kind == "folder" else path.parent)
        if entry.kind == "file" and not path.exists():
            with self._alone(), contextlib.suppress(FileExistsError):
                path.touch(exist_ok=False)
                # The hosts' clocks differ, and the time of a placeholder must lie before the run.
                self._mark_as_copy(path, min(entry.modified_ns, self._began - 10**10))
                self._made.append(path)
        self._shown[path] = entry

    def _make_folders(self, folder: Path) -> None:
        self._made += [path for path in (*reversed(folder.parents), folder) if not path.exists()]
        folder.mkdir(parents=True, exist_ok=True)

    def _remove_placeholders(self) -> None:
        for path in reversed(self._made if os.getpid() == self._pid else []):
            with contextlib.suppress(OSError), self._asking():
                if path.is_dir():
                    path.rmdir()  # only if it is empty
                elif not path.stat().st_size and self._is_copy(path):
                    path.unlink()

    def _report_missing(self, path: Path, is_opened: bool = False) -> None:
        """The first host notes it for the error, if it has that path."""
        while not path.parent.exists() and not is_opened:
            path = path.parent
        misses = self._misses.setdefault(self._name(path).partition("/")[0], set())
        if path not in misses and len(misses) < _MAX_MISSES + is_opened:
            misses.add(path)
            if advice := self._ask("missed", self._name(path)).decode():
                self._mailbox.advice.write(advice)

    # Transfers.

    def _fetch(self, file: Path) -> None:
        """Give a file the first host's content. Without such a file, leave no placeholder."""
        if not self._is_writable(file):
            return
        with self._alone():
            for _ in range(_ATTEMPTS):
                digest = self._digest(file)
                reply = self._offer(file, digest)
                entry = reply.entry
                if entry is None or not self._is_taken(file, entry):
                    break
                if reply.is_same and not self._is_users_folder:
                    self._mark_as_copy(file, entry.modified_ns)  # so it isn't compared again
                if reply.is_same or self._receive(file, entry):
                    return
            else:
                raise ThinwireError(f"{file} changes on the first host while it is sent")
        if self._is_copy(file) and not file.stat().st_size:
            file.unlink(missing_ok=True)
        if not file.exists():
            self._report_missing(file, is_opened=True)

    def _digest(self, file: Path) -> str:
        if not file.is_file() or not file.stat().st_size:
            return ""
        with file.open("rb") as stream:
            return hashlib.file_digest(stream, "sha256").hexdigest()

    def _offer(self, file: Path, digest: str) -> Reply:
        return msgspec.json.decode(self._ask("file", self._name(file), digest), type=Reply)

    def _receive(self, file: Path, entry: Entry) -> bool:
        """Returns False if the file has changed meanwhile."""
        part = self._top / f".partial-{os.getpid()}"
        shown = time.monotonic()
        try:
            with part.open("wb") as stream:
                while stream.tell() < entry.size:
                    if not stream.write(self._ask("piece", self._name(file), stream.tell())):
                        return False
                    if time.monotonic() - shown > _PROGRESS_EVERY:
                        shown = time.monotonic()
                        done = f"{format_size(stream.tell())} of {format_size(entry.size)}"
                        tell(f"received {done} of the first host's {self._name(file)}")
            if entry.size and not self._offer(file, self._digest(part)).is_same:
                return False
            self._make_folders(file.parent)
            self._keep_users_file(file)
            replace(part, file)
        finally:
            part.unlink(missing_ok=True)
        self._mark_as_copy(file, entry.modified_ns)
        self._shown[file] = entry
        return True

    def _keep_users_file(self, file: Path) -> None:
        if self._is_users_folder and file.exists() and not self._is_copy(file):
            aside = self._top / SET_ASIDE / time.strftime("%Y%m%d-%H%M%S") / self._name(file)
            aside.parent.mkdir(parents=True, exist_ok=True)
            replace(file, aside)
            tell(f"the first host has written {self._name(file)}, so this host's moved to {aside}")

    # The connection.

    def _may_look(self) -> bool:
        """A loader's worker looks for its samples, and asks only for a file that it can't open."""
        return os.getpid() == self._pid and self._may_ask()

    def _may_ask(self) -> bool:
        """A rescue of the weights must not wait for the lost first host."""
        return not self._is_gone and script_calls() and not self._mailbox.rescue.exists()

    @waits_for_ranks
    def _ask(self, *question: Any) -> bytes:
        # A question takes several round trips, and a loop that opens a file in each step asks in
        # its first steps. Those are the ones by which `auto` and the shares judge this host.
        with clock.setting_up():
            if self._store is None:
                self._store = self._connect()
            return ask(self._store, TOPIC, question, _PATIENCE) or b""

    @contextlib.contextmanager
    def _asking(self) -> Iterator[None]:
        """If the first host has gone, the script sees this host's disk as it is."""
        with self._lock:
            self._thread.is_asking = True
            try:
                yield
            except RuntimeError as error:
                self._is_gone = True
                log.tolerated("asking for the first host's files", error)
            except (NotADirectoryError, FileExistsError) as error:  # a file is in a folder's place
                log.tolerated("showing the first host's files", error)
            finally:
                self._thread.is_asking = False

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """The ranks of a host share its disk, so one of them fetches for all."""
        while (lock := claim(self._notes / "lock")) is None:
            time.sleep(0.02)
        with lock:
            yield

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        # A forked worker must neither use nor close its parent's connection.
        self._parents_store = self._store
        self._store = None


def _with_slashes(path: str) -> str:
    """A path of any system, with slashes between its names and at its end."""
    return path.replace("\\", "/").rstrip("/") + "/"


def script_calls() -> bool:
    """Whether the patched function was called for the script, and not by thinwire or an import."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not sys.is_finalizing():
        module = str(frame.f_globals.get("__name__"))
        if module not in _WRAPPERS:
            if module.startswith(_NOT_THE_SCRIPT):
                return False
            if module.partition(".")[0] not in sys.stdlib_module_names:
                return True
        frame = frame.f_back
    return False


def _with_times(status: os.stat_result, entry: Entry) -> os.stat_result:
    """The status with the first host's size and times, by which a script may choose the newest."""
    fields = {name: getattr(status, name) for name in dir(status) if name.startswith("st_")}
    times = {"st_mtime": entry.modified_ns, "st_ctime": entry.changed_ns}
    further = {name: fields[name] for name in fields if name not in os.stat_result.__match_args__}
    further |= {name: moment * 1e-9 for name, moment in times.items()}
    further |= {f"{name}_ns": moment for name, moment in times.items()}
    seconds = (moment // 10**9 for moment in times.values())
    return os.stat_result((*status[:6], entry.size, status[7], *seconds), further)
