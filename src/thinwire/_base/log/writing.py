"""Opens a host's log, and writes to it. A log that can't be written raises nothing."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from thinwire._base.log.file import LogFile, Record, new_file
from thinwire._base.log.quoting import chain_of, frames_of, quoted, traceback_of
from thinwire._base.system.kind import describe_system
from thinwire.errors import InputError

LEVEL = "THINWIRE_LOG_LEVEL"

_OFF = logging.CRITICAL + 1
_LEVELS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
    "critical": logging.CRITICAL,
    "off": _OFF,
}

_LIBRARIES = (
    "torch numpy torchvision transformers accelerate peft trl diffusers bitsandbytes lightning "
    "pytorch_lightning ultralytics keras"
)
_NAMED = "the terminal has named this file"

_MAX_LIST = 15_000
"""Characters. A record has room for no more, and a data set's names would fill the whole log."""

# Not by `getLogger`: the script's configuration may neither get these records nor turn them off.
logger = logging.Logger("thinwire.host", _OFF)

_file: LogFile | None = None
_say: Callable[[str], None] | None = None
_process = ""
_counts: Counter[int] = Counter()
_naming = threading.Lock()


def start(command: str, version: str, say: Callable[[str], None]) -> None:
    """Begin a new log for this host. Raises an InputError for an unknown level.

    Args:
        command: The verb, such as "share".
        version: That of thinwire's code.
        say: Prints the line that names the file.
    """
    name = ""
    if _level() != _OFF:
        with contextlib.suppress(OSError, RuntimeError):  # the latter without a home folder
            name = new_file(command)
    attach(name, command, say)
    note(f"thinwire {version}, Python {sys.version.split()[0]}, {describe_system()}")


def attach(name: str, process: str, say: Callable[[str], None] | None = None) -> None:
    """Write to the log that another process of this host has started.

    Args:
        name: That process's `path()`.
        process: What the records call this process.
        say: Prints the line that names the file. Without it, another process must `follow`.
    """
    global _file, _say, _process
    if _file is not None:
        logger.removeHandler(_file)
        _file.close_file()
    _file = None
    _say = say
    _process = process
    _counts.clear()
    logger.level = _OFF
    with contextlib.suppress(OSError, InputError):
        if name:
            _file = LogFile(name)
            logger.addHandler(_file)
            logger.level = _level()


def path() -> str:
    """The log's file, or "" if there is none."""
    return _file.path if _file else ""


def note(text: str) -> None:
    """Write thinwire's own words and figures."""
    _write(logging.INFO, lambda: text)


def note_list(title: str, names: Iterable[str]) -> None:
    """As `note`, with a line for each name. A long list gets a file, which the record names."""

    def describe() -> str:
        lines = "\n".join(name if name.isprintable() else repr(name) for name in names)
        if len(lines) <= _MAX_LIST:
            return f"{title}:\n{lines}"
        file = new_file("list")
        Path(file).write_text(f"{title}:\n{lines}\n", encoding="utf-8")
        return f"{title} are listed in {file}"

    _write(logging.INFO, describe)


def detail(text: Callable[[], str]) -> None:
    """As `note`, for what happens in every step. The text is made only at the level `debug`."""
    _write(logging.DEBUG, text)


def said(text: str) -> None:
    """Write a line that may quote an error or the user."""
    _write(logging.INFO, lambda: quoted(text))


def warned(text: str) -> None:
    """As `said`, for a warning."""
    _write(logging.WARNING, lambda: quoted(text))


def note_environment(device: str = "") -> None:
    """Write the device, and the versions of the libraries that the script has imported by now."""

    def describe() -> str:
        modules = {name: sys.modules[name] for name in _LIBRARIES.split() if name in sys.modules}
        versions = [f"{name} {getattr(x, '__version__', '?')}" for name, x in modules.items()]
        build = getattr(modules.get("torch"), "version", None)
        versions += [f"{x} {getattr(build, x)}" for x in ("cuda", "hip") if getattr(build, x, None)]
        libraries = ", ".join(versions)
        return (
            f"device: {device}; {libraries}" if device else f"imported: {libraries or 'no torch'}"
        )

    _write(logging.INFO, describe)


def tolerated(what: str, error: BaseException) -> None:
    """Write the traceback of an attempt that is allowed to fail, such as the trial of a split."""
    _write_error(logging.WARNING, what, error)


def survived(what: str, error: BaseException) -> None:
    """Write the traceback of an error after which the run goes on, and name the log."""
    _write_error(logging.ERROR, what, error)


def failed(what: str, error: BaseException) -> None:
    """Write the traceback of an error that ends this host's run, and name the log."""
    note_environment()
    _write_error(logging.CRITICAL, what, error)


@contextlib.contextmanager
def tolerating(what: str) -> Iterator[None]:
    """As `contextlib.suppress(Exception)`, with `tolerated`."""
    try:
        yield
    except Exception as error:
        tolerated(what, error)


@contextlib.contextmanager
def surviving(what: str) -> Iterator[None]:
    """As `contextlib.suppress(Exception)`, with `survived`."""
    try:
        yield
    except Exception as error:
        survived(what, error)


def received(host: str, record: Record) -> None:
    """Write a record of a joiner's log."""
    _write(record.level, lambda: f"from {host}: {record.text}")


def follow() -> list[Record]:
    """The new records of all of this host's processes. Names the log if one is an error."""
    with contextlib.suppress(OSError, ValueError):
        records = [x for x in _file.news() if x.text != _NAMED] if _file else []
        if any(record.level >= logging.ERROR for record in records):
            _name_file()
        return records
    return []


def _level() -> int:
    name = os.environ.get(LEVEL, "").strip().lower() or "info"
    if name not in _LEVELS:
        raise InputError(f"{LEVEL}={os.environ[LEVEL]!r}; allowed: {', '.join(_LEVELS)}")
    return _LEVELS[name]


def _write_error(level: int, what: str, error: BaseException) -> None:
    """An error that recurs at one place is written the 1st, 10th, 100th time, and so on."""
    if level < logger.level:
        return
    place = hash((level, *((type(link), frames_of(link)) for link in chain_of(error))))
    _counts[place] += 1
    if str(count := _counts[place]).rstrip("0") == "1":
        times = f" {count:,} times" if count > 1 else ""
        _write(level, lambda: f"{what} has failed{times}\n{traceback_of(error)}")


def _write(level: int, text: Callable[[], str]) -> None:
    if level >= logger.level:
        with contextlib.suppress(Exception):
            _emit(level, f"[{_process}] {text()}")
            if level >= logging.ERROR:
                _name_file()


def _emit(level: int, text: str) -> None:
    # `Logger.log` would obey the script's `logging.disable`, and call its factory of records.
    logger.handle(logging.LogRecord(logger.name, level, "", 0, text, None, None))


def _name_file() -> None:
    """The file itself tells whether another process of this host has named it."""
    global _say
    with _naming:
        say = _say
        _say = None
    if say and _file and not _file.holds(_NAMED):
        _emit(logging.WARNING, _NAMED)
        say(f"thinwire: an error's details are in {_file.path}")
