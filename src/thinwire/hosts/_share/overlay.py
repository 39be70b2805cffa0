"""Lets a joiner's script run in the first host's own folders, and change nothing there.

The script reads the real files, so no data is copied. What it writes, anywhere, goes to a private
*upper* folder that mirrors the real paths, and the script sees it in place of the real file.

An overlay of the kernel would be exact, but Windows and most containers have none. So Python's
file functions are redirected. A library that writes by its own code and isn't listed here would get
past them, and so on Linux the kernel also refuses such writes.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from os import listdir as real_listdir
from os import lstat as real_lstat
from pathlib import Path
from typing import Any, Self

from thinwire._base.importing import when_imported
from thinwire._base.patches import Row, register
from thinwire._base.patching import patch
from thinwire._base.system.confining import DEVICE_FOLDERS, write_only_in
from thinwire._base.system.files import cache_folder
from thinwire._base.system.names import extended_path, openable_path
from thinwire.hosts._files.databases import LOGS, Originals, database_uri, parse_database
from thinwire.hosts._share.disk import DiskAllowance, size_of

Plain = Callable[..., Any]

_COMPILERS = (
    "TRITON_CACHE_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR",
    "PYTORCH_KERNEL_CACHE_PATH",
    "CUDA_CACHE_PATH",
    "MIOPEN_USER_DB_PATH",
    "MIOPEN_CUSTOM_CACHE_DIR",
)
"""Caches of kernels. Another card needs other kernels, which native code writes and loads."""

_SMALL_DATABASE = 4 << 20
"""Bytes up to which a database is copied at once. A larger one is mostly a data set."""


def leave_files_alone(scratch: Path, hidden: Iterable[str], copies_databases: bool = False) -> None:
    """Change this process for good. Call it before any thread starts.

    Args:
        scratch: A private folder, which gets all that the script writes.
        hidden: Absolute paths that the script is not to see.
        copies_databases: Whether a large SQLite file is copied too. Otherwise it is read-only.
    """
    temporary = scratch / "tmp"
    temporary.mkdir()
    tempfile.tempdir = os.environ["TMPDIR"] = str(temporary)
    kernels = _folder_for_kernels() or temporary
    for name in _COMPILERS:
        os.environ[name] = str(kernels / name.lower())
    own = [str(scratch), str(kernels)]
    write_only_in(own)
    overlay = _Overlay(scratch, own, hidden, copies_databases)
    for place, names, around in _CHANGES:
        apply = functools.partial(_apply, place, names, around, overlay)
        when_imported(place.partition(":")[0], apply)


def give_databases(scratch: Path, originals: Originals) -> None:
    """From outside, have the process with this private folder find the databases as they were."""
    for path, contents in originals.contents.items():
        private = _private_place(scratch, path)
        if not os.path.exists(private):  # or one of the script's imports has opened it already
            os.makedirs(os.path.dirname(private), exist_ok=True)
            for ending, content in contents.items():
                Path(private + ending).write_bytes(content)


def _private_place(scratch: Path, absolute: str) -> str:
    drive, rest = os.path.splitdrive(absolute)
    drive = drive.strip("\\/:?").replace(":", "")
    return openable_path(os.path.join(scratch, "upper", drive, rest.lstrip("\\/")))


def _folder_for_kernels() -> Path | None:
    try:
        folder = cache_folder() / "kernels"
        for name in _COMPILERS:
            (folder / name.lower()).mkdir(parents=True, exist_ok=True)
    except (OSError, RuntimeError):
        return None
    return folder.absolute()


def _apply(place: str, names: str, around: Plain, overlay: _Overlay, module: Any) -> None:
    inner = place.partition(":")[2]
    if (owner := getattr(module, inner, None) if inner else module) is not None:
        for name in names.split():
            target = f"{place.replace(':', '.')}.{name}"
            patch(target, functools.partial(around, overlay), on=owner)


def _mode(path: str) -> int:
    """The real file's type; 0 if there is none."""
    try:
        return real_lstat(path).st_mode
    except (OSError, ValueError):
        return 0


