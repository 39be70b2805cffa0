"""Stops a pass on the first host before it writes, unless it is the script's own, whole pass.

A part of a batch or an extra pass would leave other entries than `python` does. The first host then
runs the pass whole. `_joiner/written.py` notices the writes of a joiner's passes.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import os
import types
from collections.abc import Callable, Iterator
from typing import Any

from thinwire._base.patching import patch, this_thread
from thinwire.share._errors import WritesError
from thinwire.share._joiner.written import is_result, noting_files, noting_trackers
from thinwire.share._script.fingerprints import Identity
from thinwire.share._script.marks import name_of
from thinwire.share._script.state import State

_CSV_WRITER = type(csv.writer(io.StringIO()))

_FILES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)


@contextlib.contextmanager
def stopping_writes(state: State) -> Iterator[None]:
    """Around a divided or an extra pass. Other threads write as usual.

    Raises:
        WritesError: The block was about to write, even if it has caught that error.
    """
    thread = this_thread()
    names: list[str] = []

    def stop(name: str) -> None:
        if this_thread() == thread:
            names.append(name)
            raise WritesError(name)

    def stop_at_file(name: str) -> None:
        if name != os.devnull and is_result():
            stop(name)

    def logged(plain: Callable[..., Any], handler: Any, record: Any) -> Any:
        stop_at_file(handler.baseFilename)
        return plain(handler, record)

    try:
        with (
            patch("logging.FileHandler.emit", logged),
            noting_trackers(stop),
            _noting_open_files(state, stop_at_file),
            noting_files(stop),
        ):
            yield
    except Exception:
        if not names:
            raise
    if names:
        raise WritesError(names[0])


@contextlib.contextmanager
def _noting_open_files(state: State, note: Callable[[str], None]) -> Iterator[None]:
    """Before each write to an open file or a CSV writer that the pass can reach, note its name."""

    def write(name: str, plain: Callable[..., Any], data: Any) -> Any:
        note(name)
        return plain(data)

    def stand_in(name: str, writer: Any) -> Any:
        """A CSV writer holds its file's `write`, so another writer must take its place."""
        forward = functools.partial(_write_line, writer)
        file: Any = types.SimpleNamespace(write=functools.partial(write, name, forward))
        return csv.writer(file)

    paths = [
        path
        for path, identity in state.identities.items()
        if type(identity) is Identity and identity.kind in (*_FILES, _CSV_WRITER, csv.DictWriter)
    ]
    with contextlib.ExitStack() as undo:
        for path in paths + state.consumables:
            value = state.get(path)
            if type(value) is _CSV_WRITER:
                state.put(path, stand_in(name_of(path), value))
                undo.callback(state.put, path, value)
            elif type(value) is csv.DictWriter:
                undo.callback(setattr, value, "writer", value.writer)
                value.writer = stand_in(name_of(path), value.writer)
            elif type(value) in _FILES and not str(value.name).startswith("<"):  # as <stdout> is
                around = functools.partial(write, str(value.name))
                undo.enter_context(patch("io.TextIOWrapper.write", around, on=value))
        yield


def _write_line(writer: Any, line: str) -> Any:
    """Pass on another thread's row, which the stand-in has made into a line."""
    return writer.writerow(next(csv.reader([line])))
