"""A rank's part in the rule: what a rank has written before a collective, all can read after it.

The launcher (`hosts/_files/folder.py`) finds the changes on the disk, for all processes of its
host. A rank lets it catch up around each collective. The patches of Python's calls do what the disk
can't: they have a large file fetched at its first use, and they show that the script, and not its
user, is about to write a path.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import genericpath
import glob
import os
import re
import socket
import stat
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec

from thinwire._base import clock, log
from thinwire._base.fibers import inside_backward
from thinwire._base.file_accesses import NATIVE_WRITERS, named_in
from thinwire._base.importing import when_imported
from thinwire._base.patching import patch, substitute
from thinwire._base.system.kind import in_forked_children
from thinwire._base.system.opened import borrow_notifications, has_events
from thinwire.loop.interface import Collective, Listener, observer
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._folder_order import Listing, patch_os
from thinwire.run._unedited.one_folder._requests import (
    HELD,
    INTERVALS,
    LOOKS,
    UNSENT,
    UNSHOWN,
    Setup,
    Use,
)
from thinwire.wire._waiting import is_waiting, waits_for_ranks

_USES: dict[str, tuple[Use | None, ...]] = {
    "os.access": ("stat",),
    "os.readlink": ("probe",),
    "os.truncate": ("edit",),
    "os.mkdir": ("make",),
    "os.symlink": (None, "make"),
    "os.link": ("read", "make"),
    **dict.fromkeys(("os.remove", "os.unlink", "os.rmdir", "shutil.rmtree"), ("remove",)),
    **dict.fromkeys(("os.rename", "os.replace"), ("move", "replace")),
    **dict.fromkeys(("torch.jit.load", "cv2.imread"), ("read",)),
    "torch.from_file": ("edit",),
    "_winapi.CopyFile2": ("read", "overwrite"),
    **{name: (*[None] * position, "overwrite") for name, position in NATIVE_WRITERS.items()},
}
"""What these functions do with their first arguments."""

_KEYWORDS = ("path", "filename", "f", "src"), ("dst", "filename")

_NOTES = requests.FILE_NOTE, requests.FOLDER_NOTE

_WRAPPERS = (
    "thinwire._base.patching",
    "thinwire.loop.observer._events",
    "thinwire.run._unedited.one_folder._folder_order",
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
        self._barriers = requests.Rarity()
        self._used: set[tuple[str, Use]] = set()
        self._written_outside: set[str] = set()
        self._num_waiting = 0
        self._undo = contextlib.ExitStack()

    def install(self) -> contextlib.ExitStack:
        """Patch the functions by which scripts find, read and change files. Returns the undo."""
        arounds = {
            "listdir": self._listdir,
            "scandir": self._scandir,
            "stat": functools.partial(self._stat, "stat"),
            "lstat": functools.partial(self._stat, "probe"),
            "open": self._os_open,
            "system": self._run_command,
        }
        undo = self._undo
        undo.callback(self._disconnect)
        for name, around in arounds.items():
            undo.callback(patch_os(name, around))
        for target, uses in _USES.items():
            around = functools.partial(self._call, uses)
            if target.startswith("os."):
                undo.callback(patch_os(target.removeprefix("os."), around))
            else:
                self._patch_later(target, around)
        for name in ("exists", "isdir", "isfile"):  # Windows has its own, which don't call os.stat
            undo.callback(substitute(f"os.path.{name}", getattr(genericpath, name)))
        undo.callback(observer.open.listen(Listener.ONE_DISK, self._open))
        undo.callback(patch("subprocess.Popen.__init__", self._start_program))
        reads = functools.partial(self._call, (None, "read"))  # as Lightning does under FSDP
        undo.callback(patch("torch.PyTorchFileReader.__init__", reads))
        when_imported("safetensors", self._patch_safetensors)
        self._patch_later("multiprocessing.spawn.get_preparation_data", self._prepare_worker)
        self._patch_later("multiprocessing.util.spawnv_passfds", self._start_fork_server)
        in_forked_children(self._after_fork)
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
        read = functools.partial(self._call, ("read",), getattr(module, "safe_open", None))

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

    def _start_fork_server(self, plain: Any, python: Any, words: list[str], *more: Any) -> Any:
        """It imports the script, whose `from` imports must find the patches in place."""
        if requests.SETUP not in os.environ:  # the script has cleared its variables
            return plain(python, words, *more)
        # The setup has the launcher's token, and any user of this host can read a command line.
        setup = f"os.environ[{requests.SETUP!r}].encode()"
        first = f"import os, {__name__} as folder; folder.follow_worker({setup}, {self._rank}); "
        is_code = re.compile(r"(import sys; )?from multiprocessing\.forkserver import main").match
        return plain(python, [first + x if is_code(os.fsdecode(x)) else x for x in words], *more)

    def _after_fork(self) -> None:
        """A worker must not use its parent's connections, and its samples are no other rank's."""
        self._close_connections()
        self._gives_evidence = False

    # Collectives.

    def _on_collective(self, plain: Callable[[Collective], Any], call: Collective) -> Any:
        # On an accelerator backward has a thread of its own, so not all ranks would count it.
        is_of_all = "send" not in call.name and call.spans(self._size) and not inside_backward()
        is_barrier = "barrier" in call.name
        return self._around_meeting(functools.partial(plain, call), is_of_all, is_barrier)

    def meet(self, plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Make a call in which all ranks take part, and which counts as a barrier. Blocks."""
        return self._around_meeting(functools.partial(plain, *args, **kwargs), True, True)

    def _around_meeting(self, call: Callable[[], Any], is_of_all: bool, is_barrier: bool) -> Any:
        # Scripts mostly hand files over at barriers, so the launcher takes more time at those.
        is_rare = is_barrier and self._barriers.is_rare()
        interval = self._board[INTERVALS + self._rank]
        # In this order, since the launcher sets the flag before it reads the notifications.
        if is_rare or has_events(self._notifications) or self._board[UNSENT]:
            self._ask("flush", interval, is_rare)
        result = call()
        if is_of_all:
            self._board[INTERVALS + self._rank] = interval + 1
        if is_rare or self._board[UNSHOWN]:
            self._ask("show", interval + 1, is_rare)
        return result

    @functools.cached_property
    def _notifications(self) -> int:
        """The launcher's descriptor, by which a quiet disk costs a collective no request."""
        descriptor = borrow_notifications(functools.partial(self._ask, "lend_notifications"))
        if descriptor >= 0:
            self._undo.callback(self._give_back, descriptor)
        return descriptor

    def _give_back(self, descriptor: int) -> None:
        self._notifications = -1
        os.close(descriptor)

    def _look_whether_waiting(self, script: int) -> None:
        frame = sys._current_frames().get(script) if self._board[HELD] else None
        frames = [frame for frame, _ in traceback.walk_stack(frame)] if frame else []
        self._num_waiting = self._num_waiting + 1 if is_waiting(frames[::-1]) else 0
        if self._num_waiting >= _WAITING_TURNS:
            self._board[HELD] = 0

    # The script's calls.

    def _call(self, uses: tuple[Use | None, ...], plain: Any, /, *args: Any, **kwargs: Any) -> Any:
        if any(kwargs[key] is not None for key in kwargs if "dir_fd" in key):
            return plain(*args, **kwargs)  # the path is unknown
        arguments = list(args)
        for position, use in enumerate(uses):
            if use and position < len(args):
                arguments[position] = self._using(args[position], use)
            elif use:
                for key in kwargs.keys() & _KEYWORDS[position]:
                    kwargs[key] = self._using(kwargs[key], use)
        return plain(*arguments, **kwargs)

    def _using(self, path: Any, use: Use) -> Any:
        """Prepare a use. Returns what the script's call is to get. Blocks."""
        if (place := self._place(path, use not in requests.OF_LINK_ITSELF)) is not None:
            self._before(place, use)
            return place.given
        if use not in LOOKS and use not in ("remove", "move"):
            self._note_outside(path)
        return path

    def _listdir(self, plain: Any, path: Any = None) -> list[Any]:
        given = self._using("." if path is None else path, "list")
        return [name for name in plain(given) if name not in _NOTES]

    def _scandir(self, plain: Any, path: Any = None) -> Any:
        if (place := self._place("." if path is None else path)) is None:
            return plain(path)
        self._before(place, "list")
        has_marks = _exists(requests.marks_in(self._setup.state, place.real))
        with plain(path and place.given) as listing:
            entries = [entry for entry in listing if entry.name not in _NOTES]
        return Listing([_Entry(x) if has_marks or x.is_symlink() else x for x in entries])

    def _stat(self, use: Use, plain: Any, path: Any, **options: Any) -> os.stat_result:
        use = use if options.get("follow_symlinks", True) else "probe"
        if options.get("dir_fd") is not None or not (place := self._place(path, use != "probe")):
            return plain(path, **options)
        facts = self._before(place, use)
        status = plain(place.given, **options)
        return _with_facts(status, *facts) if facts else status

    def _open(self, plain: Any, file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> Any:
        if not isinstance(mode, str):
            return plain(file, mode, *args, **kwargs)
        # `tempfile` passes a folder with an opener, which then calls `os.open`.
        if kwargs.get("opener"):
            return plain(file, mode, *args, **kwargs)
        if "+" in mode and "a" in mode:
            file = self._using(file, "read")
        uses: dict[str, Use] = {"x": "make", "w": "overwrite", "a": "append"}
        for letter in uses.keys() & set(mode):
            file = self._using(file, uses[letter])
        if "+" in mode and "a" not in mode:  # it may get mapped
            file = self._using(file, "edit")
        elif "r" in mode:
            file = self._using(file, "read")
        return plain(file, mode, *args, **kwargs)

    def _os_open(self, plain: Any, path: Any, flags: int, *args: Any, **options: Any) -> int:
        uses: dict[int, Use] = {
            os.O_EXCL: "make",
            os.O_TRUNC: "overwrite",
            os.O_APPEND: "append",
            os.O_WRONLY | os.O_RDWR | os.O_CREAT: "edit",
        }
        flag = next((flag for flag in uses if flags & flag), 0)
        use = uses.get(flag, "read")
        return self._call((use,), plain, path, flags, *args, **options)

    def _start_program(
        self, plain: Any, process: Any, args: Any, *more: Any, **options: Any
    ) -> Any:
        self._name_paths(args if isinstance(args, list | tuple) else [args], options.get("cwd"))
        return plain(process, args, *more, **options)

    def _run_command(self, plain: Any, command: Any) -> int:
        self._name_paths([command], None)
        return plain(command)

    def _name_paths(self, command: Sequence[Any], folder: Any) -> None:
        """Have all that another program is given fetched, since it can't ask."""
        if not self._is_followed(command[0] if command else None) or not script_calls():
            return
        with contextlib.suppress(OSError, TypeError, ValueError):  # the call will say so
            for access in named_in(command, folder):
                word = re.escape(os.path.basename(access.path))
                appends = re.search(
                    rf"(>>|\btee -a)\s*(\S*[/\\'\"])?{word}(?![\w./-])", access.source
                )
                is_pattern = re.search(r"[*?]", access.path)
                for path in glob.glob(access.path) if is_pattern else [access.path]:
                    # The program may remove a link, or write to its target.
                    places = self._place(path, follows_link=False), self._place(path)
                    for place in {x.real: x for x in places if x}.values():
                        self._before(place, "append" if appends else "command")

    # Paths.

    def _place(self, path: Any, follows_link: bool = True) -> _Place | None:
        """None for a path that only this host has."""
        if not self._is_followed(path):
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
        """Announce a write, or have a path brought up to date if it may not be. Blocks.

        Returns:
            The size and the times of a file that stays on another host for now, or None.
        """
        path = place.real
        interval = self._board[INTERVALS + self._rank]
        evidence = place.absolute if self._gives_evidence else ""
        if use not in LOOKS:
            request = "use" if script_calls() else "write_privately"
            return self._ask(request, path, use, interval, evidence)
        is_joiner = bool(self._setup.first_top)
        is_news = _exists(requests.mark_of(self._setup.state, path))
        if not is_news and (use == "list" or not _exists(path)):
            is_news = is_joiner or bool(self._board[UNSHOWN])
        if self._gives_evidence:
            is_telling = path.removeprefix(self._roots[0]).replace(os.sep, "/") not in self._sent
        else:
            is_telling = is_joiner and _OF_CHECKPOINT.search(path, len(self._roots[0])) is not None
        is_first_use = is_telling and (place.absolute, use) not in self._used
        if not (is_news or is_first_use) or not script_calls():
            return None
        if is_first_use:
            self._used.add((place.absolute, use))
        return self._ask("use", path, use, interval, evidence)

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

    @waits_for_ranks
    def _ask(self, *request: Any) -> Any:
        """Any thread may call, so each call takes an idle connection."""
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
    """An entry of `os.scandir` that may be a stand-in, whose own status would be wrong."""

    def __init__(self, entry: os.DirEntry[str]):
        self._entry = entry
        note = os.path.join(os.fsdecode(entry.path), requests.FILE_NOTE)
        self._stands_in = entry.is_dir() and _exists(note)  # now, before the file may come

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> str:
        return self._entry.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._entry.is_dir(follow_symlinks=follow_symlinks) and not self._stands_in

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        if self._entry.is_dir(follow_symlinks=follow_symlinks):
            return self._stands_in
        return self._entry.is_file(follow_symlinks=follow_symlinks)

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._entry.path, follow_symlinks=follow_symlinks)