class _Overlay:
    """Says where a path of the script really lies.

    Args:
        scratch: Gets the folder that mirrors the real paths.
        own: The folders that this process may change.
        hidden: The paths that count as removed, with all that lies below them.
        copies_databases: See `leave_files_alone`.
    """

    def __init__(
        self, scratch: Path, own: list[str], hidden: Iterable[str], copies_databases: bool
    ):
        self.own = own
        self.removed: set[str] = set()
        self.copies_databases = copies_databases
        self._scratch = scratch
        self._allowance = DiskAllowance(scratch)
        direct = [os.path.normcase(os.path.join(x, "")) for x in (*own, *map(extended_path, own))]
        self._direct = (*direct, *DEVICE_FOLDERS)
        self._hidden = set(map(os.path.normcase, hidden))

    def upper(self, path: Any) -> str | None:
        """A path's private place. None for one that needs none, a descriptor or an open file."""
        if not isinstance(path, str | bytes | os.PathLike) or not os.fspath(path):
            return None
        absolute = os.path.abspath(os.fsdecode(path))
        if os.path.normcase(os.path.join(absolute, "")).startswith(self._direct):
            openable = openable_path(absolute)
            return None if openable == absolute else openable
        return _private_place(self._scratch, absolute)

    def is_real(self, path: Any) -> bool:
        """Whether a path leads to one of the first host's files, of which there is no copy."""
        upper = self.upper(path)
        return upper is not None and not _mode(upper) and os.path.exists(path)

    def copy(self, source: Any, target: Any) -> None:
        """Copy a file or a folder, or raise an OSError if that would take too much of the disk."""
        if shortage := self._allowance.shortage(size_of(os.path.realpath(source))):
            raise OSError(errno.ENOSPC, f"{os.fsdecode(source)} isn't copied: {shortage}")
        (shutil.copytree if os.path.isdir(source) else shutil.copyfile)(source, target)

    def is_gone(self, path: Any) -> bool:
        """Whether the real file is out of the script's sight."""
        if not (self.removed or self._hidden):
            return False
        absolute = Path(_key(path))
        names = [str(x) for x in (absolute, *absolute.parents)]
        return any(name in self.removed or name in self._hidden for name in names)

    def for_reading(self, path: Any) -> Any:
        """The private copy if there is one. A folder that is in both places is the real one."""
        if (upper := self.upper(path)) is None:
            return path
        mode = _mode(upper)
        is_private = mode and not (stat.S_ISDIR(mode) and _mode(path))
        return upper if is_private or self.is_gone(path) else path

    def for_writing(self, path: Any, keeps: bool = False) -> Any:
        """The private place. With `keeps`, it begins with the real file's content."""
        if (upper := self.upper(path)) is None:
            return path
        if os.path.isdir(os.path.dirname(os.path.abspath(path))):  # else the caller is to fail
            os.makedirs(os.path.dirname(upper), exist_ok=True)
            if keeps and self.is_real(path):
                self.copy(path, upper)
        return upper

    def for_folder(self, path: Any) -> Any:
        """The private place of a folder into which a library writes."""
        return os.path.dirname(self.for_writing(os.path.join(path, "file")))

    def names_in(self, path: Any) -> tuple[list[str], list[str]] | None:
        """A folder's real names and its private ones. None if one listing has them all."""
        upper = self.upper(path)
        if upper is None or self.for_reading(path) == upper:
            return None
        private = real_listdir(upper) if _mode(upper) else []
        if not (private or self.removed or self._hidden):
            return None
        folder = os.fsdecode(path)
        real = [x for x in real_listdir(folder) if not self.is_gone(os.path.join(folder, x))]
        return real, sorted({*private} - {*real})


def _key(path: Any) -> str:
    return os.path.normcase(os.path.abspath(os.fsdecode(path)))


def _moving(*moves: tuple[int, str, Callable[[_Overlay, Any], Any]]) -> Plain:
    """Replace the paths among a function's arguments, each given by its position and its name."""

    def around(overlay: _Overlay, plain: Plain, /, *args: Any, **kwargs: Any) -> Any:
        arguments = list(args)
        for position, name, move in () if _is_by_descriptor(kwargs) else moves:
            if position < len(arguments):
                arguments[position] = move(overlay, arguments[position])
            elif name in kwargs:
                kwargs[name] = move(overlay, kwargs[name])
        return plain(*arguments, **kwargs)

    return around


def _is_by_descriptor(kwargs: dict[str, Any]) -> bool:
    return any(name.endswith("dir_fd") and value is not None for name, value in kwargs.items())


