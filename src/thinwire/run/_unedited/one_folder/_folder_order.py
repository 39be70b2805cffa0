"""Has a joiner list folders in the first host's order.

Each file system has its own order, and scripts number their classes and samples by it. Sorting on
all hosts would not do: a later script on the first host would then number the classes in another
way than the training did. So a joiner sends its names through the launcher's store, and rank 0
sends them back in its order. The joiner learns no name that it doesn't have.

A joiner may be ahead, and list files that the first host's script has yet to write. It can't wait
for them, since they may be its own. It asks again when the training begins, and warns if the order
that it gave has turned out wrong.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import sys
import threading
import unicodedata
import warnings
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Self

from thinwire._base.patching import Patch, patch
from thinwire.loop.interface import UnequalDataWarning
from thinwire.run._unedited.one_folder import _questions

_TOPIC = "thinwire/listings"

_PATIENCE = 300.0
"""Seconds for an answer. Rank 0 may still be importing torch."""


def roots_of(arguments: Sequence[str]) -> list[Path]:
    """Folders that match by position on all hosts: the working folder, and each argument."""
    return [Path(os.path.abspath(word.rpartition("=")[2])) for word in (".", *arguments)]


def patch_os(name: str, around: Callable[..., Any]) -> Patch:
    """Patch a function of `os`, which `shutil` must still know as one that takes descriptors."""
    abilities = (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks)
    known = [functions for functions in abilities if getattr(os, name) in functions]
    applied = patch(f"os.{name}", around)
    getattr(os, name).__module__ = "os"  # so that a pool can pickle it
    for functions in known:
        functions.add(getattr(os, name))
    return applied


def _places(names: Iterable[str]) -> dict[str, int]:
    return {unicodedata.normalize("NFC", name): place for place, name in enumerate(names)}


def _place_of(name: str, places: dict[str, int]) -> int:
    return places.get(unicodedata.normalize("NFC", name), len(places))


def answer_listings(store: Any, roots: Sequence[Path], is_last: bool) -> None:
    """Answer the joiners from a thread, until this process ends.

    Args:
        store: The launcher's store.
        roots: The result of `roots_of` on this host.
        is_last: Whether no other process of rank 0 answers after this one.
    """
    pid = os.getpid()
    ending = threading.Event()

    def reply(question: list[Any]) -> str:
        root, path, names = question
        places = {}
        with contextlib.suppress(OSError, IndexError):
            places = _places(os.listdir(roots[root] / path))
        return json.dumps(_in_order(_known(names, places), places))

    def answer() -> None:
        with contextlib.suppress(RuntimeError):  # the launcher has gone
            _questions.answer(store, _TOPIC, reply, ending)
            if is_last:
                _questions.end(store, _TOPIC)

    def end() -> None:
        if os.getpid() == pid:
            ending.set()
            thread.join(5.0)

    thread = threading.Thread(target=answer, name="thinwire listings", daemon=True)
    thread.start()
    atexit.register(end)


def _in_order(names: Iterable[str], places: dict[str, int]) -> list[str]:
    return sorted(names, key=lambda name: _place_of(name, places))


def _known(names: Iterable[str], places: dict[str, int]) -> list[str]:
    return [name for name in names if unicodedata.normalize("NFC", name) in places]


def _warn(problem: str) -> None:
    text = f"thinwire: {problem}. If the script numbers classes or samples by a listing, sort it"
    warnings.warn(text, UnequalDataWarning, stacklevel=2)


class FirstHostsOrder:
    """A joiner's side. It asks once for each folder, and before the training for new names too.

    Args:
        store: The launcher's store.
        roots: The result of `roots_of` on this host.
    """

    def __init__(self, store: Any, roots: Sequence[Path]):
        self._store = store
        self._roots = roots
        self._pid = os.getpid()
        self._answered = True
        self._orders: dict[Path, dict[str, int]] = {}
        self._guesses: dict[Path, list[str]] = {}
        self._trains = False

    def install(self) -> None:
        """Patch the two functions on which `glob`, `os.walk` and `pathlib` are built."""
        patch_os("listdir", self._listdir)
        patch_os("scandir", self._scandir)

    def on_training(self) -> None:
        """All ranks have prepared their data: check the listings that came too early. Blocks."""
        self._trains = True
        while self._guesses and self._answered:
            folder, names = self._guesses.popitem()
            places = self._ask_about(folder, names)
            common = _known(names, places)
            if common != _in_order(common, places):
                _warn(
                    f"this host listed {folder} before the first host had those files, and in "
                    "another order"
                )

    def _listdir(self, plain: Any, path: Any = None) -> list[Any]:
        names = plain(path)
        folder = self._shared_folder(path)
        return names if folder is None else _in_order(names, self._order(folder, names))

    def _scandir(self, plain: Any, path: Any = None) -> Any:
        if (folder := self._shared_folder(path)) is None:
            return plain(path)
        with plain(path) as listing:
            entries = {entry.name: entry for entry in listing}
        names = _in_order(entries, self._order(folder, list(entries)))
        return Listing(entries[name] for name in names)

    def _shared_folder(self, path: Any) -> Path | None:
        """The absolute path, if the first host has this folder too."""
        if isinstance(path, int) or not isinstance(text := os.fspath(path or "."), str):
            return None
        folder = Path(os.path.abspath(text))
        is_shared = any(map(folder.is_relative_to, self._roots))
        return folder if is_shared and "site-packages" not in folder.parts else None

    def _order(self, folder: Path, names: list[str]) -> dict[str, int]:
        # A forked worker must not use its parent's connection.
        can_ask = self._answered and os.getpid() == self._pid and not sys.is_finalizing()
        places = self._orders.get(folder, {})
        is_settled = self._trains and folder in self._orders  # a question would delay a step
        if can_ask and len(names) > 1 and not is_settled and _known(names, places) != names:
            places = self._ask_about(folder, names)
            self._orders[folder] = places
            if not self._trains and _known(names, places) != names:
                self._guesses[folder] = _in_order(names, places)
        return places

    def _ask_about(self, folder: Path, names: list[str]) -> dict[str, int]:
        """The places of those names that the first host has now."""
        root = max(filter(folder.is_relative_to, self._roots), key=lambda x: len(x.parts))
        question = self._roots.index(root), folder.relative_to(root).as_posix(), names
        return _places(self._answer_to(question))

    def _answer_to(self, question: Any) -> list[str]:
        try:
            if (reply := _questions.ask(self._store, _TOPIC, question, _PATIENCE)) is not None:
                return json.loads(reply)
        except TimeoutError:
            _warn("the first host doesn't answer, so folders are listed in another order")
        except RuntimeError:  # the launcher has gone
            pass
        self._answered = False
        return []


class Listing:
    """Entries, with the methods of what `os.scandir` returns."""

    def __init__(self, entries: Iterable[Any]):
        self._entries = iter(entries)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> os.DirEntry[str]:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())