@dataclass
class _InWorker:
    setup: Setup
    rank: int

    def __reduce__(self) -> tuple[Any, ...]:
        return follow_worker, (msgspec.json.encode(self.setup), self.rank)


@functools.cache  # a fork server's children have it already
def follow_worker(setup: bytes, rank: int) -> None:
    """Begin in a process that a rank has started by `multiprocessing`."""
    folder = OneFolder(msgspec.json.decode(setup, type=Setup), rank)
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


def script_calls() -> bool:
    """Whether the script's code has called a patched function, and not thinwire or an import."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not sys.is_finalizing():
        module = str(frame.f_globals.get("__name__"))
        if module not in _WRAPPERS:
            if module.startswith(_NOT_THE_SCRIPT):
                return False
            if module.partition(".")[0] not in sys.stdlib_module_names:
                return True
        frame = frame.f_back
    # As in a thread that runs `shutil.copy` for the script.
    return not sys.is_finalizing()


def _with_slashes(path: str) -> str:
    """A path of any system, with slashes between its names and at its end."""
    return path.replace("\\", "/").rstrip("/") + "/"


def _with_facts(status: os.stat_result, size: int, modified: int, changed: int) -> os.stat_result:
    """A file's status with another host's size and times, by which a script may choose one."""
    fields = {name: getattr(status, name) for name in dir(status) if name.startswith("st_")}
    times = {"st_mtime": modified, "st_ctime": changed}
    further = {name: fields[name] for name in fields if name not in os.stat_result.__match_args__}
    further |= {name: moment * 1e-9 for name, moment in times.items()}
    further |= {f"{name}_ns": moment for name, moment in times.items()}
    seconds = (moment // 10**9 for moment in times.values())
    mode = stat.S_IFREG | 0o644
    return os.stat_result((mode, *status[1:6], size, status[7], *seconds), further)