def _open(
    overlay: _Overlay, plain: Plain, /, file: Any, mode: str = "r", *args: Any, **kwargs: Any
) -> Any:
    if kwargs.get("opener") is None:  # an opener calls `os.open`
        if {*mode} & {*"wxa+"}:
            file = overlay.for_writing(file, keeps=not {*mode} & {*"wx"})
        else:
            file = overlay.for_reading(file)
    return plain(file, mode, *args, **kwargs)


def _os_open(
    overlay: _Overlay, plain: Plain, /, path: Any, flags: int, *args: Any, **kwargs: Any
) -> Any:
    if not _is_by_descriptor(kwargs):
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC):
            keeps = not flags & (os.O_TRUNC | os.O_EXCL) and os.path.isfile(path)
            path = overlay.for_writing(path, keeps)
        else:
            path = overlay.for_reading(path)
    return plain(path, flags, *args, **kwargs)


def _remove(overlay: _Overlay, plain: Plain, /, path: Any, *args: Any, **kwargs: Any) -> None:
    upper = overlay.upper(path)
    if upper is None or _is_by_descriptor(kwargs):
        return plain(path, *args, **kwargs)
    if _mode(upper) or not os.path.lexists(path):
        plain(upper, *args, **kwargs)
    overlay.removed.add(_key(path))


def _rename(overlay: _Overlay, plain: Plain, /, src: Any, dst: Any, **kwargs: Any) -> None:
    if _is_by_descriptor(kwargs):
        return plain(src, dst, **kwargs)
    plain(overlay.for_writing(src, keeps=True), overlay.for_writing(dst))
    overlay.removed.add(_key(src))


def _set_status(overlay: _Overlay, plain: Plain, /, path: Any, *args: Any, **kwargs: Any) -> None:
    """A real file keeps its times and rights."""
    upper = overlay.upper(path)
    if upper is None or _is_by_descriptor(kwargs):
        plain(path, *args, **kwargs)
    elif _mode(upper) or not os.path.lexists(path):
        plain(upper, *args, **kwargs)


def _link(overlay: _Overlay, _: Plain, /, src: Any, dst: Any, **__: Any) -> None:
    overlay.copy(src, dst)  # a write to a hard link would reach the real file


def _listdir(overlay: _Overlay, plain: Plain, /, path: Any = ".") -> list[Any]:
    if (names := overlay.names_in(path)) is None:
        return plain(overlay.for_reading(path))
    spell = os.fsencode if isinstance(path, bytes) else str
    return [spell(name) for name in names[0] + names[1]]


class _Entries:
    """In place of what `os.scandir` returns."""

    def __init__(self, entries: list[os.DirEntry[Any]]):
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[os.DirEntry[Any]]:
        return self

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def close(self) -> None:
        return None


def _scandir(overlay: _Overlay, plain: Plain, /, path: Any = ".") -> Any:
    if (names := overlay.names_in(path)) is None:
        return plain(overlay.for_reading(path))
    real = set(names[0])
    entries = [entry for entry in plain(path) if os.fsdecode(entry.name) in real]
    if names[1]:
        entries += [entry for entry in plain(overlay.upper(path)) if entry.name not in real]
    return _Entries(entries)


def _connect(overlay: _Overlay, plain: Plain, /, database: Any, *args: Any, **kwargs: Any) -> Any:
    file, options = parse_database(database)
    if overlay.upper(file) is None:
        return plain(database, *args, **kwargs)
    if _is_read_in_place(overlay, file, options):
        # Without locks, or a cursor that stays open here would keep the first host from writing.
        options = [*(x for x in options if not x.startswith("mode=")), "mode=ro", "immutable=1"]
    else:
        logs = LOGS if overlay.is_real(file) else ()
        private = overlay.for_writing(file, keeps=True)
        for ending in logs:
            with contextlib.suppress(FileNotFoundError):  # the first host has just committed
                overlay.for_writing(file + ending, keeps=True)
        file = private
    return plain(database_uri(file, options), *args, **kwargs | {"uri": True})


def _is_read_in_place(overlay: _Overlay, file: str, options: list[str]) -> bool:
    """SQLite doesn't tell beforehand whether a connection will write."""
    if not overlay.is_real(file) or os.path.getsize(file) <= _SMALL_DATABASE:
        return False
    if any(size_of(file + ending) for ending in LOGS):  # the file alone isn't the whole content
        return False
    return "mode=ro" in options or not overlay.copies_databases


