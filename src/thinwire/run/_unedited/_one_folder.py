"""A rank's part in the rule: what a rank has written before a collective, all can read after it.

This file only sees what the script does. It tells its launcher of each change, lets it catch up
around each collective, and asks it before the script uses a path that is marked or missing. The
launcher (`hosts/_files/folder.py`) does the rest, for all processes of its host.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import genericpath
import os
import re
import socket
import stat
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

from thinwire._base import clock, log
from thinwire._base.fibers import inside_backward
from thinwire._base.importing import when_imported
from thinwire._base.patching import patch, substitute
from thinwire._base.system.kind import in_forked_children
from thinwire.loop.interface import Collective, Listener, observer
from thinwire.run._file_accesses import NATIVE_WRITERS
from thinwire.run._unedited import _requests as requests
from thinwire.run._unedited._folder_order import Listing, patch_os
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited._requests import HELD, INTERVALS, UNSENT, UNSHOWN, Setup, Use
from thinwire.wire._waiting import is_waiting, waits_for_ranks

_NATIVE_READERS = ("torch.jit.load", "torch.from_file", "cv2.imread")

_WRAPPERS = (
    "thinwire._base.patching",
    "thinwire.loop.observer._events",
    "thinwire.run._unedited._folder_order",
    __name__,
)
_NOT_THE_SCRIPT = ("thinwire.", "importlib", "pkgutil", "pkg_resources", "linecache")

_OF_CHECKPOINT = re.compile(r"checkpoint[-_]\d|-step-\d|\.ckpt\b")
"""A joiner may have an earlier run's copy of such a path, and nobody has compared that."""

_NO_RESULT = re.compile(r"^/(dev|proc|sys)/|[/\\](\.|torchinductor|torch_extensions)")
"""Outside the project, these paths are devices, or the caches of libraries."""

_WAITING_TURNS = 15
"""Turns of the mailbox after which rank 0 waits for the others, and isn't just leaving a wait."""

# These two stay unpatched.
_exists = functools.partial(os.access, mode=os.F_OK)
_lstat = os.lstat


@dataclass
class _Writer:
    """A file that the script has opened, and may go on writing to.

    Attributes:
        signature: That of the file when the launcher was last told.
        is_open: Whether the script still has it open.
        is_mapped: Whether NumPy has mapped it, so that it may change after it is closed.
    """

    signature: tuple[int, ...]
    is_open: Callable[[], bool]
    is_mapped: bool