def _open_hdf5(
    overlay: _Overlay, plain: Plain, /, file: Any, name: Any, mode: Any = "r", *args: Any, **kw: Any
) -> None:
    if mode in ("r", None):
        name = overlay.for_reading(name)
    else:
        name = overlay.for_writing(name, keeps=mode in ("a", "r+"))
    plain(file, name, mode, *args, **kw)


def _memmap(
    overlay: _Overlay,
    plain: Plain,
    subtype: type,
    /,
    filename: Any,
    dtype: Any = "uint8",
    mode: str = "r+",
    *args: Any,
    **kwargs: Any,
) -> Any:
    """NumPy's default is to map for writing too, which would copy a data set. "c" copies pages."""
    if mode in ("r+", "readwrite") and overlay.is_real(filename):
        with contextlib.suppress(ValueError):  # the file has to grow, which only a copy can
            return plain(subtype, filename, dtype, "c", *args, **kwargs)
    return plain(subtype, filename, dtype, mode, *args, **kwargs)


def _skipping(result: Callable[[Any], Any]) -> Plain:
    """Skip a command whose output nobody reads: the first host has run it on these files."""

    def around(overlay: _Overlay, plain: Plain, /, args: Any, *more: Any, **kwargs: Any) -> Any:
        words = [args] if isinstance(args, str | bytes | os.PathLike) else args
        text = " ".join(map(os.fsdecode, [*words, kwargs.get("cwd") or os.getcwd()]))
        is_read = more or kwargs.get("stdout") is not None or kwargs.get("capture_output")
        if is_read or any(folder in text for folder in overlay.own):
            return plain(args, *more, **kwargs)
        overlay.removed.clear()  # it may have made them again
        return result(args)

    return around


_read = _Overlay.for_reading
_write = _Overlay.for_writing
_update = functools.partial(_Overlay.for_writing, keeps=True)

_CHANGES: list[tuple[str, str, Plain]] = [
    ("builtins", "open", _open),
    ("io", "open", _open),
    ("bz2", "_builtin_open", _open),
    ("tarfile", "bltn_open", _open),
    ("os", "open", _os_open),
    ("os", "stat lstat access readlink chdir listxattr getxattr", _moving((0, "path", _read))),
    ("os.path", "exists lexists isdir isfile", _moving((0, "path", _read))),
    ("os", "listdir", _listdir),
    ("os", "scandir", _scandir),
    ("os", "mkdir", _moving((0, "path", _write))),
    ("os", "truncate", _moving((0, "path", _update))),
    ("os", "symlink", _moving((1, "dst", _write))),
    ("os", "link", _link),
    ("os", "rename replace", _rename),
    ("os", "remove unlink rmdir", _remove),
    ("os", "utime chmod setxattr", _set_status),
    ("shutil", "rmtree", _remove),
    ("_winapi", "CopyFile2", _moving((0, "", _read), (1, "", _write))),
    ("os", "system", _skipping(lambda _: 0)),
    ("subprocess", "call", _skipping(lambda _: 0)),
    ("subprocess", "run", _skipping(lambda words: subprocess.CompletedProcess(words, 0))),
    ("sqlite3", "connect", _connect),
    ("sqlite3.dbapi2", "connect", _connect),
    ("numpy:memmap", "__new__", _memmap),
    ("torch", "save", _moving((1, "f", _write))),
    ("torch.jit", "save", _moving((1, "f", _write))),
    ("safetensors.torch", "save_file", _moving((1, "filename", _write))),
    ("safetensors.torch", "load_file", _moving((0, "filename", _read))),
    ("tokenizers:Tokenizer", "save", _moving((1, "path", _write))),
    ("tokenizers.models:Model", "save", _moving((1, "folder", _Overlay.for_folder))),
    ("pyarrow", "memory_map", _moving((0, "path", _read))),
    ("h5py:File", "__init__", _open_hdf5),
    ("cv2", "imwrite", _moving((0, "filename", _write))),
]
"""A module, or a class after a colon; its functions; and what is called in their place."""

_WHY = "to leave the first host's files alone"

register(
    "On a joiner of `thinwire share --devices`",
    *(Row(place.replace(":", "."), names, _WHY, "skip") for place, names, _ in _CHANGES),
)