class OneFolder:
    """Follows the script in one process.

    Args:
        setup: As the launcher has left it in the environment.
        rank: That of this process, or of the one that has started it.
    """

    def __init__(self, setup: Setup, rank: int):
        self._setup = setup
        self._rank = rank
        self._size = 0
        self._shared = requests.Board(setup.state)
        self._board = self._shared.values
        self._roots = tuple(os.path.join(root, "") for root in setup.roots)
        self._gives_evidence = rank == 0
        self._idle: list[socket.socket] = []
        self._thread = threading.local()
        self._writers: dict[str, _Writer] = {}
        self._used: set[tuple[str, Use]] = set()
        self._written_outside: set[str] = set()
        self._num_waiting = 0
        self._undo = contextlib.ExitStack()

    def install(self) -> contextlib.ExitStack:
        """Patch the functions by which scripts find, read and change files. Returns the undo."""
        arounds = {
            "listdir": functools.partial(self._read, "list"),
            "scandir": self._scandir,
            "stat": functools.partial(self._stat, "stat"),
            "lstat": functools.partial(self._stat, "probe"),
            "access": functools.partial(self._read, "stat"),
            "readlink": functools.partial(self._read, "probe"),
            "open": self._os_open,
            "truncate": functools.partial(self._change, "append"),
            "mkdir": functools.partial(self._change, "overwrite"),
            **dict.fromkeys(
                ("remove", "unlink", "rmdir"), functools.partial(self._change, "probe")
            ),
            **dict.fromkeys(("rename", "replace", "link"), self._move),
            "symlink": self._symlink,
        }
        undo = self._undo
        undo.callback(self._disconnect)
        for name, around in arounds.items():
            undo.callback(patch_os(name, around))
        for name in ("exists", "isdir", "isfile"):  # Windows has its own, which don't call os.stat
            undo.callback(substitute(f"os.path.{name}", getattr(genericpath, name)))
        undo.callback(observer.open.listen(Listener.ONE_DISK, self._open))
        for target in _NATIVE_READERS:
            self._patch_later(target, functools.partial(self._read, "read"))
        for target, position in NATIVE_WRITERS.items():
            self._patch_later(target, functools.partial(self._write_natively, position))
        when_imported("safetensors", self._patch_safetensors)
        self._patch_later("multiprocessing.spawn.get_preparation_data", self._prepare_worker)
        in_forked_children(self._after_fork)
        undo.callback(self._tell_of_writers, are_closed=True)
        return undo

    def follow_collectives(self, size: int, mailbox: Mailbox) -> None:
        """In a rank itself, and not in its workers."""
        self._size = size
        observer.collective.listen(Listener.ONE_DISK, self._on_collective)
        observer.message.listen(Listener.ONE_DISK, self._on_collective)
        # The ranks also meet in DDP's constructor, and when they make a group.
        observer.wrapping.listen(Listener.ONE_DISK, self.meet)
        patch("torch.distributed.distributed_c10d._new_process_group_helper", self.meet)
        if self._rank == 0:
            mailbox.watch(functools.partial(self._look_whether_waiting, threading.get_ident()))

    def _patch_later(self, target: str, around: Callable[..., Any]) -> None:
        def apply(module: Any) -> None:
            if not self._board_is_closed:
                self._undo.callback(patch(target, around, on=module))

        when_imported(target.rpartition(".")[0], apply)

    def _patch_safetensors(self, module: Any) -> None:
        read = functools.partial(self._read, "read", getattr(module, "safe_open", None))

        class SafeOpen:  # libraries name it in annotations, where a function would fail
            def __new__(cls, *args: Any, **kwargs: Any) -> Any:
                return read(*args, **kwargs)

        for name in ("safetensors", "safetensors.torch", "safetensors.numpy"):
            if name in sys.modules and not self._board_is_closed:
                self._undo.callback(
                    substitute("safetensors.safe_open", SafeOpen, on=sys.modules[name])
                )

    def _prepare_worker(self, plain: Any, name: str) -> dict[str, Any]:
        """A spawned worker unpickles this before anything of the script's."""
        return plain(name) | {"thinwire": _InWorker(self._setup, self._rank)}

    def _after_fork(self) -> None:
        """A worker must not use its parent's connections, and its samples are no other rank's."""
        self._close_connections()
        self._writers = {}
        self._gives_evidence = False

    # Collectives.

    def _on_collective(self, plain: Callable[[Collective], Any], call: Collective) -> Any:
        # On an accelerator backward has a thread of its own, so not all ranks would count it.
        is_of_all = "send" not in call.name and call.spans(self._size) and not inside_backward()
        return self._around_meeting(functools.partial(plain, call), is_of_all)

    def meet(self, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Make a call in which all ranks take part. Blocks."""
        return self._around_meeting(functools.partial(plain, *args, **kwargs), is_of_all=True)

    def _around_meeting(self, call: Callable[[], Any], is_of_all: bool) -> Any:
        if self._writers:
            self._tell_of_writers()
        if self._board[UNSENT]:
            self._ask("flush")
        result = call()
        interval = self._board[INTERVALS + self._rank] + 1
        if is_of_all:
            self._board[INTERVALS + self._rank] = interval
        if self._board[UNSHOWN]:
            self._ask("show", interval)
        return result

    def _look_whether_waiting(self, script: int) -> None:
        frame = sys._current_frames().get(script) if self._board[HELD] else None
        frames = [frame for frame, _ in traceback.walk_stack(frame)] if frame else []
        self._num_waiting = self._num_waiting + 1 if is_waiting(frames[::-1]) else 0
        if self._num_waiting >= _WAITING_TURNS:
            self._board[HELD] = 0

    # The script's calls.

    def _read(self, use: Use, plain: Any, *args: Any, **kwargs: Any) -> Any:
        key = next((key for key in ("path", "filename", "f") if key in kwargs), "")
        if key and not args:
            args = (kwargs.pop(key),)
        path = args[0] if args and args[0] is not None else "."
        if (place := self._place(path, use != "probe", kwargs)) is None:
            return plain(*args, **kwargs)
        self._before(place, use)
        return plain(place.given, *args[1:], **kwargs)

    def _scandir(self, plain: Any, path: Any = None) -> Any:
        if (place := self._place("." if path is None else path)) is None:
            return plain(path)
        self._before(place, "list")
        entries = plain(path and place.given)
        if not _exists(requests.marks_in(self._setup.state, place.real)):
            return entries
        with entries:
            return Listing(list(map(_Entry, entries)))

    def _stat(self, use: Use, plain: Any, path: Any, **options: Any) -> os.stat_result:
        use = use if options.get("follow_symlinks", True) else "probe"
        if (place := self._place(path, use != "probe", options)) is None:
            return plain(path, **options)
        facts = self._before(place, use)
        status = plain(place.given, **options)
        return _with_facts(status, *facts) if facts else status

    def _open(self, plain: Any, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if not isinstance(mode, str):
            return plain(file, mode, *args, **kwargs)
        # `tempfile` passes a folder with an opener, which then calls `os.open`.
        writes = ("r" not in mode or "+" in mode) and not kwargs.get("opener")
        if (place := self._place(file)) is None:
            if writes:
                self._note_outside(file)
            return plain(file, mode, *args, **kwargs)
        self._before(place, "read" if "r" in mode else "overwrite" if "w" in mode else "append")
        stream = plain(place.given, mode, *args, **kwargs)
        if writes:
            self._opened(place.real, mode, stream)
        return stream

    def _os_open(self, plain: Any, path: Any, flags: int, *args: Any, **options: Any) -> int:
        if (place := self._place(path, True, options)) is None:
            return plain(path, flags, *args, **options)
        mode = "w" if flags & (os.O_TRUNC | os.O_EXCL) else "a" if flags & os.O_CREAT else "r+"
        self._before(place, {"w": "overwrite", "a": "append"}.get(mode, "read"))  # pyright: ignore
        descriptor = plain(place.given, flags, *args, **options)
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            self._opened(place.real, mode, None)
        return descriptor

    def _write_natively(self, position: int, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) <= position:
            return plain(*args, **kwargs)
        if (place := self._place(args[position])) is None:
            self._note_outside(args[position])
            return plain(*args, **kwargs)
        self._before(place, "overwrite")
        writer = plain(*args[:position], place.given, *args[position + 1 :], **kwargs)
        self._opened(place.real, "w", writer if hasattr(writer, "__exit__") else None)
        return writer

    def _change(self, use: Use, plain: Any, path: Any, *args: Any, **options: Any) -> None:
        # `shutil.rmtree` goes by descriptors, and names only its outermost folder, which is enough.
        if (place := self._place(path, use == "append", options)) is None:
            return plain(path, *args, **options)
        if use != "overwrite":  # a missing parent is an error that `Path.mkdir` waits for
            self._before(place, use)
        plain(place.given, *args, **options)
        self._tell(place.real)

    def _move(self, plain: Any, src: Any, dst: Any, **options: Any) -> None:
        source, target = self._place(src, False, options), self._place(dst, False, options)
        if source is not None:
            self._before(source, "move")
        if target is not None:
            self._before(target, "overwrite")
        else:
            self._note_outside(dst)
        plain(source.given if source else src, target.given if target else dst, **options)
        if source and target and source.real in self._writers:
            self._writers[target.real] = self._writers.pop(source.real)
        for place in filter(None, (target, source)):
            self._tell(place.real, is_tree=True)

    def _symlink(self, plain: Any, src: Any, dst: Any, *args: Any, **options: Any) -> None:
        if (place := self._place(dst, False, options)) is None:
            return plain(src, dst, *args, **options)
        plain(src, place.given, *args, **options)
        self._tell(place.real)

    # Paths.

    def _place(self, path: Any, follows_link: bool = True, options: Any = None) -> _Place | None:
        """None for a path that only this host has."""
        if not self._is_followed(path):
            return None
        if options and any(options[key] is not None for key in options if "dir_fd" in key):
            return None
        with self._inside(), contextlib.suppress(OSError, ValueError):  # the call will say so
            text = os.fsdecode(path)
            if own := self._in_own_folder(text):
                path = text = own
            absolute = os.path.abspath(text)
            if not text or requests.OF_ONE_HOST.search(absolute.removeprefix(self._roots[0])):
                return None
            if ".." not in text and self._is_without_links(absolute):
                return _Place(path, absolute, absolute)
            folder, name = os.path.split(text)
            if follows_link or name in ("", ".", ".."):
                real = os.path.realpath(text)
            else:
                real = os.path.join(os.path.realpath(folder), name)
            # Behind a link that leads outside, a file keeps the name that the script knows.
            for candidate in (real, absolute):
                if os.path.join(candidate, "").startswith(self._roots):
                    return _Place(path, candidate, absolute)
        return None

    def _is_followed(self, path: Any) -> bool:
        """False for a descriptor or a stream, and for this class's own calls."""
        is_inside = getattr(self._thread, "is_inside", False)
        return not is_inside and isinstance(path, str | bytes | os.PathLike)

    def _is_without_links(self, path: str) -> bool:
        """Whether it is a plain path in the project. `realpath` is too slow for each sample."""
        if not path.startswith(self._roots[0]):
            return False
        while len(path) >= len(self._roots[0]):
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISLNK(_lstat(path).st_mode):
                    return False
            path = os.path.dirname(path)
        return True

    @functools.cached_property
    def _sent(self) -> set[str]:
        with self._inside():
            return set(msgspec.json.decode(Path(self._setup.state, requests.SENT).read_bytes()))

    def _in_own_folder(self, path: str) -> str:
        """A joiner's path for one of the first host's. Lightning gives all ranks rank 0's.

        Another system takes such a path for a relative one, and a library that makes it absolute
        puts the working folder or a drive before it.
        """
        if not (first_top := self._setup.first_top):
            return ""
        start, top, name = _with_slashes(path).partition(_with_slashes(first_top))
        if not top or (not start and path.startswith(self._roots[0])):
            return ""  # this host's folder may lie inside the first host's
        if not (re.fullmatch(r"([A-Za-z]:)?", start) or start == _with_slashes(os.getcwd())):
            return ""
        own = os.path.normpath(self._roots[0] + name)
        # Both hosts may be one machine, or have the same folders.
        is_there = _exists(path) or (
            _exists(os.path.dirname(_with_slashes(path)[:-1])) and not _exists(own)
        )
        return "" if is_there and name else own

    # The launcher.

    def _before(self, place: _Place, use: Use) -> Any:
        """Have a path brought up to date, if it may not be. Blocks.

        Returns:
            The size and the times of a file that stays on another host for now, or None.
        """
        path = place.real
        is_joiner = bool(self._setup.first_top)
        if _exists(requests.mark_of(self._setup.state, path)):
            is_news = True
        elif use == "overwrite" and _exists(os.path.dirname(path)):
            is_news = False
        elif use in ("list", "move") or not _exists(path):
            is_news = use == "move" or is_joiner or bool(self._board[UNSHOWN])
        else:
            is_news = False
        if self._gives_evidence:
            is_telling = path.removeprefix(self._roots[0]).replace(os.sep, "/") not in self._sent
        else:
            is_telling = is_joiner and _OF_CHECKPOINT.search(path, len(self._roots[0])) is not None
        is_first_use = is_telling and (place.absolute, use) not in self._used
        if not (is_news or is_first_use) or not script_calls():
            return None
        if is_first_use:
            self._used.add((place.absolute, use))
        interval = self._board[INTERVALS + self._rank]
        return self._ask("use", path, use, interval, place.absolute if self._gives_evidence else "")

    def _opened(self, path: str, mode: str, stream: Any) -> None:
        if not script_calls():
            return
        handle = (lambda: None) if stream is None else weakref.ref(stream)
        # NumPy closes a file that it has mapped. Its default mode can write, but seldom does.
        is_mapped = "+" in mode and script_calls() == "numpy"
        self._writers[path] = _Writer(
            requests.signature(path), lambda: not getattr(handle(), "closed", True), is_mapped
        )
        if "r" not in mode:
            self._tell(path, appends="a" in mode)
        if stream is not None:  # no collective may follow, as in a worker
            weakref.finalize(stream, self._tell_of_writer, path).atexit = False

    def _note_outside(self, path: Any) -> None:
        """The script writes to a path that only this host has. The first host will name it."""
        if not self._setup.first_top or not self._is_followed(path):
            return
        with contextlib.suppress(OSError):  # the working folder is gone
            absolute = os.path.abspath(os.fsdecode(path))
            is_own = _NO_RESULT.search(absolute) or requests.OF_ONE_HOST.search(absolute)
            if not is_own and absolute not in self._written_outside and script_calls():
                self._written_outside.add(absolute)
                self._ask("outside", absolute)

    def _tell_of_writers(self, are_closed: bool = False) -> None:
        for path in list(self._writers):
            self._tell_of_writer(path, are_closed)

    def _tell_of_writer(self, path: str, is_closed: bool = False) -> None:
        """Tell the launcher if the file has been written to or closed since the last time."""
        if (writer := self._writers.get(path)) is None:
            return
        if (is_closed or not writer.is_open()) and not writer.is_mapped:
            self._writers.pop(path, None)
        if (signature := requests.signature(path)) != writer.signature:
            writer.signature = signature
            self._tell(path, appends=not writer.is_mapped, is_due=True)
        elif path not in self._writers:
            self._ask("closed", path)

    def _tell(
        self, path: str, is_tree: bool = False, appends: bool = False, is_due: bool = False
    ) -> None:
        if is_due or script_calls():
            is_open = path in self._writers and self._writers[path].is_open()
            interval = self._board[INTERVALS + self._rank]
            self._ask("changed", path, interval, is_tree, appends, is_open)

    @waits_for_ranks
    def _ask(self, *request: Any) -> Any:
        """Any thread may call, also from a finalizer, so each call takes an idle connection."""
        # A transfer is no part of the steps by which `auto` and the shares judge this host.
        with self._inside(), clock.setting_up():
            sock = None
            try:
                sock = self._connection()
                reply = requests.ask(sock, *request)
            except OSError as error:  # the launcher has gone, and is ending this process
                log.tolerated("asking the launcher about a file", error)
                return None
            self._idle.append(sock)
            return reply

    def _connection(self) -> socket.socket:
        with contextlib.suppress(IndexError):
            return self._idle.pop()
        sock = socket.create_connection(self._setup.address, timeout=None)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(self._setup.token.encode())
        return sock

    def _close_connections(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _disconnect(self) -> None:
        self._close_connections()
        self._shared.close()
        self._board = self._shared.values

    @property
    def _board_is_closed(self) -> bool:
        return isinstance(self._board.obj, bytearray)

    @contextlib.contextmanager
    def _inside(self) -> Iterator[None]:
        """Within, the patched functions only pass this thread's calls on."""
        was_inside = getattr(self._thread, "is_inside", False)
        self._thread.is_inside = True
        try:
            yield
        finally:
            self._thread.is_inside = was_inside


class _Place(msgspec.Struct):
    """A path that all hosts see.

    Attributes:
        given: What the script's call is to get.
        real: The launcher's name for it, with links resolved.
        absolute: The same with its links.
    """

    given: Any
    real: str
    absolute: str


class _Entry:
    """An entry of `os.scandir` that may be a placeholder, whose own status would be wrong."""

    def __init__(self, entry: os.DirEntry[str]):
        self._entry = entry

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> str:
        return self._entry.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._entry.path, follow_symlinks=follow_symlinks)


@dataclass
class _InWorker:
    setup: Setup
    rank: int

    def __reduce__(self) -> tuple[Any, ...]:
        return _follow_worker, (self.setup, self.rank)


def _follow_worker(setup: Setup, rank: int) -> None:
    folder = OneFolder(setup, rank)
    folder._after_fork()
    atexit.register(folder.install().close)


_followed: list[OneFolder] = []


def follow_script(rank: int, size: int, mailbox: Mailbox) -> list[str]:
    """Begin in a rank, before the script's first line.

    Returns:
        The project's folder, unless no launcher shares one.
    """
    if not (text := os.environ.get(requests.SETUP)):
        return []
    setup = msgspec.json.decode(text, type=Setup)
    folder = OneFolder(setup, rank)
    atexit.register(folder.install().close)
    folder.follow_collectives(size, mailbox)
    _followed.append(folder)
    return setup.roots[:1]


def meet_ranks(call: Callable[[], Any]) -> Any:
    """Make a call in which all ranks take part, and which counts as a collective. Blocks."""
    return _followed[0].meet(call) if _followed else call()


def script_calls() -> str:
    """The package that has called a patched function; empty for thinwire and for an import."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not sys.is_finalizing():
        module = str(frame.f_globals.get("__name__"))
        if module not in _WRAPPERS:
            if module.startswith(_NOT_THE_SCRIPT):
                return ""
            if (package := module.partition(".")[0]) not in sys.stdlib_module_names:
                return package
        frame = frame.f_back
    # As in a thread that runs `shutil.copy` for the script.
    return "" if sys.is_finalizing() else "threading"


def _with_slashes(path: str) -> str:
    """A path of any system, with slashes between its names and at its end."""
    return path.replace("\\", "/").rstrip("/") + "/"


def _with_facts(status: os.stat_result, size: int, modified: int, changed: int) -> os.stat_result:
    """The status with another host's size and times, by which a script may choose the newest."""
    fields = {name: getattr(status, name) for name in dir(status) if name.startswith("st_")}
    times = {"st_mtime": modified, "st_ctime": changed}
    further = {name: fields[name] for name in fields if name not in os.stat_result.__match_args__}
    further |= {name: moment * 1e-9 for name, moment in times.items()}
    further |= {f"{name}_ns": moment for name, moment in times.items()}
    seconds = (moment // 10**9 for moment in times.values())
    return os.stat_result((*status[:6], size, status[7], *seconds), further)
